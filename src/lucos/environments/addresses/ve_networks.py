"""Assigns addresses in a VE's network. They are recorded, and stay the same wherever a VM runs.

A VM's number in its network determines its IPv4, IPv6 and MAC address. The gateway has number 1.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network
from itertools import product

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.common.errors import InputError, Refused
from lucos.environments.addresses.lans import with_lans
from lucos.environments.addresses.subnet_pool import LAN_PREFIX, SubnetPool, is_routed, read_pool
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, instances_of
from lucos.environments.records.ves import VES
from lucos.model import Interface, LanLink, Network, Row, VirtualEnvironment, VmSpec, lan_mac, mac_of
from lucos.model.names import host_name
from lucos.model.ve.allow_rules import within
from lucos.model.ve.changes import NeedsStop
from lucos.model.vm.layout import with_slots_of
from lucos.model.vm.nics import with_nic_numbers_of
from lucos.networks.allotments import cell_of, next_number, numbers_of
from lucos.networks.settings import HOST_NETWORKS, OTHER_SITES
from lucos.networks.underlay import MTU_IPV6_MIN, guest_mtu
from lucos.registry.table import Table

# A VM's number is the last two bytes of its MAC address.
NUMBER_BITS = 16
# Guests read the name table from a 4 KiB page. If a VE needs more rows, its VMs get no table.
ROWS_MAX = 64
LAST_NUMBER = Table("network/last", int, backed_up=True)
_UNIQUE_LOCAL = IPv6Network("fc00::/7")
IpNetwork = IPv4Network | IPv6Network


class NoAddress(InputError):
    """`vm` cannot have the address it asks for. If `vm` is "", the subnet has too few addresses."""

    def __init__(self, message: str, vm: str = "") -> None:
        super().__init__(message)
        self.vm = vm


def number_vms(
    subnet: IPv4Network, vms: Iterable[str], fixed: Mapping[str, str], held: Mapping[str, int]
) -> dict[str, int]:
    """Number each VM: from `held`, else from its `fixed` address, else with the next free number.

    Raises `NoAddress`.
    """
    size, base = subnet.num_addresses, int(subnet.network_address)
    taken = {0: "the network", size - 1: "its broadcasts", 1: "its gateway"}
    taken |= {number: vm for vm, number in held.items()}
    found = dict(held)
    for vm, address in fixed.items():
        number = int(IPv4Address(address)) - base
        if held.get(vm, number) != number:
            raise NoAddress(f"{vm} has {subnet[held[vm]]}, not {address}", vm)
        if not 0 <= number < size:
            raise NoAddress(f"{address} is not in {subnet}", vm)
        if taken.setdefault(number, vm) != vm:
            raise NoAddress(f"{vm} cannot have {address}: it is for {taken[number]}", vm)
        found[vm] = number
    others = [vm for vm in vms if vm not in found]
    free = (number for number in range(2, size) if number not in taken)
    found.update(zip(others, free, strict=False))
    if missing := len([vm for vm in others if vm not in found]):
        raise NoAddress(f"{subnet} has too few addresses: {missing} more VMs need one")
    return found


def number_of(interface: Interface) -> int:
    """The VM's number in its network."""
    return int(interface.mac.replace(":", "")[-4:], 16)


def with_addresses(ve: VirtualEnvironment, held: Mapping[str, Interface]) -> VirtualEnvironment:
    """Give each VM its interface, keeping the numbers in `held`. Raises `NoAddress`."""
    network = ve.network
    assert network is not None
    subnet = IPv4Network(network.subnet)
    known = {vm: number_of(interface) for vm, interface in held.items()}
    numbers = number_vms(subnet, (vm.id for vm in ve.vms), network.fixed, known)
    typed = {vm.id.partition(".")[2]: subnet[numbers[vm.id]] for vm in ve.vms}
    guests = {host_name(name): address for name, address in typed.items()}
    # Guests also resolve the names as spelled in the VE file, if these fit into the table.
    hosts = _rows(guests | typed) or _rows(guests)

    def interface(vm: str) -> Interface:
        allow = within(network.allowed(vm), ve.name)
        link = _interface(network, subnet, numbers[vm])
        return replace(link, hosts=hosts, allow=allow, own_mac=network.macs.get(vm, ""))

    vms = tuple(replace(vm, interface=interface(vm.id)) for vm in ve.vms)
    return replace(ve, vms=vms)


