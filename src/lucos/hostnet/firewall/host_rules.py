"""The host's firewall for guests and outsiders: one nftables table, always replaced as a whole.

Guests can send anything to their host's bridge. The host accepts only pings, DHCP, neighbour discovery and
replies. It forwards only outbound traffic of networks with an uplink, and never to other networks, to the
hosts' ports at any address, to denied networks, or to any address of a host, which would take it for a
member's traffic. Only members may send VXLAN frames. IP forwarding, switched on for guests,
serves nobody else.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, ip_address
from pathlib import Path
from typing import NamedTuple

from lucos.actors.links import Passing
from lucos.hostnet.firewall.published_rules import published_rules
from lucos.networks.settings import LINK_LOCAL

VXLAN_PORT = 4789
ALIAS_PORT = 7415
"""VXLAN between aliases. Linux allows only one device for each VXLAN id and port."""
TUNNEL = "lucwg"
HOST_PORTS = range(7410, 7416)

# Adding before deleting makes the deletion succeed also when there is no table yet.
NO_RULES = "table inet luc\ndelete table inet luc\n"

_INPUT = """  chain input {{
    type filter hook input priority filter - 10
    iifname "luc-*" ct state {{ established, related }} accept
    iifname "luc-*" icmp type echo-request accept
    iifname "luc-*" icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    iifname "luc-*" udp dport 67 accept
    iifname "luc-*" drop
    udp dport {port} jump members
  }}
  chain members {{
    iifname "lo" drop
    {members}
    drop
  }}
"""
# Other software may translate a host's address, as Docker does, so the original destination counts too.
# NFS servers take a source port below 1024 as proof that the host's root sent the packet.
_LEAVE = """  set hosts {{
    type ipv4_addr
    elements = {{ {hosts} }}
  }}
  chain leave {{
    oifname "luc-*" ct status dnat accept
    oifname "luc-*" drop
    meta l4proto {{ tcp, udp }} th dport {{ {ports} }} drop
    iifname . ip saddr {{ {ranges} }} goto uplink
    drop
  }}
  chain uplink {{
    ct original ip daddr {{ {gateways} }} meta l4proto {{ tcp, udp }} th dport 53 accept
    ct original ip daddr @hosts drop
    ip daddr @hosts drop
    {denied}
    accept
  }}
  chain outside {{
    type nat hook postrouting priority srcnat
    iifname . ip saddr {{ {ranges} }} meta l4proto {{ tcp, udp, sctp }} masquerade to :1024-65535
    iifname . ip saddr {{ {ranges} }} masquerade
  }}
"""
_NAMES = """  chain names {{
    type nat hook prerouting priority dstnat
    iifname . ip daddr {{ {gateways} }} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {resolver}
  }}
"""
_CLOSED = """  set {name} {{
    type ifname
    elements = {{ {devices} }}
  }}
"""
# Accept traffic that other software translates, such as the published port of a container.
_OTHERS = """  chain others {
    ct state { established, related } accept
    ct status dnat accept
    drop
  }
