"""The header of a version, and its encoding."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from typing import Literal

import msgspec

from lucos.common.errors import InputError, Refused
from lucos.images.blobs.chunks import digest
from lucos.images.blobs.tree import seal
from lucos.model.ready import ready

HEADER_BYTES = 1024
TOMBSTONE_BYTES = HEADER_BYTES + 1
"""No other object of a version has this size, so a list of a store shows which ones need not be read."""

_MAGIC = b"LUCBLOB1"
_PREFIX = struct.Struct(">8s16sI")
_KEY = re.compile(r"blobs/([0-9a-f]{16})/(\d{8})")


@ready
class Version(msgspec.Struct, frozen=True, kw_only=True):
    """What a version's header says. `time_s` is for people only: nothing is decided by it."""

    blob: str
    number: int
    size_bytes: int
    chunk_bytes: int
    codec: str
    epoch: int = 0
    """The publisher's lease epoch. Commits with an earlier epoch are refused."""
    parent: tuple[str, int] | None = None
    """Blob and number it was made from."""
    root: bytes
    nodes: bytes = b""
    """The hash of all nodes that are new in this version."""
    time_s: float = 0.0
    note: str = ""
    writer: bytes = b""
    """Random, so that a writer knows its own version when an answer was lost."""
    intent: str = ""
    """The write intent under which the blob was created. It protects the blob until that has a name."""
    dropped: bool = False
    """The version is deleted, but other versions may still refer to its tree nodes."""
    interim: bool = False
    """A background save whose number was never exposed. It may be dropped once a version follows it."""
    seal: str | msgspec.UnsetType = msgspec.UNSET
    """The seal of a checkpoint whose data this is."""
    restore: str | msgspec.UnsetType = msgspec.UNSET
    """The restore to a pool whose chunks this version may refer to. Derived versions inherit it."""
    data_in: Literal["backup", "pool"] | msgspec.UnsetType = msgspec.UNSET
    """Set for a restored or cloned disk until its first commit. With "pool", the version is only a base."""
    placeholder: str | msgspec.UnsetType = msgspec.UNSET
    """It was published only to take a number: for this seal, or "" for none. See `seal_numbers`."""

    @property
    def awaited_seal(self) -> str:
        """The seal that this number stands for, while the version lacks its data."""
        return self.placeholder if self.placeholder and self.placeholder != self.seal else ""

    @property
    def own_seal(self) -> str:
        """The seal with which the version is deleted. Copies that fences and reverts make have none."""
        if self.placeholder is not msgspec.UNSET:
            return self.placeholder
        return self.seal if self.seal and self.by_mirror else ""

    def repeats(self, base: Version) -> bool:
        """Whether this is a placeholder that a writer on `base` may take for `base`."""
        same = (self.root, self.size_bytes, self.epoch) == (base.root, base.size_bytes, base.epoch)
        return same and self.blob == base.blob and self.placeholder is not msgspec.UNSET

    @property
    def has_data(self) -> bool:
        """Whether a read of this version gives what its number stands for."""
        return self.data_in != "pool" and not self.awaited_seal

    @property
    def is_empty_base(self) -> bool:
        """Whether a disk on this version needs nothing from the store."""
        return self.data_in == "pool" and not any(self.root)

    @property
    def needs_backup(self) -> bool:
        """Whether it is the base of a disk that is being restored, or of such a disk's clone."""
        return bool(self.data_in and self.restore)

    def check_has_data(self, name: str) -> None:
        if self.data_in == "pool":
            raise Refused(
                f"{name} was cloned or restored in its pool, and the image store has none of its data",
                hint="luc stop --store commits it; if its hosts are lost, repeat the clone or the restore",
            )

    @property
    def by_mirror(self) -> bool:
        """Whether it is a mirror's commit: a mirror puts its id before the random part of `writer`."""
        return len(self.writer) > 16

    @property
    def follows(self) -> bool:
        """Whether the version's parent is the preceding version of the same blob."""
        return self.parent == (self.blob, self.number - 1)

    @property
    def chunks(self) -> int:
        return -(-self.size_bytes // self.chunk_bytes)


def version_key(blob: str, number: int) -> str:
    return f"blobs/{blob}/{number:08d}"


def versions_in(keys: Iterable[str]) -> dict[str, list[int]]:
    """The numbers of the versions among some records, by blob."""
    found: dict[str, list[int]] = {}
    for key in keys:
        if match := _KEY.fullmatch(key):
            found.setdefault(match[1], []).append(int(match[2]))
    return found


def pack_tombstone(version: Version) -> bytes:
    """A tombstone, which reserves a version number. Earlier releases read it as a dropped version.

    Its nodes are one byte long.
    """
    rest = bytes(TOMBSTONE_BYTES - HEADER_BYTES)
    return pack_header(msgspec.structs.replace(version, dropped=True, nodes=digest(rest))) + rest


def pack_header(version: Version) -> bytes:
    header = msgspec.msgpack.encode(version)
    if _PREFIX.size + len(header) > HEADER_BYTES:
        raise InputError("the note is too long", hint="notes are limited to about 600 bytes")
    return (_PREFIX.pack(_MAGIC, seal(header), len(header)) + header).ljust(HEADER_BYTES, b"\0")


def unpack_header(key: str, data: bytes) -> Version:
    """Decode a header. Raises `ValueError` if it is invalid or does not match `key`."""
    if len(data) < HEADER_BYTES:
        raise ValueError("it is cut off")
    magic, sealed, size_bytes = _PREFIX.unpack_from(data)
    header = data[_PREFIX.size : _PREFIX.size + size_bytes]
    if magic != _MAGIC or sealed != seal(header):
        raise ValueError("its header is not a version's")
    version = msgspec.msgpack.decode(header, type=Version)
    if version_key(version.blob, version.number) != key:
        raise ValueError("it is another version")
    return version


def check_record(key: str, data: bytes) -> None:
    """Raises `ValueError` when a version's object is not as it was written."""
    version = unpack_header(key, data[:HEADER_BYTES])
    stripped = version.dropped and len(data) == HEADER_BYTES
    if not stripped and digest(data[HEADER_BYTES:]) != version.nodes:
        raise ValueError("its part of the tree is not as it was written")
