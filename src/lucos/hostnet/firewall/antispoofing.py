"""Anti-spoofing: nftables rules for the frames that guests send through their tap devices.

In a VE's network a guest may use any address except those of the other VMs. No guest may answer DHCP or
advertise routers. On a LAN the other machines are unknown, so a guest may use only its own address: the one
in its VE's file, or one from the LAN's DHCP server. The kernel records DHCP leases, even while no agent runs.
IPv6 addresses on a LAN must end in the EUI-64 of the MAC address (RFC 4291), as self-configured ones usually
do. A LAN is one VLAN: tagged frames would reach the other VLANs of a trunk.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, ip_address
from itertools import groupby

from lucos.actors.links import LanGuest, Segment
from lucos.hostnet.programs import run
from lucos.hostnet.taps import LAN_TAP, VE_TAP, lan_tap, link_local, ve_tap, ve_taps
from lucos.model import mac_at, mac_of

_NO_VE = "table bridge luc_ve\ndelete table bridge luc_ve\n"
_NO_LAN = "table bridge luc_lan\ndelete table bridge luc_lan\n"

# DHCP and DHCPv6 servers speak from these ports.
_ROGUES = """    udp sport { 67, 547 } drop
    icmpv6 type { nd-router-advert, nd-redirect } drop
"""
# QEMU announces a VM that resumes by RARP (0x8035). That is for bridges, and would wake every guest.
# Receivers strip any number of tags with the VLAN id 0, which hide a packet from the rules.
_VE = """table bridge luc_ve {{
{chains}  chain guests {{
    ether type {{ 8021q, 8021ad }} @ll,112,16 & 0xfff == 0 drop
{rogues}{jumps}  }}
  chain incoming {{
    type filter hook prerouting priority dstnat
    iifname "{tap}*" jump guests
  }}
  chain outgoing {{
    type filter hook postrouting priority srcnat
    ether type 0x8035 oifname "{tap}*" drop
  }}
}}
"""
# The MAC and IPv6 addresses of a network's VMs differ only in the last two bytes, except for custom MACs.
_NETWORK = """  chain net{number} {{
    ether saddr {{ {taken_macs} }} iifname . ether saddr != {{ {macs} }} drop
    arp saddr ip {{ {taken} }} iifname . arp saddr ip != {{ {ips} }} drop
    ip saddr {{ {taken} }} iifname . ip saddr != {{ {ips} }} drop
    ip6 saddr {{ {taken6} }} iifname . ip6 saddr != {{ {ips6} }} drop
    icmpv6 type nd-neighbor-advert @th,64,112 {{ {targets} }} iifname . @th,64,128 != {{ {own_targets} }} drop
  }}