"""


class Closed(NamedTuple):
    """The `devices` on which this host forwarded no IPv4 before it switched forwarding on for guests.

    `devices6` are those for IPv6. `bridges` are the bridges among both. Their bridged frames pass as before.
    """

    devices: tuple[str, ...] = ()
    bridges: tuple[str, ...] = ()
    devices6: tuple[str, ...] = ()


class UplinkFilter(NamedTuple):
    """Destinations denied to uplinks: disjoint IPv4 `networks`, and the `addresses` of all host NICs."""

    networks: tuple[str, ...] = (LINK_LOCAL,)
    addresses: tuple[str, ...] = ()


NOTHING = Closed()
DEFAULT_FILTER = UplinkFilter()


def rules_for(
    gateways: dict[str, str],
    hosts: Sequence[str],
    resolver: str,
    *,
    ports: Iterable[int] = HOST_PORTS,
    closed: Closed = NOTHING,
    passing: Sequence[Passing] = (),
    denied: UplinkFilter = DEFAULT_FILTER,
    foreign: Sequence[str] = (),
) -> str:
    """Build the table. `gateways` maps each bridge to its address/prefix, or to "" without an uplink.

    DNS queries to a gateway go to `resolver` ("" for none). The cluster's `hosts` listen at `ports`.
    `passing` lists the published ports. `foreign` hosts may send VXLAN through the tunnel.
    """
    if not gateways and closed == NOTHING:
        return NO_RULES
    links = {bridge: IPv4Interface(gateway) for bridge, gateway in gateways.items() if gateway}
    # The address of a published port also leads to a host.
    known = dict.fromkeys((*hosts, *(p.address for p in passing if p.address)))
    near = [host for host in known if ip_address(host).version == 4]
    addresses = [*dict.fromkeys((*near, *denied.addresses))]
    text = NO_RULES + "table inet luc {\n"
    for name, devices in (("closed", closed.devices), ("closed6", closed.devices6)):
        if devices:
            text += _CLOSED.format(name=name, devices=", ".join(f'"{device}"' for device in devices))
    if closed != NOTHING:
        text += _OTHERS
    if gateways:
        tunnelled = (f'iifname "{TUNNEL}" {rule}' for rule in _members(foreign))
        text += _INPUT.format(port=VXLAN_PORT, members=_lines((*_members(hosts), *tunnelled)))
    if links:
        own = [str(link.ip) for link in links.values()]
        text += _LEAVE.format(
            ports=", ".join(map(str, sorted({*ports, VXLAN_PORT}))),
            hosts=", ".join(dict.fromkeys((*addresses, *own))),
            gateways=", ".join(own),
            denied=f"ip daddr {{ {', '.join(denied.networks)} }} drop" if denied.networks else "",
            ranges=", ".join(f'"{bridge}" . {link.network}' for bridge, link in links.items()),
        )
    elif gateways:
        text += "  chain leave {\n    drop\n  }\n"
    if links and resolver:
        asked = ", ".join(f'"{bridge}" . {link.ip}' for bridge, link in links.items())
        text += _NAMES.format(gateways=asked, resolver=resolver)
    if passing:
        text += published_rules(passing, links, near, addresses)
    return f"{text}  chain forward {{\n    {_lines(_forward(gateways, closed))}\n  }}\n}}\n"


def _members(hosts: Sequence[str]) -> Iterator[str]:
    for version, family in ((4, "ip"), (6, "ip6")):
        if found := [host for host in hosts if ip_address(host).version == version]:
            yield f"{family} saddr {{ {', '.join(found)} }} accept"


def _forward(gateways: Iterable[str], closed: Closed) -> Iterator[str]:
    yield "type filter hook forward priority filter - 10"
    # If bridged frames pass this hook too, their input and output device are the same bridge.
    if pairs := ", ".join(f'"{bridge}" . "{bridge}"' for bridge in (*gateways, *closed.bridges)):
        yield f"iifname . oifname {{ {pairs} }} accept"
    if gateways:
        yield 'iifname "luc-*" ct direction reply accept'
        yield 'iifname "luc-*" jump leave'
        yield 'oifname "luc-*" ct status dnat accept'
        yield 'oifname "luc-*" ct state != { established, related } drop'
    if closed.devices:
        yield "meta nfproto ipv4 iifname @closed jump others"
    if closed.devices6:
        yield "meta nfproto ipv6 iifname @closed6 jump others"


def _lines(rules: Iterable[str]) -> str:
    return "\n    ".join(rules)


_NAMESERVER = re.compile(r"nameserver\s+([^\s#;]+)")
_RESOLVERS = (Path("/run/systemd/resolve/resolv.conf"), Path("/etc/resolv.conf"))


def find_resolver(paths: Iterable[Path] = _RESOLVERS) -> str:
    """This host's first IPv4 name server that is not on loopback, or "" if there is none."""
    for path in paths:
        lines = path.read_text(errors="replace").splitlines() if path.exists() else []
        for found in filter(None, map(_NAMESERVER.match, lines)):
            with suppress(ValueError):
                if not IPv4Address(found[1]).is_loopback:
                    return found[1]
    return ""
