"""Chooses subnets for networks that name none.

A host has a route to each subnet with an uplink or published ports. That route hides any real network with
the same addresses from the host and from all its guests.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network

from lucos.common.errors import Refused
from lucos.environments.context import TrackerContext
from lucos.model import VirtualEnvironment
from lucos.networks.allotments import SUBNET_PREFIX_MIN, cell_of
from lucos.networks.settings import (
    HOST_NETWORKS,
    NETWORK_SETTINGS,
    OTHER_SITES,
    HostNetworks,
    NetworkSettings,
    OtherSites,
)
from lucos.resources.schedulers.queue import records as queue

# A company's networks tend to be neighbours, so subnets avoid this much around each host if they can.
LAN_PREFIX = 16


def is_routed(ve: VirtualEnvironment) -> bool:
    """Whether hosts forward traffic for the VE: it has an uplink or published ports."""
    return ve.network is not None and (ve.network.uplink or bool(ve.published))


class SubnetPool:
    """Allocates subnets in blocks of 256 addresses, the smallest automatic subnet."""

    def __init__(
        self,
        settings: NetworkSettings,
        hosts: Sequence[HostNetworks],
        ves: Sequence[VirtualEnvironment],
        sites: OtherSites | None = None,
    ) -> None:
        self._settings = settings
        addresses = {address for host in hosts for address in host.addresses}
        routes = {route for host in hosts for route in host.routes}
        if settings.pool:  # the administrator knows better than a summary route, such as 10.0.0.0/8
            pool = _blocks([settings.pool])
            routes = {route for route in routes if not _blocks([route]) > pool}
        self._real = _blocks(addresses | routes)
        self._nearby = self._real | _blocks(f"{address}/{LAN_PREFIX}" for address in addresses)
        # Only preferences, so that no other site can use up this site's pool.
        self._foreign: list[set[int]] = []
        if sites:
            far = _blocks(pool for pools in sites.pools.values() for pool in pools)
            far |= _blocks(f"{address}/{LAN_PREFIX}" for address in sites.hosts)
            known = _blocks(sites.hosts)
            self._foreign = [far | self._nearby, known | self._nearby, known | self._real]
        self._used = _blocks(ve.network.subnet for ve in ves if ve.network)
        self._routed = _blocks(ve.network.subnet for ve in ves if ve.network and is_routed(ve))

    def take(self, ve: VirtualEnvironment, number: int, prefix: int) -> str:
        """The subnet for the network with this number. Raises `Refused`."""
        pools = self._settings.pools_of(cell := cell_of(number))
        if cell and not self._settings.pool:
            prefix = max(prefix, SUBNET_PREFIX_MIN)
        tries = [(self._nearby, self._used), (self._real, self._used), (self._real, self._routed)]
        tries = [*((avoided, self._used) for avoided in self._foreign), *tries]
        for real, used in tries if is_routed(ve) else [*tries, (set(), set())]:
            for pool in pools:
                if subnet := _free(_span(pool), number, prefix, real, used):
                    self._used |= _blocks([subnet])
                    self._routed |= _blocks([subnet] if is_routed(ve) else [])
                    return subnet
        raise Refused(
            f"{ve.name} needs a /{prefix}, and VEs or hosts use all of {', '.join(pools)}",
            hint="luc network pool sets another range",
        )


async def read_pool(ctx: TrackerContext, ves: Iterable[VirtualEnvironment]) -> SubnetPool:
    settings = await NETWORK_SETTINGS.get(ctx.calls)
    hosts = await HOST_NETWORKS.values(ctx.calls)
    jobs = [each.vjob for each in (await queue.read(ctx.calls)).vjobs.values()]
    return SubnetPool(
        settings or NetworkSettings(),
        [*hosts, HostNetworks(tuple(member.address for member in ctx.members))],
        [*ves, *(VirtualEnvironment(job.name, job.vms, network=job.network) for job in jobs)],
        await OTHER_SITES.get(ctx.calls),
    )


def _free(pool: range, number: int, prefix: int, real: set[int], used: set[int]) -> str:
    """Find a free subnet, or "". The search starts at `number`, so concurrent searches start apart."""
    size = 2 ** (24 - prefix)
    hidden = {block - block % size for block in real}
    firsts = [first for first in pool[::size] if first not in hidden]
    for turn in range(len(firsts)):
        first = firsts[(number + turn) % len(firsts)]
        if used.isdisjoint(range(first, first + size)):
            return str(IPv4Network((first << 8, prefix)))
    return ""


def _blocks(networks: Iterable[str]) -> set[int]:
    return {block for span in set(map(_span, networks)) for block in span}


def _span(text: str) -> range:
    """The blocks that a network touches; none for an IPv6 address."""
    with suppress(ValueError):
        network = IPv4Network(text, strict=False)
        return range(int(network.network_address) >> 8, (int(network.broadcast_address) >> 8) + 1)
    return range(0)
