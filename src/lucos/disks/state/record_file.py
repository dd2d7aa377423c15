"""A one-line file that is updated atomically and durably, even on a full drive.

Replacing a file needs a free block, and a full drive is when VMs must stop or migrate. So this file has two
checksummed copies in separate blocks, which are overwritten one after the other. The first valid copy counts.
"""

from __future__ import annotations

import os
from pathlib import Path
from zlib import crc32

from lucos.common.atomic_files import write_durably

BLOCK_BYTES = 4096


def read_record(path: Path) -> bytes:
    """The content; empty if both copies are damaged."""
    first, second = _copies(path.read_bytes())
    return first or second


def write_record(path: Path, content: bytes) -> None:
    """Only one writer at a time may update `path`. A failed write may still take effect."""
    line = b"%08x %s" % (crc32(content), content)
    try:
        before = path.read_bytes()
    except FileNotFoundError:
        before = b""
    copy_bytes = len(before) // 2
    if len(line) >= copy_bytes or len(before) % (2 * BLOCK_BYTES):
        write_durably(path, 2 * _padded(line, (len(line) // BLOCK_BYTES + 1) * BLOCK_BYTES))
        return
    with path.open("r+b") as file:
        # The copy that counts comes last, as an earlier crash may have torn the other.
        for offset in (copy_bytes, 0) if _copies(before)[0] else (0, copy_bytes):
            file.seek(offset)
            file.write(_padded(line, copy_bytes))
            file.flush()
            os.fdatasync(file.fileno())


def _padded(line: bytes, size_bytes: int) -> bytes:
    return line.ljust(size_bytes - 1) + b"\n"


def _copies(data: bytes) -> tuple[bytes, bytes]:
    middle = len(data) // 2
    return _verified(data[:middle]), _verified(data[middle:])


def _verified(copy: bytes) -> bytes:
    checksum, _, content = copy.rstrip().partition(b" ")
    return content if checksum == b"%08x" % crc32(content) else b""
