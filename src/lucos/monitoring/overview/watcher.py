"""Polls the cluster while the web UI is in use. All callers get answers from the latest survey.

Work that grows with the cluster runs in threads, because lease renewals depend on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
import types
from collections.abc import Awaitable, Callable, Generator, Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.ports import REGISTRY, Record, RegistryGet, RegistryReply
from lucos.api.overview import HOSTS_SHOWN, MOVES_SHOWN, MoveRow
from lucos.backups.control.health import troubles_of
from lucos.common.clock import now_s
from lucos.common.errors import LucError
from lucos.common.thread_pool import ThreadPool
from lucos.control.agent import AgentContext
from lucos.control.calls import as_answered
from lucos.control.event_log import EVENTS, QueryEvents
from lucos.control.power_states import POWER
from lucos.control.queries.description import AGENT
from lucos.control.roster import NAMES, forgotten
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import left_behind, once_each
from lucos.environments.records.ves import VES, decode
from lucos.environments.surveyor import Found, Surveyor
from lucos.model import Event, VirtualEnvironment
from lucos.model.events import EventKind
from lucos.model.ready import ready
from lucos.monitoring.migration_progress import AskProgress
from lucos.monitoring.overview.census import Census, Owner, census_of
from lucos.monitoring.overview.history import OF_HOST, History, Load, load_of
from lucos.monitoring.overview.summary import Summary
from lucos.overlay.members import Status
from lucos.registry.client import TIMEOUT_S
from lucos.resources.messages import Snapshot
from lucos.resources.ownership import HOSTS
from lucos.volumes.lineage import Lineage
from lucos.volumes.records import VOLUMES

PERIOD_S, BACKUPS_S, IDLE_S = 1.0, 15.0, 30.0
WAIT_S = 0.8
"""The longest that a caller waits for a survey."""
FIRST_RECORDS_S, RECORDS_S = 0.7, 0.3
"""The longest that a survey waits for the registry, which may be electing a leader after a host failure."""
REST, HURRIED_REST = 8, 1
"""The pause after a survey, in multiples of the CPU time that it took."""
RESULTS_KEPT = 32
T = TypeVar("T")

log = logging.getLogger("lucos.overview")
ready(Lineage)
ready(Snapshot)
ready(VirtualEnvironment)

KEPT, EVENTS_ASKED, ANSWER_S = 500, 500, 0.5
MOVING = "moving"
_ENDS: dict[str, str] = {EventKind.MIGRATION_END: "done", EventKind.MIGRATION_FAILED: "failed"}


@dataclass(frozen=True)
class Picture:
    """One survey's result. `began_s` is loop time, None before the first; `results` caches derived data."""

    census: Census = field(default_factory=Census)
    summary: Summary = field(default_factory=lambda: Summary(Census()))
    began_s: float | None = None
    results: dict[Hashable, Any] = field(default_factory=dict)


@dataclass
class _Records:
    ves: tuple[VirtualEnvironment, ...] = ()
    hosts: RegistryReply | None = None
    names: tuple[Record, ...] = ()
    power: tuple[Record, ...] = ()
    lineages: tuple[Lineage, ...] = ()
    error: str = "the registry has not answered yet"
    backups: dict[str, str] = field(default_factory=dict)


