"""The store's fence against former writers of a volume.

`lives/VM` names the disk that began last, followed by `fresh` if nothing of it is to be kept. `ended/DISK` is
there once the volume's image has all of it. `journals/VM/NAME` says which host keeps a replica of a
disk, or a journal, and `verdicts/NAME` ends that; see `replicas.records`. A data disk counts as a VM here.
`witnesses/NODE/REPLICA` outlives such a record, and so tells one that was dropped from one that was lost.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import NamedTuple

from lucos.actors.disks import BEHIND
from lucos.common.errors import Refused
from lucos.disks.guest.folders import FRESH
from lucos.images.blobs import Blobs
from lucos.images.stores.base import NoObject, Transaction, objects_in, objects_of
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import is_later, may_commit

LIVES, _ENDED, _JOURNALS, _VERDICTS = "lives/", "ended/", "journals/", "verdicts/"
_WITNESSES = "witnesses/"
_VACANT = b"vacant"
"""Value in `ended/` for a placeholder writer that only fences a name which no volume uses any more."""


class Superseded(Refused):
    """The volume has a later writer."""


def display_name(owner: str) -> str:
    """How messages name a disk's owner: a VM or a data disk."""
    return f"the disk {owner.removesuffix(OF_DISK)}" if owner.endswith(OF_DISK) else owner


class Journal(NamedTuple):
    """The record of a replica or journal of the disk of `vm`, on `node` at `address` (host:port)."""

    vm: str
    name: str
    node: str
    address: str

    @staticmethod
    def name_for(replica: str, salt: str) -> str:
        return f"r{replica}-{salt}"

    @property
    def replica(self) -> str:
        """The replica's id; "" for a journal."""
        return self.name[1:].partition("-")[0] if self.name.startswith("r") else ""

    @property
    def key(self) -> str:
        return f"{_JOURNALS}{self.vm}/{self.name}"


