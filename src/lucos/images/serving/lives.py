"""Which disk a VM has. One that was started again may still have a former one, on a host that is cut off:
nothing more is kept of that. A data disk counts as a VM here: it, too, has one life at a time.

`lives/VM` in the store names the disk of the life that began last, followed by `fresh` if nothing of it is to
be kept. `ended/DISK` is there once that life is over and the VM's own image has all it wrote.
`journals/VM/NAME` says which host keeps a journal of a replicated disk.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from lucos.errors import Refused
from lucos.images.blobs import Blobs
from lucos.images.stores.base import NoObject
from lucos.model.datadisk import OF_DISK

_LIVES, _ENDED, _JOURNALS = "lives/", "ended/", "journals/"
_FRESH = " fresh"


def said(owner: str) -> str:
    """In words, who has a disk."""
    return f"the disk {owner.removesuffix(OF_DISK)}" if owner.endswith(OF_DISK) else owner


class Journal(NamedTuple):
    """A journal of the disk of `vm`, on the host `node` at `address` (host:port)."""

    vm: str
    name: str
    node: str
    address: str

    @property
    def key(self) -> str:
        return f"{_JOURNALS}{self.vm}/{self.name}"


class Lives:
    """The last begun life of each VM, on record in the store."""

    def __init__(self, blobs: Blobs) -> None:
        self._records = blobs.records

    def begin(self, vm: str, disk: str, *, fresh: bool = False, same: bool = False) -> None:
        """Unless the new life goes on with the `same` data, the journals of the last one are dropped."""
        before = self._disk(vm)
        self._records.put(_LIVES + vm, f"{disk}{_FRESH if fresh else ''}".encode())
        if before:
            self._records.delete([_ENDED + before])
        if before and not same:
            self.drop(self.journals(vm))

    def journals(self, vm: str = "") -> list[Journal]:
        """Those of a VM, or all. Copies of the records do not count, as they may be old."""
        found, home = [], self._records.home
        for entry in [*home.list(f"{_JOURNALS}{vm}/" if vm else _JOURNALS)]:
            with suppress(NoObject):  # dropped just now
                found.append(Journal(*entry.key.split("/")[1:], *home.get(entry.key).decode().split()))
        return found

    def note(self, journal: Journal) -> None:
        self._records.put(journal.key, f"{journal.node} {journal.address}".encode())

    def drop(self, journals: Iterable[Journal]) -> None:
        if keys := [journal.key for journal in journals]:
            self._records.delete(keys)

    def require(self, vm: str, disk: str) -> None:
        """Raise `Refused` unless the disk is the VM's now, and to be kept."""
        with suppress(NoObject):
            if self._records.home.get(_LIVES + vm).decode() == disk:
                return
        raise Refused(f"{said(vm)} began again elsewhere, or was deleted")

    def check(self, vm: str, disk: str) -> None:
        """Raise `Refused` when the VM has begun another life since it had this disk."""
        if self._disk(vm) not in ("", disk):
            raise Refused(f"{said(vm)} began again elsewhere: this is what it was before")

    def keeps(self, vm: str, disk: str) -> bool:
        """Whether the disk is the VM's, and to be kept when that ends."""
        return self._record(vm) == disk

    def end(self, vm: str, disk: str) -> None:
        """The VM has ended, and what is to be kept of its disk is in the store."""
        if self.keeps(vm, disk):
            self._records.put(_ENDED + disk, b"")
        elif self._disk(vm) == disk:
            self.forget(vm)

    def forget(self, vm: str) -> None:
        """Nothing is kept any more of the disk that the VM has."""
        if disk := self._disk(vm):
            self.drop(self.journals(vm))
            self._records.delete([_LIVES + vm, _ENDED + disk])

    def is_open(self, vm: str) -> bool:
        """Whether a host still has what the VM wrote."""
        disk = self._disk(vm)
        return bool(disk) and (not self._records.has([_ENDED + disk]) or self.has_journal(vm))

    def has_journal(self, vm: str) -> bool:
        return bool(self._records.list(f"{_JOURNALS}{vm}/"))

    def has_ended(self, vm: str) -> bool:
        """Whether the VM is off, and the store has its disk."""
        return bool(self._disk(vm)) and not self.is_open(vm)

    def vm_of(self, disk: str) -> str:
        """The VM that has a disk; "" for none."""
        vms = (entry.key.removeprefix(_LIVES) for entry in self._records.list(_LIVES))
        return next((vm for vm in vms if self._disk(vm) == disk), "")

    def _disk(self, vm: str) -> str:
        return self._record(vm).removesuffix(_FRESH)

    def _record(self, vm: str) -> str:
        try:
            return self._records.get(_LIVES + vm).decode()
        except NoObject:
            return ""
