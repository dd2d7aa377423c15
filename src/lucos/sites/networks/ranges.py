"""Keeps the cells' subnet pools apart, so that any VE can later span cells or be restored in another."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Network

from lucos.api.answers import Finding, Status
from lucos.common.errors import InputError, Refused, Unreachable
from lucos.common.plain import listed
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import ip_endpoints
from lucos.control.federation.service import Sites
from lucos.networks.allotments import LATER_POOLS
from lucos.networks.settings import DEFAULT_POOLS, NETWORK_SETTINGS, OTHER_SITES, NetworkSettings, OtherSites


def ranges_of(sites: Sites) -> OtherSites:
    hosts: dict[str, str] = {}
    pools = {}
    for cell in (sites.cells[name] for name in sites.others):
        is_private = cell.forwarded and sites.cells[sites.name].hidden
        dialled = cell.forwarded if is_private else cell.forwarded + cell.addresses
        hosts |= {ip: cell.name for ip, _ in ip_endpoints(dialled) if ":" not in ip}
        with suppress(InputError):
            pools[cell.name] = NetworkSettings().with_pool(cell.pool or "default").pools_of(cell.number)
    return OtherSites(sites.cells[sites.name].number, hosts, pools)


def _overlapping(own: Iterable[str], others: dict[str, tuple[str, ...]]) -> Iterator[tuple[str, str]]:
    for network in map(IPv4Network, own):
        for name, pools in others.items():
            yield from ((name, pool) for pool in pools if network.overlaps(IPv4Network(pool)))


def check_pool(sites: Sites, text: str) -> None:
    """Raise `Refused` if another cell has, or may get, a part of this pool."""
    if not (sites.federated and (pool := NetworkSettings().with_pool(text).pool)):
        return
    others = ranges_of(sites)
    reserved = {"new sites": (str(LATER_POOLS),), "the first site": DEFAULT_POOLS if others.own_cell else ()}
    for name, taken in _overlapping([pool], others.pools | reserved):
        hint = "choose a part of 10.0.0.0/10, 100.64.0.0/10 or 172.16.0.0/12 that no other site has"
        raise Refused(f"the pool {pool} overlaps {taken}, the pool of {name}", hint=hint)


async def examine_pools(agent: AgentContext) -> list[Finding]:
    """Pools overlap if they were set during a cut, or before a site joined."""
    with suppress(Unreachable):
        if others := await OTHER_SITES.get(agent):
            own = (await NETWORK_SETTINGS.get(agent) or NetworkSettings()).pools_of(others.own_cell)
            if names := sorted(dict(_overlapping(own, others.pools))):
                text = f"the subnet pool overlaps the pool of {listed(names, 5)}: VEs may be unable to move"
                return [Finding(agent.node, "sites", Status.WARNING, text, "luc network pool RANGE")]
    return []
