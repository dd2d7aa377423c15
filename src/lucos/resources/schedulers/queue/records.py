"""The queue in the registry: its head, a record for each vjob, and a row for each that has ended.

No change is lost: all are by compare-and-swap.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.ports import REGISTRY, Record
from lucos.common.errors import RegistryFailed
from lucos.model import VjobRow
from lucos.resources.records import TIMEOUT_S, amended, failure, records, value_of, write
from lucos.resources.schedulers.queue.vjob import Ended, Head, VjobRecord

PREFIX = "queue/"
HEAD = "queue/head"
VJOBS = "queue/vjob/"
ENDED = "queue-history/"
HISTORY_MAX = 5000


class Conflict(RegistryFailed):
    """Another host changed a record meanwhile."""


class QueueRecords:
    """The head and the vjobs as they were read, in order of submission."""

    def __init__(self, calls: Calls, found: Iterable[Record]) -> None:
        self._calls = calls
        by_key = {record.key: record for record in found}
        head = by_key.pop(HEAD, None)
        self.head = value_of(head, Head) if head else Head()
        self.leader = head.holder if head else ""
        vjobs = sorted((value_of(record, VjobRecord) for record in by_key.values()), key=lambda r: r.rank)
        self.vjobs = {record.vjob.name: record for record in vjobs}
        self._versions = {key.removeprefix(VJOBS): record.version for key, record in by_key.items()}

    @property
    def now_s(self) -> float:
        """The latest time on record."""
        return max([self.head.now_s, *(record.changed_s for record in self.vjobs.values())])

    async def write(self, values: Mapping[str, VjobRecord | None]) -> None:
        """Write these records; None deletes one. Raises `Conflict` or `RegistryFailed`."""
        for name, value in values.items():
            if value == self.vjobs.get(name):
                continue
            question = write(VJOBS + name, value, self._versions.get(name, 0))
            reply = await self._calls.reply(REGISTRY, question, TIMEOUT_S)
            if why := failure(reply):
                raise RegistryFailed(why)
            if not reply.ok:
                raise Conflict(f"vjob {name} was changed meanwhile", hint="luc queue ls shows it")
            if value is None:
                del self.vjobs[name], self._versions[name]
            else:
                self.vjobs[name], self._versions[name] = value, reply.records[0].version


async def read(calls: Calls) -> QueueRecords:
    return QueueRecords(calls, await records(calls, PREFIX))


async def history(calls: Calls, now_s: float) -> list[VjobRow]:
    """The vjobs that have ended, in order of submission."""
    found = (value_of(record, Ended) for record in await records(calls, ENDED))
    return [replace(ended.row, keep_s=max(ended.until_s - now_s, 0.0)) for ended in found]


async def remember(calls: Calls, row: VjobRow, until_s: float) -> None:
    await amended(calls, f"{ENDED}{row.number:010}", Ended, lambda _: Ended(row, until_s))


async def forget(calls: Calls, row: VjobRow) -> None:
    await amended(calls, f"{ENDED}{row.number:010}", Ended, lambda _: None)
