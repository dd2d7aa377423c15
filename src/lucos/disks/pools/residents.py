"""What the mover needs of the two things that pools hold: disks and replicas."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Protocol

from lucos.disks.guest.folders import DiskFolder
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.mirrors import Mirror
from lucos.disks.state.served_disks import ServedDisks


class Residents(Protocol):
    root: Path
    locks: DiskLocks

    def folders(self) -> Sequence[DiskFolder]: ...

    def open_mirror(self, name: str) -> Mirror | None: ...

    def busy(self, name: str) -> str:
        """The work that keeps it from being closed and moved now; "" if there is none."""

    def closed(self, name: str) -> AbstractContextManager[None]:
        """Close its mirror for the block. The caller holds its lock."""

    def let_go(self, name: str) -> None:
        """Close it unless a guest has it, so that its failed drive can be unmounted."""


class DiskResidents:
    def __init__(self, disks: ServedDisks) -> None:
        self._disks, self.root, self.locks = disks, disks.root, disks.locks

    def folders(self) -> Sequence[DiskFolder]:
        return self._disks.all()

    def open_mirror(self, name: str) -> Mirror | None:
        return self._disks.folder(name).mirror

    def busy(self, name: str) -> str:
        folder, primary = self._disks.folder(name), self._disks.replication.primaries.get(name)
        offered = folder.record.offer and not (folder.state.withdrawn or folder.ended)
        if offered or folder.left or (primary and primary.is_migrating) or not self._disks.is_whole(folder):
            return "a migration"
        if name in self.locks.uploads() or folder.seal_progress or (folder.mirror and folder.mirror.upload):
            return "an upload"
        return "a backup" if any(seal.temporary for seal in folder.seals.values()) else ""

    @contextmanager
    def closed(self, name: str) -> Iterator[None]:
        folder = self._disks.folder(name)
        served = folder.served
        self._disks.stop(name)
        try:
            yield
        finally:
            if served:
                self._disks.reopen(folder)

    def let_go(self, name: str) -> None:
        if self._disks.folder(name).ended:
            with self.locks.held(name):
                self._disks.stop(name)