def with_vms_back(
    ve: VirtualEnvironment, earlier: VirtualEnvironment, vms: Sequence[VmSpec]
) -> VirtualEnvironment:
    """Add VMs of the VE's `earlier` record, with their firewall rules and without placement rules.

    The VMs keep the addresses that no other VM of the VE has taken.
    """
    held = {vm.id: vm.interface for vm in ve.vms if vm.interface}
    taken = {each for vm in ve.vms for link in vm.links for each in (link.mac, link.address)} - {""}
    taken |= {mac for nic in held.values() for mac in (nic.mac, nic.card_mac)}

    def free(link: LanLink) -> LanLink:
        """A guest may have a static address, so a NIC with a conflict is disconnected."""
        if taken.isdisjoint((link.mac, link.address)):
            return link
        return LanLink("", mac=lan_mac(int.from_bytes(sha256(f"{ve.life} {link.mac}".encode()).digest()[:5])))

    back = (
        replace(
            vm, constraints=(), interface=None, lan=vm.lan and free(vm.lan), cards=(*map(free, vm.cards),)
        )
        for vm in vms
    )
    ve = replace(ve, vms=(*ve.vms, *back))
    if (network := ve.network) is None:
        return _with_earlier_slots(ve, vms)
    had = earlier.network or Network()
    own = {vm.id: nic for vm in vms if (nic := vm.interface) and taken.isdisjoint((nic.mac, nic.card_mac))}
    own = own if had.number == network.number else {}
    rules = {vm.id: had.allowed(vm.id) if earlier.network else vm.lan_allow for vm in vms}
    network = replace(
        network,
        fixed=network.fixed | {vm: had.fixed[vm] for vm in own if vm in had.fixed},
        macs=network.macs | {vm: had.macs[vm] for vm in own if vm in had.macs},
        allow=network.allow
        | {vm: it for vm, it in rules.items() if it is not None and it != network.allowed(vm)},
    )
    return _with_earlier_slots(with_addresses(replace(ve, network=network), held | own), vms)


def _with_earlier_slots(ve: VirtualEnvironment, earlier: Sequence[VmSpec]) -> VirtualEnvironment:
    """The VE may have gained or lost its network since."""
    was = {vm.id: vm for vm in earlier}
    return replace(ve, vms=tuple(with_slots_of(was.get(vm.id, vm), vm) for vm in ve.vms))


def _rows(addresses: Mapping[str, IPv4Address]) -> tuple[Row, ...]:
    """Consecutive names with consecutive addresses share a row. Each VM gets all rows: keep them few."""
    rows: list[Row] = []
    for whole, address in addresses.items():
        name, digits = re.fullmatch(r"(.*?)([1-9]\d*)?", whole).groups()  # type: ignore[union-attr]
        first = int(digits) if digits else None
        last = rows[-1] if rows else Row("", None, 0, "0.0.0.0")
        follows = first is not None and last.first is not None and first == last.first + last.count
        if follows and name == last.name and address == IPv4Address(last.address) + last.count:
            rows[-1] = replace(last, count=last.count + 1)
        else:
            rows.append(Row(name, first, 1, str(address)))
    return tuple(rows) if len(rows) <= ROWS_MAX else ()


