"""The measurements between sites on which `near` and `overflow` decide."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from itertools import pairwise

import msgspec

from lucos.actors import address
from lucos.common.clock import now_s
from lucos.common.errors import LucError
from lucos.common.streams import ByteStream, closed_after
from lucos.common.tasks import successes
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.federation.link import site_timeout, unreachable
from lucos.control.federation.service import CALL_S, Sites
from lucos.control.queries.nearness import follower_of
from lucos.environments.near.messages import FindRemoteUsers, FindUsers, RemoteUsersFound, SiteUsers
from lucos.environments.records.spans import SPANS, shared_with
from lucos.model.migration_cost import MOVE_MIBPS
from lucos.model.vm.near import range_in
from lucos.networks.traffic import NEAR
from lucos.registry.client import TIMEOUT_S

USERS, ECHO, PROBE = "handover.users", "handover.echo", "handover.probe"
ECHOES = 3
PROBE_S = 1.0
PROBE_BYTES = tuple(1 << power for power in range(16, 26))
"""A probe sends these amounts in turn, until one takes `PROBE_S`."""


class UsersQuery(msgspec.Struct, frozen=True):
    """Answered by `SiteUsers`."""

    ve: str
    span_id: str


async def remote_users(agent: AgentComponents, request: FindRemoteUsers, _sender: str) -> RemoteUsersFound:
    with suppress(LucError):
        if span := await SPANS.get(agent, request.ve):
            query = UsersQuery(request.ve, span.id)
            others = [site for site in span.members if site != agent.sites.name]
            asking = successes(others, lambda site: agent.sites.call(site, USERS, query, SiteUsers))
            found, rtt_s = await asyncio.gather(asking, round_trips_s(agent.sites, others))
            return RemoteUsersFound(request.call_id, found, rtt_s)
    return RemoteUsersFound(request.call_id, {}, {})


async def round_trips_s(sites: Sites, names: Iterable[str]) -> dict[str, float]:
    """For each other site that answers."""
    return await successes((site for site in names if site != sites.name), partial(round_trip_s, sites))


async def round_trip_s(sites: Sites, site: str) -> float:
    async with site_timeout(site, CALL_S), closed_after(await sites.open(site, ECHO)) as stream:
        times_s = [now_s()]
        for _ in range(ECHOES):
            await stream.write(b".")
            if not await stream.read():
                raise unreachable(site, "it hung up")
            times_s.append(now_s())
    return min(later - earlier for earlier, later in pairwise(times_s))


async def echo(_peer: str, stream: ByteStream) -> None:
    async with asyncio.timeout(CALL_S):
        for _ in range(ECHOES):
            await stream.read()
            await stream.write(b".")


async def bandwidth_mibps(sites: Sites, site: str) -> float:
    """The rate from this host to a site. It includes a round trip, so it errs on the low side."""
    async with closed_after(await sites.open(site, PROBE)) as stream:
        for size_bytes in PROBE_BYTES:
            began_s = now_s()
            async with site_timeout(site, CALL_S, "the link is too slow for a migration"):
                await stream.write(bytes(size_bytes))
                if not await stream.read():
                    raise unreachable(site, "it hung up")
            took_s = now_s() - began_s
            if took_s * MOVE_MIBPS <= size_bytes / 2**20:
                return MOVE_MIBPS
            if took_s >= PROBE_S:
                break
    return size_bytes / 2**20 / took_s


async def take_probe(_peer: str, stream: ByteStream) -> None:
    for size_bytes in PROBE_BYTES:
        received_bytes = 0
        async with asyncio.timeout(CALL_S):
            while received_bytes < size_bytes:
                if not (data := await stream.read()):
                    return
                received_bytes += len(data)
            await stream.write(b".")


async def own_users(agent: AgentComponents, peer: str, query: UsersQuery) -> SiteUsers:
    span = await shared_with(agent, query.ve, query.span_id, peer)
    addresses = tuple(sorted({vm.near_to for vm in span.ve.vms if range_in(vm.near_to)}))
    follower = address(await follower_of(agent, query.ve), NEAR)
    found = await call(agent, follower, partial(FindUsers, ve=query.ve, addresses=addresses), TIMEOUT_S)
    return found.users
