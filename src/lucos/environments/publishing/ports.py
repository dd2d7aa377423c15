"""The published ports of all VEs, in one record. A port has one owner; a VE gets all its ports or none."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from functools import partial
from ipaddress import IPv4Address, ip_network
from itertools import count
from typing import TypeVar

import msgspec

from lucos.actors import Calls, address
from lucos.actors.links import FindListeners, FindPlace, Listeners, Place
from lucos.common.errors import LucError, Refused
from lucos.environments.addresses.ve_networks import check_apart, check_subnet6, number_of
from lucos.environments.context import TrackerContext
from lucos.environments.messages import LookAgain
from lucos.environments.publishing.floating_ips import ADDRESSES, PLACE_S
from lucos.environments.records.ves import VES
from lucos.model import Publish, Row, VirtualEnvironment
from lucos.model.names import host_name
from lucos.model.ve.allow_rules import callers
from lucos.model.ve.network import TCP, UDP, Protocol, port_name
from lucos.networks.messages import PORTS, Entrance
from lucos.registry.table import OnSplit, Table

# Per cluster, because every host reads the whole record after each change.
PORTS_MAX = 2000
# Each address costs a lease that its host must renew.
ADDRESSES_MAX = 64
# Programs on a host scan all names for each lookup.
NAMES_MAX = 5000
PROGRAMS_S = 3.0


class Published(msgspec.Struct, frozen=True):
    """All published ports. `ports` is keyed by port; `at` by `ADDRESS:PORT`, for ports on a single address.

    `vms` has the names and addresses of the publishing VEs' VMs, by VE.
    `udp` is keyed by `ADDRESS:PORT` or `:PORT`. It is separate, as 0.2.0 hosts would treat it as TCP.
    """

    ports: dict[int, Entrance] = {}
    at: dict[str, Entrance] = {}
    vms: dict[str, tuple[Row, ...]] = {}
    udp: dict[str, Entrance] = {}

    def of(self, ve: str) -> Published:
        """What that VE publishes."""
        vms = {ve: self.vms[ve]} if ve in self.vms else {}
        return Published(_of(self.ports, ve), _of(self.at, ve), vms, _of(self.udp, ve))

    @property
    def entrances(self) -> tuple[Entrance, ...]:
        return (*self.ports.values(), *self.at.values(), *self.udp.values())

    def everywhere(self, protocol: Protocol) -> dict[int, Entrance]:
        """The ports that are published at all addresses of the hosts."""
        if protocol == TCP:
            return self.ports
        return {int(place[1:]): entrance for place, entrance in self.udp.items() if place.startswith(":")}

    @property
    def names(self) -> dict[str, str]:
        """The address of each VM, by a DNS-style name such as `web1.shop.luc`."""
        found: dict[str, str] = {}
        for ve, rows in sorted(self.vms.items()):
            if len(found) + sum(row.count for row in rows) > NAMES_MAX:
                continue
            for row in rows:
                for n in range(row.count):
                    name = host_name(f"{row.name}{'' if row.first is None else row.first + n}")
                    found.setdefault(f"{name}.{host_name(ve)}.luc", str(IPv4Address(row.address) + n))
        return found

    @property
    def addresses(self) -> dict[str, str]:
        """The floating IPs of published ports, each with a VE that publishes there."""
        places = (*self.udp.items(), *self.at.items())
        return {place.rpartition(":")[0]: e.ve for place, e in places if not place.startswith(":")}


PUBLISHED = Table("published", Published, on_split=OnSplit.DIVIDE)


K = TypeVar("K")


def _of(entrances: Mapping[K, Entrance], ve: str) -> dict[K, Entrance]:
    return {place: entrance for place, entrance in entrances.items() if entrance.ve == ve}


class Numbers(msgspec.Struct, frozen=True):
    """Each host's address indexes, which are valid in all VE networks. No two hosts share an index."""

    hosts: dict[str, tuple[int, ...]] = {}

    def without(self, hosts: Container[str]) -> Numbers:
        return Numbers({host: own for host, own in self.hosts.items() if host not in hosts})


NUMBERS = Table("network/hosts", Numbers, on_split=OnSplit.DIVIDE)