def _interface(network: Network, subnet: IPv4Network, number: int) -> Interface:
    ranges: list[IpNetwork] = [subnet]
    ranges += [IPv6Network(network.subnet6)] if network.subnet6 else []
    return Interface(
        network.number,
        mac_of(network.number, number),
        tuple(f"{some[number]}/{some.prefixlen}" for some in ranges),
        f"{subnet[1]}/{subnet.prefixlen}" if network.uplink else "",
        network.mtu,
    )


def has_derived_addresses(ve: VirtualEnvironment) -> bool:
    """Whether each VM's interface follows from the VE's network and the VM's number."""
    links = {vm.id: vm.interface for vm in ve.vms if vm.interface}
    if (network := ve.network) is None:
        return not links
    with suppress(ValueError, IndexError):
        subnet = IPv4Network(network.subnet)
        return all(
            replace(link, hosts=(), allow=None)
            == replace(_interface(network, subnet, number_of(link)), own_mac=network.macs.get(vm, ""))
            for vm, link in links.items()
        )
    return False


def keep_addresses(survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE with its recorded addresses and its recorded seed for host keys.

    Raises `Refused` when the range of its network would change.
    """
    known, wanted, ve = find_ve(survey, ve.name), ve.network, with_lans(survey, ve)
    if known is None:
        return ve
    had = known.network
    if had and not wanted and had.uplink and instances_of(survey, ve.name):
        # Hosts would still route the subnet, which another VE could take.
        why = f"{ve.name} runs, and its network cannot change from one with an uplink to none"
        raise NeedsStop(why, hint=f"luc stop {ve.name} first, or keep [network]")
    if ve.is_part:  # a part has the addresses of the whole VE
        if had and wanted and had.number != wanted.number:
            why = f"{ve.name} still has an earlier network in this site"
            raise Refused(why, hint="luc apply the file without [network] first")
        return ve
    ve = _with_seed_of(known, ve)
    if had and wanted and not wanted.subnet:
        wanted = replace(wanted, subnet=had.subnet)
    if had and wanted and not wanted.subnet6 and (_takes_ipv6(ve) or had.subnet6 == range6_of(had.number)):
        wanted = replace(wanted, subnet6=had.subnet6 or range6_of(had.number))
    if had and wanted and _range(had) != _range(wanted):
        hint = f"luc rm {ve.name} --keep-disks keeps its disks as images; luc run then starts a new VE"
        what = " without IPv6" if not had.subnet6 and _takes_ipv6(ve) else ""
        raise Refused(f"{ve.name} exists{what}, and its network cannot change", hint=hint)
    if had is None or wanted is None:
        return ve
    network = replace(wanted, number=had.number, mtu=had.mtu)
    held = {vm.id: vm.interface for vm in known.vms if vm.interface}
    return with_addresses(replace(ve, network=network), held)


def _with_seed_of(known: VirtualEnvironment, ve: VirtualEnvironment) -> VirtualEnvironment:
    seed = next((vm.cloud_init.host_seed for vm in known.vms if vm.cloud_init), None)
    if seed is None:
        return ve  # no recorded VM uses cloud-init

    recorded, taken = {vm.id: vm for vm in known.vms}, {vm.instance_id for vm in known.vms}

    def with_identity(vm: VmSpec) -> VmSpec:
        if (asked := vm.cloud_init) is None:
            return vm
        was = recorded.get(vm.id)
        had = (was.cloud_init if was else None) or replace(asked, host_seed=seed)
        while was is None and (had.identity or vm.id) in taken:  # by a renamed VM
            had = replace(had, identity=f"{had.identity or vm.id}.new")
        vm = replace(
            vm, cloud_init=replace(had, user_data=asked.user_data, ssh_keys=asked.ssh_keys, user=asked.user)
        )
        return with_nic_numbers_of(was, vm, has_network=bool(ve.network)) if was else vm

    return replace(ve, vms=tuple(map(with_identity, ve.vms)))


async def planned_addresses(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment
) -> VirtualEnvironment:
    """As `keep_addresses`. In a network that an existing VE gains, the VMs get placeholders for NICs."""
    ve, known = keep_addresses(survey, ve), find_ve(survey, ve.name)
    if known is None or known.network or ve.network is None or (ve.is_part and ve.network.number):
        return ve
    _check_network(ve.network)
    await check_range(ctx, survey, ve)
    return replace(ve, vms=tuple(replace(vm, interface=Interface(0, mac_of(0, 0), ())) for vm in ve.vms))


async def give_addresses(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, pool: SubnetPool | None = None
) -> VirtualEnvironment:
    """Keep the VE's recorded addresses, and assign addresses to its new VMs or its new network."""
    _check_network(ve.network)
    ve = with_lans(survey, ve, ctx.world.random)
    wanted, known = ve.network, find_ve(survey, ve.name)
    if wanted is None or (known and (known.network or ve.is_part)):
        return keep_addresses(survey, ve)
    if known:  # a partial survey lacks the other networks
        ve, survey = keep_addresses(survey, ve), await ctx.survey() if survey.partial else survey
    await check_range(ctx, survey, ve)
    others = [other for other in survey.ves if other.network]
    number = await _next_number(ctx.calls, {other.network.number for other in others if other.network})
    subnet = wanted.subnet or (pool or await read_pool(ctx, others)).take(ve, number, _prefix_for(ctx, ve))
    subnet6 = wanted.subnet6 or (range6_of(number) if _takes_ipv6(ve) else "")
    network = replace(wanted, number=number, subnet=subnet, subnet6=subnet6, mtu=guest_mtu(ctx.members))
    return with_addresses(replace(ve, network=network), {})


async def keep_network(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """Give a VE restored from a backup its original addresses.

    The NICs keep their MAC addresses even if the network gets another number.
    """
    network, held = ve.network, {vm.id: vm.interface for vm in ve.vms if vm.interface}
    assert network is not None
    used = {other.network.number for other in survey.ves if other.network}
    cell = cell_of(await LAST_NUMBER.get(ctx.calls) or 0)
    if (number := network.number) in {0, *used} or cell_of(number) != cell or ve.span:
        macs = {vm: interface.card_mac for vm, interface in held.items()} if number else network.macs
        network = replace(network, number=await _next_number(ctx.calls, used), macs=macs)
    else:
        await LAST_NUMBER.update(ctx.calls, "", lambda last: max(last or 0, number))
    network = replace(network, mtu=min(network.mtu, guest_mtu(ctx.members)))
    return with_addresses(replace(with_lans(survey, ve, ctx.world.random), network=network), held)


async def check_range(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> None:
    """Raise `Refused` if hosts route the VE's subnet and it overlaps a host or another routed VE."""
    if ve.network and is_routed(ve) and ve.network.subnet:
        ves = await VES.values(ctx.calls) if survey.partial else survey.ves
        others = [other for other in ves if other.name != ve.name and is_routed(other)]
        check_apart([IPv4Network(ve.network.subnet)], _ranges_in_use(ctx, others))
        if not ((known := find_ve(survey, ve.name)) and known.network):
            await _check_sites(ctx, ve.network)


async def _check_sites(ctx: TrackerContext, network: Network) -> None:
    """A new route must not hide a host of another cell.

    A subnet that another cell has chosen must not hide a real network of this cell either.
    """
    sites, subnet = await OTHER_SITES.get(ctx.calls), IPv4Network(network.subnet)
    if sites is None or (network.number and cell_of(network.number) == sites.own_cell):
        return
    for address, site in sites.hosts.items():
        check_apart([subnet], {f"a host of {site}": IPv4Network(address)})
    for record in await HOST_NETWORKS.records(ctx.calls) if network.number else ():
        host = HOST_NETWORKS.value(record)
        for real in map(IPv4Network, (*host.routes, *host.addresses)):
            if real.prefixlen >= LAN_PREFIX:  # not a summary route
                check_apart([subnet], {HOST_NETWORKS.name(record.key): real})


def _takes_ipv6(ve: VirtualEnvironment) -> bool:
    return any(entry.ipv6 for entry in ve.published)


def range6_of(network: int) -> str:
    """The IPv6 range of a network that needs one and names none. 6c:7563 spells luc."""
    return str(IPv6Network((0xFD6C_7563 << 96 | network << 64, 64)))


def check_subnet6(ctx: TrackerContext, ve: VirtualEnvironment) -> None:
    """Raise `Refused` if routing the VE's IPv6 range could hide other addresses, or the MTU is too small."""
    subnet6 = IPv6Network(ve.network.subnet6 if ve.network and ve.network.subnet6 else "::/0")
    if not subnet6.subnet_of(_UNIQUE_LOCAL) or subnet6.prefixlen < 48:
        hint = "leave network.subnet6 out, or give a /48 or less of fc00::/7, such as fd01::/64"
        raise Refused(f"{ve.name} cannot publish a port by IPv6 with the range {subnet6}", hint=hint)
    if ve.network and ve.network.mtu < MTU_IPV6_MIN:
        why = f"its MTU is {ve.network.mtu}, and IPv6 needs {MTU_IPV6_MIN}"
        hint = "leave ipv6 out, or give the links between the hosts a larger MTU"
        raise Refused(f"{ve.name} cannot publish a port by IPv6: {why}", hint=hint)
    for member in ctx.members:
        with suppress(ValueError):
            check_apart([subnet6], {member.node: ip_network(member.address)})


def _ranges_in_use(ctx: TrackerContext, ves: Iterable[VirtualEnvironment]) -> dict[str, IPv4Network]:
    """Each host's address, and the subnets of these VEs."""
    hosts = {}
    for member in ctx.members:
        with suppress(ValueError):  # it has an IPv6 address, or a name
            hosts[member.node] = IPv4Network(IPv4Address(member.address))
    return hosts | {ve.name: IPv4Network(ve.network.subnet) for ve in ves if ve.network}


def _check_network(network: Network | None) -> None:
    """Validate the network again: a request from another host may not come from a VE file."""
    if network is None:
        return
    try:
        IPv4Network(network.subnet or "10.0.0.0/8")
        IPv6Network(network.subnet6 or "fd00::/8")
        for address in network.fixed.values():
            IPv4Address(address)
    except ValueError as error:
        raise InputError(f"network: {error}", hint="subnets are like 10.1.0.0/24 and fd01::/64") from None


def check_apart(subnets: Iterable[IpNetwork], others: Mapping[str, IpNetwork]) -> None:
    """Raise `Refused` on overlap: a forwarding host has an address in each range and must tell them apart."""
    for subnet, (name, other) in product(subnets, others.items()):
        if subnet.version == other.version and subnet.overlaps(other):
            hint = "choose another subnet, or none; only networks without uplink and ports may overlap"
            raise Refused(f"the range {subnet} overlaps {other}, which {name} has", hint=hint)


def _range(network: Network | None) -> tuple[str, str, bool] | None:
    return (network.subnet, network.subnet6, network.uplink) if network else None


def _prefix_for(ctx: TrackerContext, ve: VirtualEnvironment) -> int:
    """Choose the subnet's size. Published ports need an address for each host, even outside the view."""
    if len(ve.vms) + (len(ctx.members) if ve.published else 0) > 200:
        return 32 - NUMBER_BITS
    return 18 if ve.published and not ctx.surveyor.whole else 24


async def _next_number(calls: Calls, used: Container[int]) -> int:
    """Allocate a network number. Numbers are reused only after the counter wraps around."""

    def count(last: int | None) -> int:
        number = last or 0
        for _ in numbers_of(cell_of(number)):
            if (number := next_number(number)) not in used:
                return number
        raise Refused("this site has used all its network numbers", hint="luc rm removes a VE")

    return await LAST_NUMBER.update(calls, "", count) or 0