class Generations:
    """The writer of each volume. Calls raise `StoreFailed` rather than read copies, which may be old."""

    def __init__(self, blobs: Blobs) -> None:
        self._records = blobs.records

    def writer(self, vm: str) -> str:
        """The most recently started disk of a volume; "" for none."""
        return self._record(vm).removesuffix(FRESH)

    def writer_if_known(self, vm: str) -> str | None:
        """Like `writer`, but None if the volume has neither a writer nor an image."""
        found = objects_of(self._records.home, [LIVES + vm, f"names/{vm}"])
        return found.get(LIVES + vm, b"").decode().removesuffix(FRESH) if found else None

    def check(self, vm: str, disk: str) -> str:
        """Return the volume's writer. Raises `Superseded` if the writer is newer than `disk`."""
        if is_later(writer := self.writer(vm), disk):
            raise superseded(vm)
        return writer

    def begin(self, vm: str, disk: str, *, fresh: bool = False, same: bool = False) -> None:
        """Make a disk the writer. Unless it continues with the `same` data, the journals are dropped."""
        before = self.check(vm, disk)
        self._records.put(LIVES + vm, f"{disk}{FRESH if fresh else ''}".encode())
        if before:
            self._records.delete([_ENDED + before])
        if before and not same:
            self.drop_journals(vm, disk)

    @staticmethod
    def first(vm: str, disk: str, *, fresh: bool) -> Transaction:
        """The same as `begin`, for a volume that has neither a writer nor an image."""
        return Transaction({LIVES + vm: f"{disk}{FRESH if fresh else ''}".encode()}, [f"names/{vm}"])

    def fence(self, vm: str, name: str) -> None:
        """Fence earlier writers by making the placeholder `name` the writer. Journals stay."""
        if self.check(vm, name) != name:
            self.begin(vm, name, same=True)

    def move(self, old: str, new: str, fence: str) -> None:
        """Give the writer and the replicas of a stopped volume to its new name, and fence the old name."""
        if (record := self._record(old)) not in ("", fence):
            if (stale := self.check(new, fence)) and stale != record.removesuffix(FRESH):
                self._records.delete([_ENDED + stale])
            self._records.put(LIVES + new, record.encode())
            self._records.put(LIVES + old, fence.encode())
        self.end(old, fence, vacant=True)
        # Read the records again after the verdicts: a withdrawn record is dropped before its verdict.
        verdicts = {journal: self.verdict(journal.name) for journal in self.journals(old)}
        for journal in (each for each in self.journals(old) if each in verdicts):
            self.check(new, fence)
            if verdicts[journal]:  # another name, as dropping the old record drops its verdict
                name = Journal.name_for(
                    journal.replica, sha256(f"{journal.name}{fence}".encode()).hexdigest()[:16]
                )
                self.judge(name, verdicts[journal])
                self.note(journal._replace(vm=new, name=name))
                self.drop([journal])
            else:
                self.note(journal._replace(vm=new))
                self._records.delete([journal.key])

    def claim(self, vm: str, disk: str, *, untold: bool, fresh: bool, same: bool = False) -> None:
        """Make sure that `disk` is the volume's writer. Raises `Superseded` if it may not commit."""
        writer = self.writer(vm)
        if not may_commit(disk, writer, untold=untold):
            raise superseded(vm)
        if writer != disk:
            self.begin(vm, disk, fresh=fresh, same=same)

    def journals(self, vm: str = "") -> list[Journal]:
        """The journal records of one VM, or of all. Ignores local copies, which may be stale."""
        found = objects_in(self._records.home, f"{_JOURNALS}{vm}/" if vm else _JOURNALS)
        return [Journal(*key.split("/")[1:], *value.decode().split()) for key, value in found.items()]

    def replica(self, vm: str) -> str:
        """The host that has an in-sync replica or a journal; "" for none."""
        return next((it.node for it in self.journals(vm) if self.verdict(it.name) != BEHIND), "")

    def note(self, journal: Journal) -> None:
        self._records.put(journal.key, f"{journal.node} {journal.address}".encode())
        if journal.replica:
            self._records.put(f"{_WITNESSES}{journal.node}/{journal.replica}", b"")

    def witnesses(self, node: str) -> set[str]:
        """The replicas on a host of which this registry has had a record."""
        prefix = f"{_WITNESSES}{node}/"
        return {entry.key.removeprefix(prefix) for entry in self._records.home.list(prefix)}

    def drop_witnesses(self, node: str, replicas: Iterable[str]) -> None:
        if keys := [f"{_WITNESSES}{node}/{replica}" for replica in replicas]:
            self._records.delete(keys)

    def drop(self, journals: Iterable[Journal]) -> None:
        records = [*journals]
        # Order matters: a record without a verdict means that its replica is in sync.
        for keys in ([it.key for it in records], [_VERDICTS + it.name for it in records if it.replica]):
            if keys:
                self._records.delete(keys)

    def judge(self, name: str, verdict: str) -> str:
        """Set the verdict of a replica's record unless it has one. Returns the verdict in effect."""
        return verdict if self._records.create(_VERDICTS + name, verdict.encode()) else self.verdict(name)

    def overrule(self, name: str, verdict: str) -> None:
        self._records.put(_VERDICTS + name, verdict.encode())

    def verdict(self, name: str) -> str:
        return (self._get(_VERDICTS + name) or b"").decode()

    def drop_journals(self, vm: str, writer: str) -> None:
        """Drop the VM's journal records if `writer` is still current.

        Later records belong to its successor.
        """
        if (journals := self.journals(vm)) and self.writer(vm) == writer:
            self.drop(journals)

    def require(self, vm: str, disk: str) -> None:
        """Raise `Superseded` unless the disk is the VM's current writer, and not a fresh disk."""
        if self._record(vm) != disk:
            raise Superseded(f"{display_name(vm)} began again elsewhere, or was deleted")

    def end(self, vm: str, disk: str, *, vacant: bool = False) -> None:
        """Record that a disk needs no more uploads. With `vacant`, the volume has released its name."""
        record = self._record(vm)
        if record == disk:
            self._records.put(_ENDED + disk, _VACANT if vacant else b"")
        elif record == disk + FRESH:
            self.forget(vm)

    def forget(self, vm: str) -> None:
        """Delete a volume's writer and journal records."""
        if disk := self.writer(vm):
            self.drop(self.journals(vm))
            self._records.delete([LIVES + vm, _ENDED + disk])

    def is_open(self, vm: str) -> bool:
        """Whether a host may still have writes that are not in the store."""
        disk = self.writer(vm)
        return bool(disk) and (self._get(_ENDED + disk) is None or self.has_journal(vm))

    def has_newer(self, vm: str) -> bool:
        """Like `is_open`, but a fresh disk does not count."""
        return self.is_open(vm) and not self._record(vm).endswith(FRESH)

    def is_taken(self, vm: str) -> bool:
        """Whether a volume has that name, in use or not."""
        disk = self.writer(vm)
        return bool(disk) and self._get(_ENDED + disk) != _VACANT

    def has_journal(self, vm: str) -> bool:
        return bool([*self._records.home.list(f"{_JOURNALS}{vm}/")])

    def _record(self, vm: str) -> str:
        return (self._get(LIVES + vm) or b"").decode()

    def _get(self, key: str) -> bytes | None:
        with self._records.surely():
            try:
                return self._records.home.get(key)
            except NoObject:
                return None


def superseded(vm: str) -> Superseded:
    return Superseded(f"{display_name(vm)} began again elsewhere: this is what it was before")
