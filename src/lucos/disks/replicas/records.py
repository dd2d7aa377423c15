"""The records by which all hosts know whether a replica has all that a guest has flushed.

A record says so until it has a *verdict*. The disk's host gives one to flush without that replica.
Whoever goes on with the replica gives another. Only one of them can be first.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from lucos.actors.keeping import BEHIND
from lucos.disks.guest.generations import Generations, Journal, Superseded, superseded
from lucos.disks.mirrors import Mirror
from lucos.disks.replicas.protocol import new_id


def taken(disk: str) -> str:
    """A verdict. The other is `BEHIND`."""
    return f"taken from {disk}"


class Holder:
    """The records of one disk of the volume `vm`. Calls raise `LucError`, `Superseded` among them.

    `prepare` makes the volume's image the one that a mirror is based on, which gives a replica its base.
    """

    def __init__(self, lives: Generations, vm: str, disk: str, prepare: Callable[[Mirror], None]) -> None:
        self._lives = lives
        self._vm = vm
        self._disk = disk
        self._prepare = prepare
        self._prepared = False

    def check(self) -> None:
        self._lives.require(self._vm, self._disk)

    def prepare(self, mirror: Mirror) -> None:
        if not (self._prepared or mirror.upload):  # a commit, which may take hours, has done it
            self._prepare(mirror)
        self._prepared = True

    def name(self, replica: str, last: str) -> str:
        """For the record of a replica: the `last` one, unless that has a verdict."""
        verdict = self._lives.verdict(last) if last else BEHIND
        if verdict == taken(self._disk):
            raise superseded(self._vm)
        return Journal.name_for(replica, new_id()) if verdict else last

    def note(self, name: str, node: str, address: str) -> None:
        journal = Journal(self._vm, name, node, address)
        self.check()
        self._lives.note(journal)
        try:
            self.check()
        except Superseded:
            self._lives.drop([journal])
            raise

    def stands(self, name: str) -> bool:
        known = any(journal.name == name for journal in self._lives.journals(self._vm))
        return known and not self._lives.verdict(name)

    def withdraw(self, kept: Collection[str], others: Collection[str]) -> None:
        """Have only the records `kept` say that a replica is in step. `others` may be on their way."""
        journals = [journal for journal in self._lives.journals(self._vm) if journal.name not in kept]
        self.check()  # so these are not the records of a later disk
        for name in {*others, *(journal.name for journal in journals if journal.replica)}:
            if (verdict := self._lives.judge(name, BEHIND)) == taken(self._disk):
                raise superseded(self._vm)
            if verdict != BEHIND:  # somebody began to take it from a former disk, and this one went on
                self._lives.overrule(name, BEHIND)
        self._lives.drop(journal for journal in journals if not journal.replica)
        self.check()

    def tidy(self, kept: str = "") -> None:
        """Drop the records that were withdrawn. Their replicas may be deleted then."""
        journals = [journal for journal in self._lives.journals(self._vm) if journal.name != kept]
        self.check()
        self._lives.drop(journal for journal in journals if self._lives.verdict(journal.name))
