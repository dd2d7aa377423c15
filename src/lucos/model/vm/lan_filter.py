"""The grants of a NIC on a LAN, and the packets that its anti-spoofing filter has dropped."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_interface, ip_network
from typing import Literal

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.model.entities import VmSpec
from lucos.model.ve.network import LanLink

VLAN_MAX = 4094
GRANTED_MAX = 256
"""The most entries in `extra_addresses`, and in `vlans`."""
_SOURCES_MAX = 8

DropKind = Literal["address", "vlan", "mac", "server"]


class Dropped(msgspec.Struct, frozen=True):
    """The NIC with this `mac` recently sent frames with a forbidden `source`: an address or a VLAN id."""

    mac: str
    kind: DropKind
    source: str


class FilterDrop(msgspec.Struct, frozen=True):
    """What the filter drops of a VM's NIC. An admin allows the packets with `command`."""

    nic: int
    lan: str
    kind: DropKind
    source: str
    text: str
    command: str


def parse_prefix(text: str) -> str:
    """Normalise an entry of `extra_addresses`."""
    try:
        given = ip_interface(text.replace("%", " "))  # without an IPv6 zone
    except ValueError:
        hint = 'entries are like "192.0.2.9", "198.51.100.0/24" and "2001:db8::9"'
        raise InputError(f"{text!r} is no IP address or prefix", hint=hint) from None
    if given.ip != given.network.network_address:
        hint = f'write "{given.ip}" for one address, or "{given.network}" for all of the prefix'
        raise InputError(f"{text!r} is ambiguous", hint=hint)
    return str(given.ip if given.network.num_addresses == 1 else given.network)


def parse_vlans(entry: int | str) -> str:
    """Normalise an entry of `vlans`."""
    found = re.fullmatch(r"([0-9]{1,4})(?:-([0-9]{1,4}))?", str(entry))
    first, last = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
    if not 1 <= first <= last <= VLAN_MAX:
        hint = f'VLAN ids are 1 to {VLAN_MAX}, as in vlans = [10, "20-29"]'
        raise InputError(f"{entry!r} is no VLAN id or range", hint=hint)
    return str(first) if first == last else f"{first}-{last}"


def vlan_ids(vlans: Iterable[str]) -> set[int]:
    bounds = (entry.split("-") for entry in vlans)
    return {vlan for each in bounds for vlan in range(int(each[0]), int(each[-1]) + 1)}


def explain_drops(spec: VmSpec, dropped: Iterable[Dropped]) -> Iterator[FilterDrop]:
    """One entry for each NIC and kind. Omits packets that the NIC may send by now."""
    links = {link.mac: link for link in spec.links if link.lan}
    found: dict[tuple[LanLink, DropKind], list[str]] = {}
    for each in dropped:
        if (link := links.get(each.mac)) and not _permits(spec, link, each):
            found.setdefault((link, each.kind), []).append(each.source)
    for (link, kind), sources in found.items():
        nic, named, grant = spec.links.index(link) + 1, listed(sources, _SOURCES_MAX), "filter=false"
        if kind == "vlan":
            grant = f"vlans={'+'.join((*link.vlans, *sources[:_SOURCES_MAX]))}"
        elif kind == "address" and len(sources) <= _SOURCES_MAX:
            grant = f"extra_addresses={'+'.join((*link.extra_addresses, *sources))}"
        what = {
            "address": "packets from",
            "vlan": "frames tagged with VLAN",
            "mac": "frames from the MAC address",
            "server": "DHCP server or router messages from",
        }
        text = f"the filter on {link.lan} drops {what[kind]} {named}"
        yield FilterDrop(nic, link.lan, kind, sources[0], text, f"luc set {spec.id} --nic {nic},{grant}")


def _permits(spec: VmSpec, link: LanLink, dropped: Dropped) -> bool:
    if dropped.kind == "vlan":
        return int(dropped.source) in vlan_ids(link.vlans)
    if dropped.kind == "address" and link.filter:
        own = filter(None, (spec.address_on(link), *link.extra_addresses))
        return any(ip_address(dropped.source) in ip_network(prefix) for prefix in own)
    return not link.filter
