"""The pack format: a sequence of records, each a header and a chunk.

Records are aligned and padded to file system blocks. So no write touches a block of an earlier record, and
punching a hole frees all of a record's space.
"""

from __future__ import annotations

import errno
import logging
import os
import struct
from collections.abc import Iterator
from hashlib import blake2b
from typing import NamedTuple

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from lucos.images.stores.base import Data

BLOCK_BYTES = 4096

_MAGIC = b"LUCPACK1"
_FIELDS = struct.Struct(">8s47pQ?16s")
_SEAL_BYTES = 16
HEADER_BYTES = _FIELDS.size + _SEAL_BYTES
_PADDING = memoryview(bytes(BLOCK_BYTES))
_GMAC = AESGCM(bytes(16))
"""GMAC as a hardware-accelerated checksum. It detects only accidental damage, so its key is public."""

log = logging.getLogger("lucos.images")


class Place(NamedTuple):
    """Where a record begins, and the size of its chunk. A pack's number is random, and never used again."""

    pack: int
    offset: int
    size_bytes: int

    @property
    def end(self) -> int:
        return self.offset + whole_blocks(HEADER_BYTES + self.size_bytes)


class Header(NamedTuple):
    """`vouched`: the writer knew that the data belongs under this name."""

    name: bytes
    size_bytes: int
    vouched: bool
    checksum: bytes


def whole_blocks(size_bytes: int) -> int:
    return size_bytes + -size_bytes % BLOCK_BYTES


def checksum(name: bytes, data: Data) -> bytes:
    """A checksum over data and name, which also detects swapped chunks. A name has 8 to 128 bytes."""
    return _GMAC.encrypt(name, b"", data)


def write_record(fd: int, pack: int, offset: int, name: bytes, data: Data, *, vouch: bool) -> Place:
    view = memoryview(data).cast("B")
    place = Place(pack, offset, len(view))
    fields = _FIELDS.pack(_MAGIC, name, len(view), vouch, checksum(name, view))
    padding = _PADDING[: place.end - offset - HEADER_BYTES - len(view)]
    parts: list[Data] = [fields + _seal(pack, offset, fields), view, padding]
    done = os.pwritev(fd, parts, offset)
    while offset + done < place.end:
        done += os.pwritev(fd, [b"".join(parts)[done:]], offset + done)
    return place


def read_header(fd: int, pack: int, offset: int) -> Header | None:
    """The header of the record at `offset`; None if no valid record starts there."""
    data = os.pread(fd, HEADER_BYTES, offset)
    fields = data[: _FIELDS.size]
    if not data.startswith(_MAGIC) or data[_FIELDS.size :] != _seal(pack, offset, fields):
        return None
    return Header(*_FIELDS.unpack(fields)[1:])


def header_at(fd: int, name: bytes, place: Place) -> Header | None:
    """The header, if the record of that chunk is there."""
    header = read_header(fd, place.pack, place.offset)
    return header if header and header.name == name and header.size_bytes == place.size_bytes else None


def whole_records(fd: int, pack: int, offset: int, *, verify: bool = True) -> Iterator[tuple[bytes, Place]]:
    """The names and places of all records from `offset` on whose data is as it was written.

    Without `verify`, only headers are read.
    """
    size_bytes = os.fstat(fd).st_size
    while offset < size_bytes:
        after = offset + BLOCK_BYTES
        try:
            if header := read_header(fd, pack, offset):
                place = Place(pack, offset, header.size_bytes)
                data = read_range(fd, offset + HEADER_BYTES, header.size_bytes) if verify else b""
                # Else block by block: other records may have been written where this one was cut off.
                if not verify or checksum(header.name, data) == header.checksum:
                    after = place.end
                    yield header.name, place
            else:
                after = whole_blocks(os.lseek(fd, after, os.SEEK_DATA))
        except OSError as error:
            if error.errno == errno.ENXIO:  # a hole up to the end
                return
            if error.errno != errno.EIO:
                raise
            log.warning("pack %016x cannot be read at byte %d: %s", pack, offset, error.strerror)
        offset = after


def read_range(fd: int, offset: int, size_bytes: int) -> bytes:
    """Read a range of a file; shorter only at the end of the file."""
    data = os.pread(fd, size_bytes, offset)
    while len(data) < size_bytes and (more := os.pread(fd, size_bytes - len(data), offset + len(data))):
        data += more
    return data


def fill(fd: int, offset: int, buffer: memoryview) -> int:
    """Like `read_range`, into `buffer`. Returns the byte count."""
    came = os.preadv(fd, [buffer], offset)
    while 0 < came < len(buffer) and (more := os.preadv(fd, [buffer[came:]], offset + came)):
        came += more
    return came


def _seal(pack: int, offset: int, fields: bytes) -> bytes:
    """A header's checksum. It covers the position, so guest data, even a copied pack, never passes as one."""
    return blake2b(struct.pack(">QQ", pack, offset) + fields, digest_size=_SEAL_BYTES).digest()