def with_numbers(numbers: Numbers, hosts: Iterable[str]) -> Numbers:
    """Allocate one more number to each of these hosts."""
    taken = {number for others in numbers.hosts.values() for number in others}
    free = (number for number in count() if number not in taken)
    more = {host: (*numbers.hosts.get(host, ()), next(free)) for host in hosts}
    return Numbers({**numbers.hosts, **more})


class _Taken(Refused):
    def __init__(self, port: str, ve: str) -> None:
        super().__init__(f"port {port} is published by the VE {ve}", hint="choose another port")
        self.ve = ve


async def publish(
    ctx: TrackerContext, ve: VirtualEnvironment, *, may_be_taken: bool = False, dry_run: bool = False
) -> None:
    """Publish exactly the ports that `ve` lists, on all hosts.

    Raises `Refused` if another VE or a host's program has a port, or another machine has an address.
    A host takes an address that `may_be_taken` once that is free.
    """
    if any(entry.ipv6 for entry in ve.published):
        check_subnet6(ctx, ve)
    wanted = Published(
        {entry.port: _entrance(ve, entry) for entry in ve.publish if not entry.address},
        {f"{entry.address}:{entry.port}": _entrance(ve, entry) for entry in ve.publish if entry.address},
        {ve.name: rows} if ve.published and (rows := _rows(ve)) else {},
        {f"{entry.address}:{entry.port}": _entrance(ve, entry) for entry in ve.publish_udp},
    )
    calls = ctx.calls
    had = await _published(calls)
    if wanted == had.of(ve.name):
        return
    nodes = [member.node for member in ctx.members]
    for protocol in (TCP, UDP):
        if new := wanted.everywhere(protocol).keys() - had.everywhere(protocol).keys():
            await _check_programs(calls, tuple(sorted(new)), protocol, nodes)
    new_addresses = wanted.addresses.keys() - had.addresses.keys()
    for place in sorted(new_addresses):
        await _check_address(calls, place, nodes, may_be_taken=may_be_taken)
    if dry_run:
        _with_ports(had, ve.name, wanted)
        return
    for place in sorted(new_addresses):
        await ADDRESSES.put(calls, place, b"")
    try:
        await _claim_from_lost(calls, ve.name, wanted)
    except LucError:
        await _free(calls, new_addresses)
        raise
    # Number all hosts in one write. If each took its own number, their writes would conflict.
    await NUMBERS.update(calls, "", partial(_all_numbered, nodes))
    notify_hosts(ctx)


async def _claim_from_lost(calls: Calls, ve: str, wanted: Published) -> None:
    """As `_claim`, but frees the ports of a removed VE: the host that removed it may have died half way."""
    try:
        await _claim(calls, ve, wanted)
    except _Taken as taken:
        if await VES.record(calls, taken.ve):
            raise
        await _claim(calls, taken.ve, Published())
        await _claim(calls, ve, wanted)


def _all_numbered(nodes: list[str], before: Numbers | None) -> Numbers:
    known = before or Numbers()
    return with_numbers(known, [node for node in nodes if node not in known.hosts])


async def unpublish(ctx: TrackerContext, ve: str) -> None:
    await _claim(ctx.calls, ve, Published())
    notify_hosts(ctx)


def notify_hosts(ctx: TrackerContext) -> None:
    """Notify the hosts in the view. Other hosts see the change at their next periodic read."""
    for member in ctx.members:
        ctx.world.send(address(member.node, PORTS), LookAgain())


async def _published(calls: Calls) -> Published:
    return await PUBLISHED.get(calls) or Published()


def _with_ports(known: Published, ve: str, wanted: Published) -> Published:
    ranges = {ip_network(subnet) for _, subnet in _ranges(wanted.entrances)}
    ports = {port: e for port, e in known.ports.items() if e.ve != ve}
    at = {place: e for place, e in known.at.items() if e.ve != ve}
    udp = {place: e for place, e in known.udp.items() if e.ve != ve}
    others = Published(ports, at, udp=udp).entrances
    for other, subnet in _ranges(others):
        check_apart(ranges, {other: ip_network(subnet)})
    for port in sorted(wanted.ports.keys() & ports.keys()):
        raise _Taken(str(port), ports[port].ve)
    for mine, theirs in ((wanted.at, at), (wanted.udp, udp)):
        for place in sorted(mine.keys() & theirs.keys()):
            where, _, number = place.rpartition(":")
            raise _Taken(port_name(int(number), mine[place].protocol, where), theirs[place].ve)
    vms = {name: rows for name, rows in known.vms.items() if name != ve}
    after = Published(ports | wanted.ports, at | wanted.at, vms | wanted.vms, udp | wanted.udp)
    if wanted != Published():
        _check_space(after, len(others))
    return after


