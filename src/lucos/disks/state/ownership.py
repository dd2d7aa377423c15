"""The disks that one process may open and change; see `storage.workers.owners`."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.common.errors import OperationFailed


class NotOwned(OperationFailed):
    def __init__(self, disk: str) -> None:
        super().__init__(f"the disk {disk} has just gone to another process", hint="try again")


class Ownership:
    """The `listed` names, or with `others` all other names."""

    def __init__(self, listed: Iterable[str] = (), *, others: bool = False) -> None:
        self._listed, self._others = set(listed), others

    def __contains__(self, disk: str) -> bool:
        return (disk in self._listed) != self._others

    @property
    def listed(self) -> list[str]:
        return [*self._listed]

    def change(self, disk: str, *, owned: bool) -> None:
        (self._listed.discard if owned == self._others else self._listed.add)(disk)
