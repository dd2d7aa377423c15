"""Offers the copy services on the site link, and keeps the standby copies of this cell's VEs current."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from types import NoneType

from msgspec.structs import replace

from lucos.cluster.etcd.member import authority_key
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import one_line
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.disks.mirrors.transfer import Throttle
from lucos.environments.records.ves import VES
from lucos.model.vm.durability import standby_of
from lucos.sites.copies import holder, images, messages, origin, recovery, transfer
from lucos.sites.copies.obstacles import Obstacles
from lucos.sites.copies.records import PROTECTED, SENDER, Protected
from lucos.sites.copies.renames import protected_ves

PERIOD_S = 10.0
LEASE_S = 25.0
RETRY_S = 30.0
EXPIRY_S = 3600.0
UPDATES_MAX = 4
"""Concurrent updates. First copies have the same limit of their own, as they may take days."""
ERROR_CHARS_MAX = 500


class SiteCopies(Controller):
    """Every host answers other cells. Of the hosts with the CA key, the lease holder sends."""

    name = "site-copies"
    period_s = PERIOD_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, sites = agent, agent.sites
        self._context = origin.own_context(agent)
        self._throttle = Throttle(agent.config.images.standby_mbps * 1e6 / 8)
        self._obstacles = Obstacles(agent)
        self._expiry_due_s = 0.0
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failed_s: dict[str, float] = {}
        self._turns = {first: asyncio.Semaphore(UPDATES_MAX) for first in (False, True)}
        transfer.serve(sites, images.SERVICE, images.Fetch, partial(images.send_offered, agent))
        transfer.serve(sites, messages.UPDATE, messages.Update, partial(holder.receive, agent))
        sites.answer(messages.RELEASE, messages.Release, partial(holder.release, agent))
        sites.answer(messages.RECOVERED, NoneType, partial(holder.recoveries, agent))
        sites.answer(messages.HELD, NoneType, partial(holder.held_ids, agent))
        sites.open_to_removed.add(messages.RECOVERED)

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated and authority_key(self._agent.config).exists()

    async def step(self) -> None:
        agent, by_site = self._agent, defaultdict[str, list[Protected]](list)
        for record in await protected_ves(agent):
            by_site[record.site].append(record)
        self._tasks = {key: task for key, task in self._tasks.items() if not task.done()}
        self._failed_s = {key: at_s for key, at_s in self._failed_s.items() if now_s() < at_s + RETRY_S}
        if now_s() >= self._expiry_due_s:
            self._expiry_due_s = now_s() + EXPIRY_S
            self.spawn(self._expire())
        if by_site and not (await SENDER.lease(agent.node, LEASE_S).acquire(agent, create="")).ok:
            for task in self._tasks.values():
                task.cancel()
            return
        for site, records in by_site.items():
            self._start(site, partial(self._visit, site, records))

    async def settle(self) -> None:
        """Wait for the work under way."""
        while pending := [task for task in self._tasks.values() if not task.done()]:
            await asyncio.gather(*pending)

    def _start(self, key: str, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            with suppress(Unreachable):
                await work()

        if key not in self._tasks:
            self._tasks[key] = self.spawn(run())

    async def _expire(self) -> None:
        with suppress(Unreachable):
            await recovery.expire(self._agent)
            await origin.forget_ended(self._agent)

    async def _visit(self, site: str, records: list[Protected]) -> None:
        agent, context, failure, recovered = self._agent, self._context, None, {}
        try:
            recovered = await origin.recoveries_in(agent, site)
            records = await self._obstacles.refreshed(site, records)
        except LucError as error:
            failure = error
        for record in records:
            ve = await VES.get(agent, record.ve)
            wanted = standby_of(ve.reliability.standby if ve else "")
            if ve and record.id in recovered and not record.has_obeyed(recovered[record.id]):
                stop = partial(origin.supersede, context, record, recovered[record.id])
                self._start(f"{record.name}/stop", partial(self._attempt, record, stop))
            elif failure and site in agent.sites.cells:  # a release could hide a recovery
                await self._note(record, failure)
            elif wanted.site != site:
                successor = await PROTECTED.get(agent, f"{record.ve}/{wanted.site}") if wanted.site else None
                if wanted.site and not (successor and successor.copied_s):
                    continue  # this is the only copy
                self._start(
                    record.name, partial(self._attempt, record, partial(origin.release, context, record))
                )
            elif failure:
                await self._note(record, failure)
            elif not record.superseded and self._is_due(record, wanted.every_s):
                self._start(record.name, partial(self._attempt, record, partial(self._update, record)))

    def _is_due(self, record: Protected, every_s: float) -> bool:
        current = 0 <= unix_s() - record.copied_s < every_s - PERIOD_S / 2 and not record.error
        return not current and now_s() >= self._failed_s.get(record.name, -inf) + RETRY_S

    async def _update(self, record: Protected) -> None:
        async with self._turns[not record.copied_s]:
            ve, now = await VES.get(self._agent, record.ve), await PROTECTED.get(self._agent, record.name)
            if ve and ve.vms and now == record and standby_of(ve.reliability.standby).site == record.site:
                await origin.update(self._context, record, ve, self._throttle)

    async def _attempt(self, record: Protected, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except LucError as error:
            self._failed_s[record.name] = now_s()
            await self._note(replace(record, error=""), error)  # progress may have cleared it

    async def _note(self, record: Protected, error: LucError) -> None:
        if (text := one_line(error.in_full[:ERROR_CHARS_MAX])) != record.error:
            await origin.amend(self._agent, record, error=text)