"""
# The set `leased` survives a rewrite of the rules: a guest whose address was lost would be cut off.
_LAN = """table bridge luc_lan {{
  set leased {{
    typeof iifname . @th,192,32
    flags dynamic,timeout
    timeout 1d
    size 65535
  }}
  chain incoming {{ type filter hook prerouting priority dstnat; }}
  chain outgoing {{ type filter hook postrouting priority srcnat; }}
  chain guests {{ }}
  chain noted {{ }}
}}
flush chain bridge luc_lan incoming
flush chain bridge luc_lan outgoing
flush chain bridge luc_lan guests
flush chain bridge luc_lan noted
table bridge luc_lan {{
  chain guests {{
    ether type {{ 8021q, 8021ad }} drop
{rogues}    iifname . ether saddr != {{ {macs} }} drop
    ether type 0x8035 accept
    arp saddr ip 0.0.0.0 accept
    ip saddr 0.0.0.0 udp dport 67 accept
{fixed}    ether type arp iifname . @nh,112,32 @leased accept
    ether type ip iifname . @nh,96,32 @leased accept
    icmpv6 type nd-neighbor-advert iifname . @th,128,64 != {{ {ends} }} drop
    ip6 saddr :: accept
    ether type ip6 iifname . @nh,128,64 {{ {ends} }} accept
    drop
  }}
  chain incoming {{
    iifname "{tap}*" jump guests
  }}
  chain noted {{
    update @leased {{ oifname . @th,192,32 }}
  }}
  chain outgoing {{
    oifname "{tap}*" ether type {{ 8021q, 8021ad }} @ll,112,16 & 0xfff != 0 drop
    udp sport 67 oifname . @th,288,48 {{ {clients} }} @th,192,32 != 0 jump noted
  }}
}}
"""


def tap_rules(segments: Iterable[Segment], lan_guests: Iterable[LanGuest]) -> str:
    """The anti-spoofing tables, as input for `nft -f`."""
    guarded = [segment for segment in segments if segment.own]
    text = _NO_VE
    if guarded:
        text += _VE.format(
            chains="".join(map(_network, guarded)),
            rogues=_ROGUES,
            jumps="".join(
                f'    iifname "{ve_taps(segment.network)}" jump net{segment.network}\n' for segment in guarded
            ),
            tap=VE_TAP,
        )
    return text + (_lan({guest.mac: guest.address for guest in lan_guests}) or _NO_LAN)


def _network(segment: Segment) -> str:
    own = {mac: [ip_address(a.partition("/")[0]) for a in known] for mac, known in segment.own.items()}
    subnet = next(IPv4Interface(known[0]).network for known in segment.own.values())
    prefix = mac_of(segment.network, 0)[:11]
    numbered = {mac: mac_at(segment.network, known[0]) for mac, known in segment.own.items()}
    for vm in segment.neighbours:
        usual = vm.mac.startswith(prefix) or not vm.addresses
        numbered[vm.mac] = (
            vm.mac if usual else mac_at(segment.network, f"{vm.addresses[0]}/{subnet.prefixlen}")
        )
    brought = [mac for mac in numbered if not mac.startswith(prefix)]
    pairs = partial(_pairs, tap_of=lambda mac: ve_tap(numbered[mac]))
    host = [mac_at(segment.network, segment.host)] if segment.host else []
    local = {mac: [*known, link_local(mac)] for mac, known in own.items()}
    ips6 = [(mac, a) for mac, known in local.items() for a in known if isinstance(a, IPv6Address)]
    theirs6 = map(link_local, (f"{prefix}:00:00", *brought))
    ranges6 = sorted({int(address) >> 16 for address in (*(a for _, a in ips6), *theirs6)})
    return _NETWORK.format(
        number=segment.network,
        taken_macs=", ".join([f"{prefix}:00:00-{prefix}:ff:ff", *brought]),
        macs=pairs((mac, mac) for mac in own),
        taken=", ".join(_taken(subnet, (*numbered.values(), *host))),
        ips=pairs((mac, a) for mac, known in own.items() for a in known if isinstance(a, IPv4Address)),
        taken6=", ".join(f"{IPv6Address(top << 16)}/112" for top in ranges6),
        ips6=pairs(ips6),
        targets=", ".join(f"0x{top:028x}" for top in ranges6),
        own_targets=pairs((mac, f"0x{int(address):032x}") for mac, address in ips6),
    )


def _taken(subnet: IPv4Network, macs: Iterable[str]) -> Iterator[str]:
    """The IPv4 ranges of these MAC addresses and the gateway. VMs are numbered in order, so few result."""
    known = {1, *(int(mac[12:14] + mac[15:], 16) for mac in macs)}
    numbers = sorted(number for number in known if number < subnet.num_addresses)
    for _, row in groupby(enumerate(numbers), lambda at: at[1] - at[0]):
        (_, first), *others = row
        yield f"{subnet[first]}-{subnet[others[-1][1]]}" if others else str(subnet[first])


def _lan(guests: Mapping[str, str]) -> str:
    if not guests:
        return ""
    ends = _pairs((mac, f"0x{int(link_local(mac)) & 2**64 - 1:016x}") for mac in guests)
    fixed = _pairs((mac, address) for mac, address in guests.items() if address)
    accepted = [f"    iifname . {what} {{ {fixed} }} accept\n" for what in ("arp saddr ip", "ip saddr")]
    return _LAN.format(
        rogues=_ROGUES,
        macs=_pairs((mac, mac) for mac in guests),
        fixed="".join(accepted) if fixed else "",
        ends=ends,
        clients=_pairs((mac, f"0x{mac.replace(':', '')}") for mac in guests),
        tap=LAN_TAP,
    )


def _pairs(those: Iterable[tuple[str, object]], tap_of: Callable[[str], str] = lan_tap) -> str:
    """Format set elements `tap . value` from pairs of a VM's MAC address and a value that it may use."""
    return ", ".join(f'"{tap_of(mac)}" . {value}' for mac, value in those)


async def leases(guests: Iterable[LanGuest]) -> dict[str, str]:
    """The address that DHCP last gave each of these guests, by MAC address."""
    output = (await run("nft", "-j", "list", "set", "bridge", "luc_lan", "leased"))[0]
    found: dict[str, tuple[int, str]] = {}
    for entry in json.loads(output or "{}").get("nftables", ()):
        for element in entry.get("set", {}).get("elem", ()):
            tap, address = element["elem"]["val"]["concat"]
            known = element["elem"].get("expires", 0), str(IPv4Address(address))
            found[tap] = max(known, found.get(tap, (0, "")))
    return {guest.mac: found[tap][1] for guest in guests if (tap := lan_tap(guest.mac)) in found}
