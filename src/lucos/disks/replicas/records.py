"""The records that tell all hosts whether a replica has all of a guest's flushed writes.

A record means "in sync" until it has a *verdict*. The disk's host sets one verdict to flush without the
replica. A host that fails over to the replica sets the other. Only the first takes effect.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from lucos.actors.disks import BEHIND
from lucos.disks.guest.generations import Generations, Journal, Superseded, superseded
from lucos.disks.mirrors import Mirror
from lucos.disks.replicas.protocol import new_id


def taken(disk: str) -> str:
    """The verdict that a failover has taken the replica from `disk`. The other verdict is `BEHIND`."""
    return f"taken from {disk}"


class Holder:
    """The records of one disk of the volume `vm`. Calls raise `LucError`, `Superseded` among them.

    `prepare` makes the volume's image the one that a mirror is based on, which gives a replica its base.
    """

    def __init__(
        self, generations: Generations, vm: str, disk: str, prepare: Callable[[Mirror], None]
    ) -> None:
        self._generations = generations
        self._vm = vm
        self._disk = disk
        self._prepare = prepare
        self._prepared = False

    def check(self) -> None:
        self._generations.require(self._vm, self._disk)

    def prepare(self, mirror: Mirror) -> None:
        if not (self._prepared or mirror.upload):  # a commit, which may take hours, has done it
            self._prepare(mirror)
        self._prepared = True

    def name(self, replica: str, last: str) -> str:
        """The name for a replica's record: `last`, or a new name if `last` has a verdict."""
        verdict = self._generations.verdict(last) if last else BEHIND
        if verdict == taken(self._disk):
            raise superseded(self._vm)
        return Journal.name_for(replica, new_id()) if verdict else last

    def note(self, name: str, node: str, address: str) -> None:
        journal = Journal(self._vm, name, node, address)
        self.check()
        self._generations.note(journal)
        try:
            self.check()
        except Superseded:
            self._generations.drop([journal])
            raise

    def note_behind(self, replica: str, node: str, address: str) -> None:
        """Record an asynchronous replica, in place of all others."""
        name = self.name(replica, "")
        self._generations.judge(name, BEHIND)
        self.note(name, node, address)
        self.tidy(name)

    def stands(self, name: str) -> bool:
        known = any(journal.name == name for journal in self._generations.journals(self._vm))
        return known and not self._generations.verdict(name)

    def withdraw(self, kept: Collection[str], others: Collection[str]) -> None:
        """Withdraw all in-sync records except `kept`, including `others`, whose writes may be in flight."""
        journals = [journal for journal in self._generations.journals(self._vm) if journal.name not in kept]
        self.check()  # so these are not the records of a later disk
        if not (journals or others):
            return
        for name in {*others, *(journal.name for journal in journals if journal.replica)}:
            if (verdict := self._generations.judge(name, BEHIND)) == taken(self._disk):
                raise superseded(self._vm)
            if verdict != BEHIND:  # an unfinished failover of an earlier disk, which this disk has succeeded
                self._generations.overrule(name, BEHIND)
        self._generations.drop(journal for journal in journals if not journal.replica)
        self.check()

    def tidy(self, kept: str = "") -> None:
        """Drop the records that were withdrawn. Their replicas may be deleted then."""
        journals = [journal for journal in self._generations.journals(self._vm) if journal.name != kept]
        self.check()
        self._generations.drop(journal for journal in journals if self._generations.verdict(journal.name))
