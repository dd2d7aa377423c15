"""Anti-spoofing on LANs: the nftables rules, and what the kernel records for them.

The other machines of a LAN are unknown, so a guest may use only its own addresses: those in its VE's file,
one from the LAN's DHCP server, and IPv6 addresses that end in the EUI-64 of its MAC address (RFC 4291).
Tagged frames pass only in the NIC's `vlans`, where only the MAC address is checked.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Network
from itertools import islice
from typing import Any

from lucos.actors.links import LanGuest, Station
from lucos.hostnet.programs import run
from lucos.hostnet.taps import LAN_TAP, lan_tap, link_local
from lucos.model.vm.lan_filter import VLAN_MAX, DropKind, Dropped

_REPORTED_MAX = 64
_DROPS: dict[str, tuple[DropKind, str]] = {
    "bad_ip": ("address", "ip saddr"),
    "bad_ip6": ("address", "ip6 saddr"),
    "bad_mac": ("mac", "ether saddr"),
    "bad_tag": ("vlan", "@ll,112,16"),
    "bad_server": ("server", "ip saddr"),
    "bad_server6": ("server", "ip6 saddr"),
}
# The key after the tap's name, and the timeout. Switches forget a station after 5 minutes.
_SETS = {
    "leased": ("@th,192,32", "1d"),
    "stations": ("ether saddr", "5m"),
    "tagged_stations": ("@ll,48,48 . @ll,112,16", "5m"),
    **{name: (key, "10m") for name, (_, key) in _DROPS.items()},
}
_HOOKS = {
    "incoming": "type filter hook prerouting priority dstnat;",
    "outgoing": "type filter hook postrouting priority srcnat;",
}
_TAGGED = "ether type { 8021q, 8021ad }"
_VLAN = "@ll,112,16 & 0xfff"
_ADVERT = "icmpv6 type nd-neighbor-advert"


def lan_rules(guests: Iterable[LanGuest]) -> str:
    """Input for `nft -f`. The sets survive a reload: a guest whose lease was lost would be cut off."""
    if not (known := [*guests]):
        return "table bridge luc_lan\ndelete table bridge luc_lan\n"
    chains = _chains(known)
    lines = ["table bridge luc_lan {"]
    for name, (key, timeout) in _SETS.items():
        lines += [
            f"set {name} {{ typeof iifname . {key}; flags dynamic,timeout; timeout {timeout}; size 65535; }}"
        ]
    lines += [*(f"chain {name} {{ {_HOOKS.get(name, '')} }}" for name in chains), "}"]
    for name, rules in chains.items():
        lines += [f"flush chain bridge luc_lan {name}"]
        lines += [f"add rule bridge luc_lan {name} {rule}" for rule in rules]
    return "\n".join(lines) + "\n"


def _chains(guests: Sequence[LanGuest]) -> dict[str, list[str]]:
    def pairs(value: Callable[[LanGuest], str]) -> str:
        return _set(f"{_tap(guest)} . {value(guest)}" for guest in guests if value(guest))

    def note(*updates: str) -> list[str]:
        return ["jump throttle", *updates, "drop"]

    ends = pairs(lambda guest: f"0x{int(link_local(guest.mac)) & 2**64 - 1:016x}")
    clients = pairs(lambda guest: f"0x{guest.mac.replace(':', '')}")
    fixed = pairs(lambda guest: guest.address)
    own_mac = f"iifname . ether saddr != {pairs(lambda guest: guest.mac)} goto wrong_mac"
    unfiltered = [f"iifname {_tap(guest)}" for guest in guests if not guest.filter]
    trunks = [f"{_tap(guest)} {_VLAN} {_set(guest.vlans)}" for guest in guests if guest.vlans]
    return {
        "incoming": [f'iifname "{LAN_TAP}*" jump guests'],
        "guests": [
            f"{_TAGGED} goto tagged",
            *(f"{tap} goto unfiltered" for tap in unfiltered),
            "udp sport { 67, 547 } goto wrong_server",
            "icmpv6 type { nd-router-advert, nd-redirect } goto wrong_server",
            own_mac,
            "ether type 0x8035 accept",
            "arp saddr ip 0.0.0.0 accept",
            "ip saddr 0.0.0.0 udp dport 67 accept",
            *(f"iifname . {source} {fixed} accept" for source in ("arp saddr ip", "ip saddr") if fixed),
            "ether type arp iifname . @nh,112,32 @leased accept",
            "ether type ip iifname . @nh,96,32 @leased accept",
            f"{_ADVERT} iifname . @th,128,64 != {ends} jump advertised",
            "ip6 saddr :: accept",
            f"ether type ip6 iifname . @nh,128,64 {ends} accept",
            *(rule for guest in guests for rule in _extra_sources(guest)),
            "goto wrong_ip",
        ],
        "advertised": [*(rule for guest in guests for rule in _extra_targets(guest)), "goto wrong_ip"],
        "unfiltered": ["update @stations { iifname . ether saddr }", "accept"],
        "tagged": [
            # A switch that strips or ignores the outer tag would obey the inner one.
            "@ll,96,16 != 0x8100 drop",
            "@ll,128,16 { 0x8100, 0x88a8 } drop",
            *(f"iifname {trunk} goto trunk" for trunk in trunks),
            *note("update @bad_tag { iifname . @ll,112,16 }"),
        ],
        "trunk": [*(f"{tap} goto unfiltered_trunk" for tap in unfiltered), own_mac, "accept"],
        "unfiltered_trunk": ["update @tagged_stations { iifname . @ll,48,48 . @ll,112,16 }", "accept"],
        # One guest must not fill the sets.
        "throttle": [
            f"iifname {_tap(guest)} limit rate over 2/second burst 50 packets drop" for guest in guests
        ],
        "wrong_mac": note("update @bad_mac { iifname . ether saddr }"),
        "wrong_server": note(
            "update @bad_server { iifname . ip saddr }", "update @bad_server6 { iifname . ip6 saddr }"
        ),
        "wrong_ip": note(
            "update @bad_ip { iifname . arp saddr ip }",
            "ip saddr != 0.0.0.0 update @bad_ip { iifname . ip saddr }",
            f"ether type ip6 iifname . @nh,128,64 {ends} drop",
            "update @bad_ip6 { iifname . ip6 saddr }",
        ),
        "outgoing": [
            f'oifname "{LAN_TAP}*" {_TAGGED} {_VLAN} != 0 goto to_trunk',
            f"udp sport 67 oifname . @th,288,48 {clients} @th,192,32 != 0 jump noted",
        ],
        "to_trunk": [*(f"oifname {trunk} accept" for trunk in trunks), "drop"],
        "noted": ["update @leased { oifname . @th,192,32 }"],
    }


def _tap(guest: LanGuest) -> str:
    return f'"{lan_tap(guest.mac)}"'


def _set(elements: Iterable[str]) -> str:
    text = ", ".join(elements)
    return text and f"{{ {text} }}"


def _extra_sources(guest: LanGuest) -> Iterator[str]:
    for source, ipv6 in (("arp saddr ip", False), ("ip saddr", False), ("ip6 saddr", True)):
        if prefixes := _set(each for each in guest.extra_addresses if (":" in each) == ipv6):
            yield f"iifname {_tap(guest)} {source} {prefixes} accept"


def _extra_targets(guest: LanGuest) -> Iterator[str]:
    for prefix in (IPv6Network(each) for each in guest.extra_addresses if ":" in each):
        target = f"@th,64,128 & 0x{int(prefix.netmask):032x} == 0x{int(prefix[0]):032x}"
        yield f"iifname {_tap(guest)} {target} return"


async def _entries(name: str, macs: Iterable[str]) -> list[tuple[Any, ...]]:
    """The entries of these NICs in a set, oldest first. Each starts with the NIC's MAC address."""
    output = (await run("nft", "-j", "list", "set", "bridge", "luc_lan", name))[0]
    sets = (entry.get("set", {}) for entry in json.loads(output or "{}").get("nftables", ()))
    elements = [element["elem"] for each in sets for element in each.get("elem", ())]
    keys = (each["val"]["concat"] for each in sorted(elements, key=lambda each: each.get("expires", 0)))
    nics = {lan_tap(mac): mac for mac in macs}
    return [(nics[tap], *rest) for tap, *rest in keys if tap in nics]


async def leases(guests: Iterable[LanGuest]) -> dict[str, str]:
    """The address that DHCP last gave each of these guests, by MAC address."""
    found = await _entries("leased", (guest.mac for guest in guests))
    return {mac: str(IPv4Address(address)) for mac, address in found}


async def drops(macs: Sequence[str]) -> tuple[Dropped, ...]:
    found: set[tuple[str, DropKind, str]] = set()
    for name, (kind, _) in _DROPS.items():
        for mac, source in islice(reversed(await _entries(name, macs)), _REPORTED_MAX):
            if kind != "vlan":
                found.add((mac, kind, source))
            elif 0 < source & 0xFFF <= VLAN_MAX:
                found.add((mac, kind, str(source & 0xFFF)))
    return tuple(Dropped(*each) for each in sorted(found))


async def recent_stations(macs: Sequence[str]) -> list[Station]:
    found = [Station(*entry) for entry in await _entries("stations", macs)]
    for nic, mac, tag in await _entries("tagged_stations", macs):
        found.append(Station(nic, mac.to_bytes(6, "big").hex(":"), tag & 0xFFF))
    return [station for station in dict.fromkeys(found) if station.mac != station.nic]