async def _claim(calls: Calls, ve: str, wanted: Published) -> None:
    had: set[str] = set()

    def claimed(before: Published | None) -> Published | None:
        known = before or Published()
        had.update(known.addresses)
        return _with_ports(known, ve, wanted)

    after = await PUBLISHED.update(calls, "", claimed)
    await _free(calls, had - (after or Published()).addresses.keys())


def _ranges(entrances: Iterable[Entrance]) -> list[tuple[str, str]]:
    """The subnets that hosts route for these ports, as (VE, subnet) pairs."""
    return sorted({(e.ve, subnet) for e in entrances for subnet in (e.subnet, e.subnet6) if subnet})


async def _free(calls: Calls, addresses: set[str]) -> None:
    """Delete the records of those addresses that no VE publishes at. Their holders lose the lease."""
    used = (await _published(calls)).addresses if addresses else {}
    for place in sorted(addresses - used.keys()):
        await ADDRESSES.update(calls, place, lambda _record: None)


def _check_space(after: Published, others: int) -> None:
    if len(after.entrances) > PORTS_MAX:
        raise Refused(f"VEs of this cluster publish {others} ports; the limit is {PORTS_MAX}")
    if len(after.addresses) > ADDRESSES_MAX:
        raise Refused(f"VEs of this cluster can publish ports at {ADDRESSES_MAX} addresses at most")


async def _check_programs(
    calls: Calls, ports: tuple[int, ...], protocol: Protocol, nodes: Iterable[str]
) -> None:
    """Raise `Refused` if a program on a host listens at one of the ports. Silent hosts are skipped."""
    find = partial(FindListeners, ports=ports, protocol=protocol)
    questions = {node: (address(node, PORTS), find) for node in nodes}
    answers: dict[str, Listeners | None] = await calls.replies(questions, PROGRAMS_S)
    for node, answer in answers.items():
        for port, program in sorted(answer.programs.items()) if answer else ():
            why = f"port {port_name(port, protocol)} is taken by {program} on {node}"
            raise Refused(why, hint="choose another port")


async def _check_address(calls: Calls, place: str, nodes: Iterable[str], *, may_be_taken: bool) -> None:
    """Raise `Refused` if no host is on the address's subnet, or if another machine has it."""
    questions = {node: (address(node, PORTS), partial(FindPlace, address=place, ask=True)) for node in nodes}
    answers: dict[str, Place | None] = await calls.replies(questions, PLACE_S)
    found = {node: answer for node, answer in answers.items() if answer}
    if any(answer.ours for answer in found.values()):
        return  # a host still holds it from an earlier publication
    for node, answer in found.items():
        if answer.taken and not may_be_taken:
            raise Refused(f"{place} is taken ({node}: {answer.taken})", hint="choose another address")
    if found and not any(answer.device for answer in found.values()):
        hint = "choose an address in a subnet of the hosts; ip address shows these"
        raise Refused(f"no host is on the subnet of {place}", hint=hint)


def _rows(ve: VirtualEnvironment) -> tuple[Row, ...]:
    """The name table that the VE's own guests get."""
    return next((vm.interface.hosts for vm in ve.vms if vm.interface), ())


def _entrance(ve: VirtualEnvironment, entry: Publish) -> Entrance:
    network = ve.network
    assert network is not None
    # `fixed` also has the VMs that other cells own.
    base = int(ip_network(network.subnet).network_address)
    known = {vm: int(IPv4Address(fixed)) - base for vm, fixed in network.fixed.items()}
    known |= {vm.id: number_of(vm.interface) for vm in ve.vms if vm.interface}
    numbers = tuple(known[vm] for vm in entry.vms if vm in known)
    return Entrance(
        ve.name,
        network.number,
        network.subnet,
        network.mtu,
        numbers,
        entry.at,
        "" if entry.check == entry.protocol else entry.check.removeprefix("http:"),
        callers(network.allowed(entry.vms[0]), entry.protocol, entry.at),
        entry.protocol,
        network.subnet6 if entry.ipv6 else "",
        entry.nearest,
    )
