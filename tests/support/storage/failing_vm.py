"""A replicated VM on drives with bad sectors."""

from __future__ import annotations

import errno
import os

import pytest

from support.images.disk_hosts import CELL, CHUNK
from support.images.mirrors import read
from support.storage.sealed_vm import SealedVm

BLOCK = CHUNK // 64
BAD = b"<bad sector>".ljust(BLOCK)


class FailingVm(SealedVm):
    """A bad block has lost its data. Reads and partial writes of it fail, and a whole write repairs it."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        pread, preadv, pwrite = os.pread, os.preadv, os.pwrite

        def check(fd: int, begin: int, end: int) -> int:
            begin, end = begin - begin % BLOCK, end + -end % BLOCK
            if (
                "/disk" in os.readlink(f"/proc/self/fd/{fd}")[-8:]
                and end > begin
                and BAD in pread(fd, end - begin, begin)
            ):
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return fd

        def write(fd: int, data: bytes, at: int) -> int:
            for edge in (at, at + len(data)):
                check(fd, edge, edge)
            return pwrite(fd, data, at)

        self.patch.setattr(os, "pread", lambda fd, size, at: pread(check(fd, at, at + size), size, at))
        self.patch.setattr(os, "preadv", lambda fd, to, at: preadv(check(fd, at, at + len(to[0])), to, at))
        self.patch.setattr(os, "pwrite", write)

    def put(self, value: bytes, offset: int = 0) -> None:
        self.mirror.write(offset, memoryview(value * CELL))

    def damage(self, layer: int = -1, offset: int = 0) -> None:
        os.pwrite(self.mirror.local.layers.stack[layer].fd, BAD, offset)

    def is_damaged(self) -> bool:
        return any(BAD in path.read_bytes() for path in self.mirror.local.folder.glob("disk*"))

    def assert_unreadable(self) -> None:
        with pytest.raises(OSError, match="Input/output"):
            read(self.mirror)
        assert self.is_damaged()