class Moves:
    """Derives live migrations, their reasons, and failovers from the hosts' events."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._read_s: dict[str, float] = {}
        self._moving: dict[tuple[str, str], MoveRow] = {}
        self.ended: list[MoveRow] = []

    def shown(self, census: Census, owner: Owner | None) -> list[MoveRow]:
        moving = [row for row in self._moving.values() if _in_progress(row, census)]
        rows = [*sorted(moving, key=lambda row: -row.began_s), *self.ended]
        if owner is not None:
            # A reason may name the VMs and rules of others.
            mine = (row for row in rows if owner.has(census.vms.get(row.vm), row.ended_s or row.began_s))
            rows = [replace(row, why="", detail="" if row.state == "failed" else row.detail) for row in mine]
        return rows[:MOVES_SHOWN]

    async def follow(self, census: Census) -> None:
        """Fetch new events from a limited number of hosts, migration sources first."""
        likely = dict.fromkeys((*(row.source for row in self._moving.values()), *census.sources))
        hosts = list(filter(census.answers, likely | dict.fromkeys(census.hosts)))[: 2 * HOSTS_SHOWN]
        self._read_s = {host: read_s for host, read_s in self._read_s.items() if host in census.hosts}
        query = partial(QueryEvents, limit=EVENTS_ASKED)
        asked = {h: (address(h, EVENTS), partial(query, since_s=self._read_s.get(h, 0.0))) for h in hosts}
        earlier = list(self._moving.values())
        # A listing between two replies would see `ended` with duplicates.
        replies = {host: reply async for host, reply in as_answered(self._agent, asked, ANSWER_S)}
        for host, answer in replies.items():
            if answer and (own := [event for event in answer.events if event.node == host]):
                self._read_s[host] = own[-1].time_s
                self._take(own)
        # If the source host died, no event records the migration's end.
        over = {row for row in earlier if not _in_progress(row, census)}
        self._moving = dict([each for each in self._moving.items() if each[1] not in over][-KEPT:])
        self.ended = sorted(set(self.ended), key=lambda row: (-row.ended_s, row.vm))[:KEPT]
        await self._ask_progress(census)

    def _take(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kind == EventKind.VM_LOST:
                at_s = event.time_s
                self.ended.append(MoveRow(event.subject, "", "", "", "restart", at_s, at_s, event.text))
            if not (event.kind.startswith("migration.") and "destination" in event.data):
                continue
            to, why = str(event.data["destination"]), str(event.data.get("reason", ""))
            row = MoveRow(event.subject, event.node, to, why, MOVING, event.time_s)
            if event.kind == EventKind.MIGRATION_START:
                self._moving[row.vm, row.source] = row
            elif state := _ENDS.get(event.kind):
                self._moving.pop((row.vm, row.source), None)
                took_s = event.data.get("duration_s")
                began_s = event.time_s - (took_s if isinstance(took_s, float) else 0.0)
                self.ended.append(
                    MoveRow(row.vm, row.source, to, why, state, began_s, event.time_s, event.text)
                )

    async def _ask_progress(self, census: Census) -> None:
        rows = {r.vm: r for r in self.shown(census, None) if r.state == MOVING and census.answers(r.source)}
        asked = {vm: (address(row.source, AGENT), partial(AskProgress, vm=vm)) for vm, row in rows.items()}
        async for vm, answer in as_answered(self._agent, asked, ANSWER_S):
            if answer and answer.done_pct is not None:
                detail = f"{answer.done_pct:.0f} % of its memory is copied"
                self._moving[vm, rows[vm].source] = replace(rows[vm], detail=detail)


def _in_progress(move: MoveRow, census: Census) -> bool:
    row = census.vms.get(move.vm)
    return row is not None and (row.node, row.migrating_to) == (move.source, move.destination)


class Watcher:
    """Runs the surveys. `history` has the total cluster load that they measured."""

    def __init__(self, agent: AgentContext) -> None:
        self.agent = agent
        self.moves = Moves(self.agent)
        self.history = History()
        self._picture, self._records = Picture(), _Records()
        # Not the loop's thread pool, whose threads may all be blocked on the disks of a dead host.
        self._threads = ThreadPool(3, "overview")
        self._deriving = asyncio.Lock()
        self._hurry, self._surveyed = asyncio.Event(), asyncio.Condition()
        self._polled_s = 0.0
        self._task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        if self._task:
            self._task.cancel()
            await asyncio.wait([self._task])
        self._threads.shutdown(wait=False)

    async def poll(self, *, fresh: bool = False) -> Picture:
        self._polled_s = polled_s = now_s()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._watch())
        if fresh:
            self._hurry.set()

        def good() -> bool:
            return (began_s := self._picture.began_s) is not None and (began_s >= polled_s or not fresh)

        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S), self._surveyed:
                await self._surveyed.wait_for(good)
        return self._picture

    async def derived(self, picture: Picture, key: Hashable, derive: Callable[[], T]) -> T:
        """Compute `derive` once per survey and `key`. Scrolling repeats the same selection many times."""
        results = picture.results
        if key not in results:
            async with self._deriving:
                if key not in results:
                    results[key] = await self._in_thread(derive)
                if len(results) > RESULTS_KEPT:
                    del results[next(iter(results))]
        result: T = results[key]
        return result

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    async def _watch(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                reading = tasks.create_task(self._read_records())
                storage = tasks.create_task(self._follow_storage(reading))
                while now_s() < self._polled_s + IDLE_S:
                    if reading.done():
                        reading = tasks.create_task(self._read_records())
                    cpu_s = await self._survey(reading)
                    await asyncio.sleep(max(PERIOD_S / 10, HURRIED_REST * cpu_s))
                    with suppress(TimeoutError):
                        async with asyncio.timeout(max(PERIOD_S, REST * cpu_s)):
                            await self._hurry.wait()
                reading.cancel()
                storage.cancel()
        except Exception:
            log.exception("the survey for the web UI failed")
        self._picture, self._records, self.moves = Picture(), _Records(), Moves(self.agent)

    async def _survey(self, reading: asyncio.Task[None]) -> float:
        """Run one survey and publish the result. Returns the CPU time used."""
        self._hurry.clear()
        began_s, first = now_s(), self._picture.began_s is None
        found = await _survey_hosts(self.agent, self._in_thread)
        until_s = began_s + (FIRST_RECORDS_S if first else RECORDS_S)
        await asyncio.wait([reading], timeout=max(0.0, until_s - now_s()))
        picture, load, cpu_s = await self._in_thread(partial(self._build_picture, found, began_s))
        self.history.add(OF_HOST, time.time(), load)
        await self.moves.follow(picture.census)
        async with self._surveyed:
            self._picture = picture
            self._surveyed.notify_all()
        return cpu_s

    def _build_picture(self, found: Found, began_s: float) -> tuple[Picture, Load, float]:
        cpu_s, records, members = time.thread_time(), self._records, tuple(found.members.values())
        if not found.gaps:
            members += forgotten(records.names, found.members)
        left = {member.node for member in members if member.status is Status.LEFT} - found.snapshots.keys()
        away = left_behind(records.hosts, left)
        survey = once_each(
            Surveyed(
                0, found.snapshots, (*found.silent,), records.ves, records.error, away=away, members=members
            )
        )
        power = {POWER.name(record.key): POWER.value(record) for record in records.power}
        census = census_of(
            survey,
            self._picture.census,
            records.backups,
            gaps=bool(found.gaps),
            power=power,
            lineages=records.lineages,
        )
        picture, load = Picture(census, Summary(census), began_s), load_of([*survey.snapshots.values()])
        while found.snapshots:  # freeing all at once would hold the GIL for long
            survey.snapshots.pop(found.snapshots.popitem()[0])
        return picture, load, time.thread_time() - cpu_s

    async def _read_records(self) -> None:
        """Refresh the cached registry records. Keeps the old ones if the registry is unreachable."""
        asked = {
            prefix: (REGISTRY, partial(RegistryGet, prefix=prefix))
            for prefix in (VES.prefix, HOSTS.prefix, NAMES.prefix, POWER.prefix)
        }
        replies = {prefix: reply async for prefix, reply in as_answered(self.agent, asked, TIMEOUT_S)}
        records = self._records
        ves, records.error = await self._in_thread(lambda: decode(replies[VES.prefix]))
        if ves or not records.error:
            records.ves, records.hosts = ves, replies[HOSTS.prefix]
        if (names := replies[NAMES.prefix]) and not names.error:
            records.names = names.records
        if (power := replies[POWER.prefix]) and not power.error:
            records.power = power.records

    async def _follow_storage(self, reading: asyncio.Task[None]) -> None:
        await asyncio.wait([reading])
        while True:
            if not self._records.error:
                self._records.backups = await troubles_of(self.agent, self._records.ves)
                with suppress(LucError):  # the old records stay
                    await self._read_volumes()
            await asyncio.sleep(BACKUPS_S)

    async def _read_volumes(self) -> None:
        found = await VOLUMES.records(self.agent)
        self._records.lineages = await self._in_thread(lambda: tuple(map(VOLUMES.value, found)))


async def _survey_hosts(
    agent: AgentContext, in_thread: Callable[[Callable[[], Any]], Awaitable[Any]]
) -> Found:
    """Survey all hosts. The steps run in a thread, because one of them decodes all snapshots."""
    world = types.SimpleNamespace(node=agent.node, now_s=asyncio.get_running_loop().time)
    surveyor = Surveyor(world, types.SimpleNamespace(replies=_handed_out))  # type: ignore[arg-type]
    surveyor.members = {member.node: member for member in agent.members()}
    surveyor.whole = agent.whole
    steps = surveyor.all_hosts(quick=surveyor.whole)

    def step(answers: dict[str, Any] | None) -> Any:
        try:
            return steps.send(answers)
        except StopIteration as end:
            return end.value

    asked = step(None)
    while not isinstance(asked, Found):
        questions, timeout_s = asked
        answers: dict[str, Any] = dict.fromkeys(questions)
        answers |= {key: reply async for key, reply in as_answered(agent, questions, timeout_s)}
        asked = await in_thread(partial(step, answers))
    return asked


@types.coroutine
def _handed_out(*arguments: object) -> Generator[object, object, object]:
    return (yield arguments)
