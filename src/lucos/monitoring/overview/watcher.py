"""Polls the cluster while the web UI is in use. All callers get answers from the latest survey.

Work that grows with the cluster runs in threads, because lease renewals depend on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from lucos.actors.ports import REGISTRY, Record, RegistryGet, RegistryReply
from lucos.backups.control.health import troubles_of
from lucos.control.agent import AgentContext
from lucos.control.power_states import POWER
from lucos.control.queries.questions import Questions
from lucos.control.roster import NAMES, forgotten
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import left_behind, once_each
from lucos.environments.records.ves import VES, decode
from lucos.environments.surveyor import Found
from lucos.model import VirtualEnvironment
from lucos.model.ready import ready
from lucos.monitoring.overview.census import Census, census_of
from lucos.monitoring.overview.history import OF_HOST, History, Load, load_of
from lucos.monitoring.overview.moves import Moves
from lucos.monitoring.overview.summary import Summary
from lucos.overlay.members import Status
from lucos.registry.client import TIMEOUT_S
from lucos.resources.messages import Snapshot
from lucos.resources.ownership import HOSTS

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
ready(Snapshot)
ready(VirtualEnvironment)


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
    error: str = "the registry has not answered yet"
    backups: dict[str, str] = field(default_factory=dict)


class Watcher:
    """Runs the surveys. `history` has the total cluster load that they measured."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self.questions = Questions(agent)
        self.moves = Moves(self.questions)
        self.history = History()
        self._picture, self._records = Picture(), _Records()
        # Not the loop's thread pool, whose threads may all be blocked on the disks of a dead host.
        self._threads = ThreadPoolExecutor(3, "overview")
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
        self._polled_s = now_s = self.questions.now_s()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._watch())
        if fresh:
            self._hurry.set()

        def good() -> bool:
            return (began_s := self._picture.began_s) is not None and (began_s >= now_s or not fresh)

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
                backups = tasks.create_task(self._follow_backups(reading))
                while self.questions.now_s() < self._polled_s + IDLE_S:
                    if reading.done():
                        reading = tasks.create_task(self._read_records())
                    cpu_s = await self._survey(reading)
                    await asyncio.sleep(max(PERIOD_S / 10, HURRIED_REST * cpu_s))
                    with suppress(TimeoutError):
                        async with asyncio.timeout(max(PERIOD_S, REST * cpu_s)):
                            await self._hurry.wait()
                reading.cancel()
                backups.cancel()
        except Exception:
            log.exception("the survey for the web UI failed")
        self._picture, self._records, self.moves = Picture(), _Records(), Moves(self.questions)

    async def _survey(self, reading: asyncio.Task[None]) -> float:
        """Run one survey and publish the result. Returns the CPU time used."""
        self._hurry.clear()
        began_s, first = self.questions.now_s(), self._picture.began_s is None
        found = await self.questions.survey(self._in_thread)
        until_s = began_s + (FIRST_RECORDS_S if first else RECORDS_S)
        await asyncio.wait([reading], timeout=max(0.0, until_s - self.questions.now_s()))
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
        census = census_of(survey, self._picture.census, records.backups, gaps=bool(found.gaps), power=power)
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
        replies, records = await self.questions.replies(asked, TIMEOUT_S), self._records
        ves, records.error = await self._in_thread(lambda: decode(replies[VES.prefix]))
        if ves or not records.error:
            records.ves, records.hosts = ves, replies[HOSTS.prefix]
        if (names := replies[NAMES.prefix]) and not names.error:
            records.names = names.records
        if (power := replies[POWER.prefix]) and not power.error:
            records.power = power.records

    async def _follow_backups(self, reading: asyncio.Task[None]) -> None:
        await asyncio.wait([reading])
        while True:
            if not self._records.error:
                self._records.backups = await troubles_of(self._agent, self._records.ves)
            await asyncio.sleep(BACKUPS_S)
