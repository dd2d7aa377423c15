"""Enforces the `allow` rules of VMs with an nftables table on each VM's own host.

The table filters frames that reach a VM over its bridge. It checks only the first packet of a TCP connection
and keeps no state, so open connections survive a migration. Replies to the VM's own UDP packets pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lucos.actors.links import LanGuest, Segment
from lucos.hostnet.taps import lan_tap
from lucos.model.ve.allow_rules import rule_of

NO_RULES = "table bridge luc_allow\ndelete table bridge luc_allow\n"
NO_LAN_RULES = "table bridge luc_lan_allow\ndelete table bridge luc_lan_allow\n"

# Linux takes a frame with the VLAN tag 0 as one without a tag.
_PASSING = """    ether type != { ip, ip6, 8021q, 8021ad } accept
    meta l4proto { icmp, icmpv6 } accept
    ip frag-off & 0x1fff != 0 accept
    tcp flags & (syn | ack) != syn accept
"""
_TABLE = """table bridge luc_allow {{
  set asked {{
    type ether_addr . inet_service . ether_addr . inet_service
    flags dynamic
    timeout 2m
    size 65535
  }}
{chains}  chain judged {{
{passing}    ether saddr . th sport . ether daddr . th dport @asked accept
    ether daddr vmap {{ {guests} }}
  }}
  chain asking {{
    update @asked {{ ether daddr . th dport . ether saddr . th sport }}
  }}
  chain forward {{
    type filter hook forward priority filter
    ether saddr {{ {macs} }} meta l4proto udp jump asking
    ether daddr {{ {macs} }} jump judged
  }}
}}
"""
# On a LAN all peers behind a router share one MAC address, so replies are matched by IP address.
# VRRP (112) passes, as no rule can name it, and two routers without it would both be master.
_LAN_TABLE = """table bridge luc_lan_allow {{
  set asked {{ type ifname . ipv4_addr . inet_service . inet_service; flags dynamic; timeout 2m; }}
  set asked6 {{ type ifname . ipv6_addr . inet_service . inet_service; flags dynamic; timeout 2m; }}
{chains}  chain judged {{
{passing}    vlan type arp accept
    meta l4proto 112 accept
    udp sport . udp dport {{ 67 . 68, 547 . 546 }} accept
    oifname . ip saddr . udp sport . udp dport @asked accept
    oifname . ip6 saddr . udp sport . udp dport @asked6 accept
    oifname vmap {{ {guests} }}
  }}
  chain asking {{
    type filter hook prerouting priority filter
    iifname {{ {taps} }} update @asked {{ iifname . ip daddr . udp dport . udp sport }}
    iifname {{ {taps} }} update @asked6 {{ iifname . ip6 daddr . udp dport . udp sport }}
  }}
  chain coming {{
    type filter hook postrouting priority filter
    oifname {{ {taps} }} jump judged
  }}
}}
"""


def lan_access_rules(guests: Iterable[LanGuest]) -> str:
    """The nftables table for NICs on LANs."""
    ruled = {lan_tap(guest.mac): guest.allow for guest in guests if guest.allow is not None}
    if not ruled:
        return NO_LAN_RULES
    return NO_LAN_RULES + _LAN_TABLE.format(
        passing=_PASSING,
        chains="".join(_chain(tap, map(_accept, allow)) for tap, allow in ruled.items()),
        guests=", ".join(f'"{tap}" : jump {tap}' for tap in ruled),
        taps=", ".join(f'"{tap}"' for tap in ruled),
    )


def access_rules(segments: Iterable[Segment]) -> str:
    """The table for VMs with rules, as `nft -f` takes it."""
    chains: dict[tuple[str, ...], str] = {}  # rules -> chain name; VMs with equal rules share a chain
    guests = {}
    for segment in segments:
        for mac, allow in segment.allow.items():
            rules = (*_hosts(segment), *map(_accept, allow))
            guests[mac] = chains.setdefault(rules, f"rules{len(chains)}")
    if not guests:
        return NO_RULES
    return NO_RULES + _TABLE.format(
        passing=_PASSING,
        chains="".join(_chain(name, rules) for rules, name in chains.items()),
        guests=", ".join(f"{mac} : jump {name}" for mac, name in guests.items()),
        macs=", ".join(guests),
    )


def _chain(name: str, rules: Iterable[str]) -> str:
    return f"  chain {name} {{\n" + "".join(f"    {rule}\n" for rule in (*rules, "drop")) + "  }\n"


def _hosts(segment: Segment) -> Iterator[str]:
    if segment.hosts:
        yield f"ether saddr {{ {', '.join(segment.hosts)} }} accept"


def _accept(allow: str) -> str:
    rule = rule_of(allow)
    source = f"ip saddr {rule.net} " if rule.net else ""
    return f"{source}{rule.protocol} dport {rule.first}-{rule.last} accept"
