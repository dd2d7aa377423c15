"""Anti-spoofing: nftables rules for the frames that guests send through their tap devices.

In a VE's network a guest may use any address except those of the other VMs. No guest may answer DHCP or
advertise routers. `lan_filter` has the rules for LANs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address, ip_address
from itertools import groupby

from lucos.actors.links import LanGuest, Segment
from lucos.hostnet.firewall.lan_filter import lan_rules
from lucos.hostnet.taps import VE_TAP, link_local, ve_tap, ve_taps
from lucos.model import mac_at, mac_of

_NO_VE = "table bridge luc_ve\ndelete table bridge luc_ve\n"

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
    return text + lan_rules(lan_guests)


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


def _pairs(those: Iterable[tuple[str, object]], tap_of: Callable[[str], str]) -> str:
    """Format set elements `tap . value` from pairs of a VM's MAC address and a value that it may use."""
    return ", ".join(f'"{tap_of(mac)}" . {value}' for mac, value in those)
