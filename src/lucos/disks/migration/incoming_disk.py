"""A guest's disk on the destination host of a live migration.

Until the guest runs here, the source is authoritative, and QEMU's reads are forwarded to it. The first write,
or notice that the guest runs here, takes the disk over. The source's mirror then refuses all writes, which
prevents split brain.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Lock

from lucos.common.errors import LucError
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.copy import DISK
from lucos.disks.nbd.core.block_map import BlockMap
from lucos.images.disk import Extent

Read = Callable[[int, int], bytes]
"""Reads `(offset, size_bytes)` from the source host. Raises `OSError` or `LucError`."""


class IncomingDisk:
    """A `Disk` that becomes the mirror which `take_over` creates in `folder`, using the same file.

    If the disk was pre-copied to this host, the file is that `replica`.
    """

    def __init__(
        self,
        folder: Path,
        size_bytes: int,
        read: Read,
        take_over: Callable[[], Mirror],
        meeting: str = "",
        replica: Path | None = None,
    ) -> None:
        """`meeting` is where the guest's memory is to arrive."""
        folder.mkdir(parents=True)
        if replica:
            (folder / DISK).hardlink_to(replica)
        self.meeting = meeting
        self.size_bytes = size_bytes
        self.mirror: Mirror | None = None
        self._read = read
        self._take_over = take_over
        self._taking = Lock()

    def take(self) -> Mirror:
        """Take the disk over, and return its mirror. Raises `OSError` or `LucError`."""
        with self._taking:
            if self.mirror is None:
                self.mirror = self._take_over()
            return self.mirror

    @property
    def block_map(self) -> BlockMap | None:
        return self.mirror.block_map if self.mirror else None

    @property
    def can_punch(self) -> bool:
        return self._mine().can_punch

    def has(self, offset: int, size_bytes: int) -> bool:
        return self.mirror is not None and self.mirror.has(offset, size_bytes)

    def ready(self, offset: int, size_bytes: int) -> bytes | None:
        with self._taking:
            if self.mirror is None:
                try:
                    data = self._read(offset, size_bytes)
                except LucError as error:
                    raise OSError(errno.EIO, error.message) from error
                if len(data) != size_bytes:
                    raise OSError(errno.EIO, "the other host sent something else than it was asked for")
                return data
        self.mirror.ready(offset, size_bytes)
        return None

    def read_into(self, buffer: memoryview, offset: int) -> int:
        assert self.mirror is not None  # until then, `ready` returns the data
        return self.mirror.read_into(buffer, offset)

    def write(self, offset: int, data: memoryview) -> None:
        self._mine().write(offset, data)

    def splice(self, offset: int, size_bytes: int, pipe: int) -> bool:
        return self._mine().splice(offset, size_bytes, pipe)

    def zero(self, offset: int, size_bytes: int, *, punch: bool = True) -> None:
        self._mine().zero(offset, size_bytes, punch=punch)

    def flush(self) -> None:
        if self.mirror is not None:
            self.mirror.flush()

    def extents(self, offset: int, size_bytes: int) -> Iterator[Extent]:
        if self.mirror is None:
            return iter((Extent(size_bytes, hole=False),))
        return self.mirror.extents(offset, size_bytes)

    def close(self) -> None:
        if self.mirror is not None:
            self.mirror.close()

    def _mine(self) -> Mirror:
        try:
            return self.mirror or self.take()
        except LucError as error:
            raise OSError(errno.EIO, error.message) from error


def mirror_of(disk: Mirror | IncomingDisk | None) -> Mirror | None:
    return disk.mirror if isinstance(disk, IncomingDisk) else disk
