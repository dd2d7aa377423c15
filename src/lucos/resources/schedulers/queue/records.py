"""The queue in the registry: its head, a record for each vjob, and a row for each that has ended.

No change is lost: all are by compare-and-swap.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.ports import Record
from lucos.common.errors import RegistryFailed
from lucos.model import VjobRow
from lucos.registry.client import ask, records
from lucos.registry.encoding import write
from lucos.registry.table import Secret, Table
from lucos.resources.schedulers.queue.vjob import Ended, Head, VjobRecord

PREFIX = "queue/"
HEAD = Table("queue/head", Head)
VJOBS = Table("queue/vjob/", VjobRecord, secrets=(Secret.GUESTS,))
ENDED = Table("queue-history/", Ended)
HISTORY_MAX = 5000


class Conflict(RegistryFailed):
    """Another host changed a record meanwhile."""


class QueueRecords:
    """The head and the vjobs as they were read, in order of submission."""

    def __init__(self, calls: Calls, found: Iterable[Record]) -> None:
        self._calls = calls
        by_key = {record.key: record for record in found}
        head = by_key.pop(HEAD.prefix, None)
        self.head = HEAD.value(head) if head else Head()
        self.leader = head.holder if head else ""
        vjobs = sorted((VJOBS.value(record) for record in by_key.values()), key=lambda r: r.rank)
        self.vjobs = {record.vjob.name: record for record in vjobs}
        self._versions = {VJOBS.name(key): record.version for key, record in by_key.items()}

    @property
    def now_s(self) -> float:
        """The latest time on record."""
        return max([self.head.now_s, *(record.changed_s for record in self.vjobs.values())])

    async def write(self, values: Mapping[str, VjobRecord | None]) -> None:
        """Write these records; None deletes one. Raises `Conflict` or `RegistryFailed`."""
        for name, value in values.items():
            if value == self.vjobs.get(name):
                continue
            question = write(VJOBS.key(name), value, self._versions.get(name, 0))
            reply = await ask(self._calls, question)
            if not reply.ok:
                raise Conflict(f"vjob {name} was changed meanwhile", hint="luc job ls shows it")
            if value is None:
                del self.vjobs[name], self._versions[name]
            else:
                self.vjobs[name], self._versions[name] = value, reply.records[0].version


async def read(calls: Calls) -> QueueRecords:
    return QueueRecords(calls, await records(calls, PREFIX))


async def history(calls: Calls, now_s: float) -> list[VjobRow]:
    """The vjobs that have ended, in order of submission."""
    found = await ENDED.values(calls)
    return [replace(ended.row, keep_s=max(ended.until_s - now_s, 0.0)) for ended in found]


async def remember(calls: Calls, row: VjobRow, until_s: float) -> None:
    await ENDED.update(calls, f"{row.number:010}", lambda _: Ended(row, until_s))


async def forget(calls: Calls, row: VjobRow) -> None:
    await ENDED.update(calls, f"{row.number:010}", lambda _: None)
