"""Migrations among a VE's sites without a command: overload relief, and the measurements for `near`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise

import msgspec

from lucos.actors import address
from lucos.common.backoff import Backoff
from lucos.common.clock import now_s, rng
from lucos.common.errors import LucError, Unreachable
from lucos.common.streams import ByteStream
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.federation.link import unreachable
from lucos.control.federation.service import CALL_S, Sites
from lucos.control.queries.nearness import follower_of
from lucos.environments.messages import MigrateToSite
from lucos.environments.near.messages import FindRemoteUsers, FindUsers, RemoteUsersFound, SiteUsers
from lucos.environments.records.spans import SPANS, shared_with
from lucos.model import Instance, Outcome, Resources, VmState
from lucos.model.migration_cost import move_cost
from lucos.model.vm.near import range_in
from lucos.networks.traffic import NEAR
from lucos.registry.client import TIMEOUT_S
from lucos.resources.load.demand import IDLE_CPU_PCT
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import holding
from lucos.sites.handover.admission import own_snapshot

USERS, ECHO = "handover.users", "handover.echo"
ECHOES = 3
PATIENCE_S = 30.0
"""A peak of load that ends within this time sends no VM over the WAN."""
OFFERS_MAX = 8
BACKOFF = Backoff(30.0, 600.0)


def leavers(host: Snapshot) -> list[Instance]:
    """The VMs whose departure reduces the host's overload. Those that end it come first, cheapest first."""
    excess = holding(host.instances) - host.node.capacity
    if not host.violation or host.busy or excess.fits(Resources()):
        return []
    movable = (
        vm for vm in host.instances if vm.state is VmState.RUNNING and not (vm.anchored or vm.spec.near_to)
    )
    useful = (vm for vm in movable if excess.memory_mib > 0 or vm.demand.cpu_pct > IDLE_CPU_PCT)
    return sorted(useful, key=lambda vm: (not excess.fits(vm.demand), move_cost(vm).duration_s))


class Overflow:
    """Sends one VM of an overloaded host to another site of its VE."""

    def __init__(
        self, agent: AgentComponents, migrate: Callable[[MigrateToSite], Awaitable[Outcome]]
    ) -> None:
        self._agent, self._migrate = agent, migrate
        self._wait_s = 0.0

    async def relieve(self) -> None:
        await asyncio.sleep(PATIENCE_S)
        self._wait_s = 0.0 if await self._send_one() else BACKOFF.after(self._wait_s)
        await asyncio.sleep(self._wait_s)

    async def _send_one(self) -> bool:
        agent, offers = self._agent, 0
        silent, cause = {agent.sites.name}, f"the site {agent.sites.name} is full"
        for vm in leavers(await own_snapshot(agent)):
            span = await SPANS.get(agent, vm.spec.ve)
            sites = [site for site in span.members if site not in silent] if span else []
            for site in rng().sample(sites, min(len(sites), OFFERS_MAX - offers)):
                offers += 1
                try:
                    return (await self._migrate(MigrateToSite(0, vm.spec.id, site, cause))).ok
                except LucError as error:
                    silent |= {site} if isinstance(error, Unreachable) else set()
        return False


class UsersQuery(msgspec.Struct, frozen=True):
    """Answered by `SiteUsers`."""

    ve: str
    span_id: str


async def remote_users(agent: AgentComponents, request: FindRemoteUsers, _sender: str) -> RemoteUsersFound:
    found: dict[str, SiteUsers] = {}
    rtt_s: dict[str, float] = {}

    async def measure(site: str) -> None:
        with suppress(LucError, TimeoutError):
            async with asyncio.timeout(CALL_S):
                rtt_s[site] = await round_trip_s(agent.sites, site)

    async def ask(site: str, query: UsersQuery) -> None:
        with suppress(LucError):
            found[site] = await agent.sites.call(site, USERS, query, SiteUsers)

    with suppress(LucError):
        if span := await SPANS.get(agent, request.ve):
            query = UsersQuery(request.ve, span.id)
            others = [site for site in span.members if site != agent.sites.name]
            await asyncio.gather(*(ask(site, query) for site in others), *map(measure, others))
    return RemoteUsersFound(request.call_id, found, rtt_s)


async def round_trip_s(sites: Sites, site: str) -> float:
    stream, times_s = await sites.open(site, ECHO), [now_s()]
    try:
        for _ in range(ECHOES):
            await stream.write(b".")
            if not await stream.read():
                raise unreachable(site, "it hung up")
            times_s.append(now_s())
    finally:
        await stream.close()
    return min(later - earlier for earlier, later in pairwise(times_s))


async def echo(_peer: str, stream: ByteStream) -> None:
    async with asyncio.timeout(CALL_S):
        for _ in range(ECHOES):
            await stream.read()
            await stream.write(b".")


async def own_users(agent: AgentComponents, peer: str, query: UsersQuery) -> SiteUsers:
    span = await shared_with(agent, query.ve, query.span_id, peer)
    addresses = tuple(sorted({vm.near_to for vm in span.ve.vms if range_in(vm.near_to)}))
    follower = address(await follower_of(agent, query.ve), NEAR)
    found = await call(agent, follower, partial(FindUsers, ve=query.ve, addresses=addresses), TIMEOUT_S)
    return found.users
