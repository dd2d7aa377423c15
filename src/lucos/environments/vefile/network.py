"""Reads the tables [network] and [[publish]] of a VE file."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import Annotated, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.tomlfile import Places
from lucos.environments.addresses.ve_networks import NUMBER_BITS, NoAddress, number_vms
from lucos.model import Network, Publish, VmSpec
from lucos.model.ve.allow_rules import Allow, callers, rule_of
from lucos.model.ve.network import TCP, UDP, Protocol, TcpPort, port_name

T = TypeVar("T")
SHARING_MAX = 64
RULES_MAX = 64
PORT_MAX = 65535
Check = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^(tcp|udp|http:/[!-~]{0,200})\Z",
        description="tcp, udp, or http: and a path",
        examples=["http:/up"],
    ),
]


class NetworkTable(msgspec.Struct, forbid_unknown_fields=True):
    subnet: str = ""
    subnet6: str = ""
    uplink: bool = False
    allow: list[Allow] | None = None


def read_network(
    table: NetworkTable | None, vms: Mapping[str, int], addresses: Mapping[int, str], places: Places
) -> Network | None:
    """Read [network]. `vms` maps each VM's id to the index of its [[vm]].

    `addresses` has the fixed address of each [[vm]] that gives one, by index.
    """
    fixed: dict[str, str] = {}
    for index, address in addresses.items():
        if table is None or not table.subnet:
            hint = 'give [network] a subnet = "10.1.0.0/24" that it is in'
            raise places.error("an address needs a range", "vm", index, "address", hint=hint)
        first = _parse(IPv4Address, address, "an IPv4 address", places, ("vm", index, "address"))
        group = [vm for vm, number in vms.items() if number == index]
        fixed.update((vm, str(first + n)) for n, vm in enumerate(group))
    if table is None:
        return None
    if table.subnet6:
        place = ("network", 0, "subnet6")
        subnet6 = _parse(IPv6Network, table.subnet6, "an IPv6 range as fd01::/64", places, place)
        if subnet6.prefixlen > 128 - NUMBER_BITS:
            why = f"{subnet6} is too small: a range of IPv6 is a /{128 - NUMBER_BITS} or larger"
            raise places.error(why, *place)
    if table.subnet:
        place = ("network", 0, "subnet")
        subnet = _parse(IPv4Network, table.subnet, "an IPv4 range as 10.1.0.0/24", places, place)
        if subnet.prefixlen < 32 - NUMBER_BITS:
            raise places.error(f"{subnet} is too large: a /{32 - NUMBER_BITS} is the largest", *place)
        try:
            number_vms(subnet, vms, fixed, {})
        except NoAddress as error:
            where = ("vm", vms[error.vm], "address") if error.vm else place
            raise places.error(error.message, *where) from None
    return Network(table.subnet, table.subnet6, table.uplink, fixed)


def with_rules(
    network: Network | None,
    table: NetworkTable | None,
    vms: Mapping[str, int],
    allow: Mapping[int, list[str]],
    places: Places,
) -> Network | None:
    """Add the `allow` rules to the network: those of each [[vm]] by index, and the default of [network]."""
    found: dict[str, tuple[str, ...]] = {}
    if table is not None and table.allow is not None:
        found[""] = _rules(table.allow, ("network", 0, "allow"), places)
    for index, rules in allow.items():
        checked = _rules(rules, ("vm", index, "allow"), places)
        found.update((vm, checked) for vm, number in vms.items() if number == index)
    return replace(network, allow=found) if network and found else network


def with_lan_rules(
    vm: VmSpec, network: Network | None, index: int, allow: Mapping[int, list[str]], places: Places
) -> VmSpec:
    """Give the VM those of its rules that apply on LANs: the ones that name no VE."""
    rules = network.allowed(vm.id) if network else allow.get(index)
    if rules is None or (network and not vm.lan_names):
        return vm
    on_lans = tuple(rule for rule in rules if not rule_of(rule).ve)
    if network is None and not (vm.lan_names and len(on_lans) == len(rules)):
        why = (
            "on a LAN, rules name addresses and no VE"
            if vm.lan_names
            else "without one nobody reaches the VM"
        )
        raise places.error("vm.allow needs a network", "vm", index, "allow", hint=f"add [network]: {why}")
    return replace(vm, lan_allow=on_lans)


def _rules(allow: Sequence[str], place: tuple[str, int, str], places: Places) -> tuple[str, ...]:
    if len(allow) > RULES_MAX:
        raise places.error(f"{len(allow)} rules are too many; the limit is {RULES_MAX}", *place)
    for text in allow:
        try:
            rule_of(text)
        except InputError as error:
            raise places.error(f"{text}: {error.message}", *place, hint=error.hint) from None
    return tuple(allow)


class PublishTable(msgspec.Struct, forbid_unknown_fields=True):
    port: TcpPort
    to: str
    check: Check | None = None
    address: str = ""
    protocol: Protocol = TCP
    ipv6: bool = False
    nearest: bool = True


def read_publish(
    tables: Sequence[PublishTable],
    vms: Mapping[str, int],
    groups: Sequence[str],
    network: Network | None,
    places: Places,
) -> tuple[Publish, ...]:
    """Read [[publish]]. `vms` is as in `read_network`; `groups` has the name of each [[vm]]."""
    found: dict[str, Publish] = {}
    for index, table in enumerate(tables):
        name, colon, port = table.to.partition(":")
        if colon and not (port.isdecimal() and 0 < int(port) <= PORT_MAX):
            raise places.error(f"{port!r} is not a port", "publish", index, "to", hint='to = "web:8080"')
        names = {each.strip() for each in name.split(",")}
        mine = tuple(vm for vm, group in vms.items() if names & {groups[group], vm.partition(".")[2]})
        if unknown := names.difference(groups, (vm.partition(".")[2] for vm in mine)):
            hint = f"there are: {', '.join(dict.fromkeys(groups))}"
            raise places.error(f"no VM is called {min(unknown)!r}", "publish", index, "to", hint=hint)
        if len(mine) > SHARING_MAX:
            why = f"{len(mine)} VMs are too many: {SHARING_MAX} can share a port"
            raise places.error(why, "publish", index, "to")
        address = _own_address(table.address, index, places) if table.address else ""
        key = port_name(table.port, table.protocol, address)
        if key in found:
            raise places.error(f"port {key} is published twice", "publish", index, "port")
        at = int(port) if colon else table.port
        check = table.check or table.protocol
        entry = Publish(table.port, mine, at, check, address, table.protocol, table.ipv6, table.nearest)
        _check_port(entry, name, network.allowed(mine[0]) if network else None, index, places)
        found[key] = entry
    return tuple(found.values())


def _check_port(entry: Publish, name: str, allow: Sequence[str] | None, index: int, places: Places) -> None:
    allowed = callers(allow, entry.protocol, entry.at)
    target = f"port {port_name(entry.at, entry.protocol)} of {name}"
    hint = f'add "{entry.protocol}/{entry.at}" to its allow'
    if allowed == ():
        hint = f"the port is published: {hint} (luc set --allow), or unpublish it"
        raise places.error(f"nobody may reach {target}", "publish", index, "to", hint=hint)
    if entry.ipv6 and allowed is not None:
        why = f"nobody may reach {target} by IPv6: its rules name IPv4 callers only"
        raise places.error(why, "publish", index, "ipv6", hint=f"leave ipv6 out, or {hint} for everybody")
    if entry.ipv6 and entry.address:
        why = f"a port at {entry.address} takes IPv4 only"
        hint = "publish it once more, with ipv6 and without address"
        raise places.error(why, "publish", index, "ipv6", hint=hint)
    if entry.check == UDP and entry.protocol != UDP:
        hint = 'add protocol = "udp", or leave check out'
        raise places.error("a TCP port cannot be checked by udp", "publish", index, "check", hint=hint)


def _own_address(text: str, index: int, places: Places) -> str:
    place = ("publish", index, "address")
    address = _parse(IPv4Address, text, "an IPv4 address", places, place)
    if address.is_loopback or address.is_multicast or address.is_unspecified or address.is_reserved:
        raise places.error(f"{address} is a loopback, multicast or reserved address", *place)
    return str(address)


def _parse(kind: Callable[[str], T], text: str, what: str, places: Places, place: tuple[str, int, str]) -> T:
    """Parse an address or range. The error includes the reason that `ipaddress` gives."""
    try:
        return kind(text)
    except ValueError as error:
        why = str(error).partition(text)[2].strip(" '\"") if text else ""
        message = f"must be {what}, not {text!r}{': it ' + why if why else ''}"
        raise places.error(f"{place[0]}.{place[2]}: {message}", *place) from None
