"""The host's firewall for guests and outsiders: one nftables table, always replaced as a whole.

Guests can send anything to their host's bridge. The host accepts only pings, DHCP and replies. It forwards
only outbound traffic of networks with an uplink, and never to other networks, to the hosts' ports at any
address, or to hosts of the LUC, which would take it for a member's traffic. Only members may send VXLAN
frames. IP forwarding, switched on for guests, serves nobody else. Connections to published ports are
masqueraded, so that the VM's replies return through this host.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, collapse_addresses, ip_address
from pathlib import Path
from typing import NamedTuple

from lucos.actors.links import Passing

VXLAN_PORT = 4789
HOST_PORTS = range(7410, 7416)

# Adding before deleting makes the deletion succeed also when there is no table yet.
NO_RULES = "table inet luc\ndelete table inet luc\n"

_INPUT = """  chain input {{
    type filter hook input priority filter - 10
    iifname "luc-*" ct state {{ established, related }} accept
    iifname "luc-*" icmp type echo-request accept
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
_LEAVE = """  chain leave {{
    oifname "luc-*" ct status dnat accept
    oifname "luc-*" drop
    meta l4proto {{ tcp, udp }} th dport {{ {ports} }} drop
    ct status dnat accept
    ip daddr {{ {hosts} }} drop
    iifname . ip saddr {{ {ranges} }} accept
    drop
  }}
  chain outside {{
    type nat hook postrouting priority srcnat
    iifname . ip saddr {{ {ranges} }} masquerade
  }}
"""
_NAMES = """  chain names {{
    type nat hook prerouting priority dstnat
    iifname . ip daddr {{ {gateways} }} meta l4proto {{ tcp, udp }} th dport 53 dnat ip to {resolver}
  }}
"""
# Frames between VMs never pass here, so all DNAT traffic to "luc-*" belongs to a published port.
_PUBLISHED = """  map published {{
    type inet_service : verdict
{ports}  }}
  map published_at {{
    type ipv4_addr . inet_service : verdict
{places}  }}
{chains}  chain taken {{
    type nat hook prerouting priority dstnat - 1
{guests}    iifname != "luc-*" fib daddr type local jump published
  }}
  chain taken_here {{
    type nat hook output priority -101
    ip daddr != 127.0.0.0/8 fib daddr type local jump published
  }}
  chain published {{
    ip daddr . tcp dport vmap @published_at
    tcp dport vmap @published
  }}
  chain answered {{
    type nat hook postrouting priority srcnat - 1
    oifname "luc-*" ct status dnat masquerade
  }}
"""
# Accept traffic that other software translates, such as the published port of a container.
_CLOSED = """  set closed {{
    type ifname
    elements = {{ {devices} }}
  }}
  chain others {{
    ct state {{ established, related }} accept
    ct status dnat accept
    drop
  }}
"""


class Closed(NamedTuple):
    """The `devices` on which this host forwarded nothing before it switched forwarding on for guests.

    `bridges` are the bridges among them. Their bridged frames pass as before.
    """

    devices: tuple[str, ...] = ()
    bridges: tuple[str, ...] = ()


NOTHING = Closed()


def rules_for(
    gateways: dict[str, str],
    hosts: Sequence[str],
    resolver: str,
    *,
    ports: Iterable[int] = HOST_PORTS,
    closed: Closed = NOTHING,
    passing: Sequence[Passing] = (),
) -> str:
    """Build the table. `gateways` maps each bridge to its address/prefix, or to "" without an uplink.

    DNS queries to a gateway go to `resolver` ("" for none). The `hosts` of the LUC listen at `ports`.
    `passing` lists the published ports.
    """
    if not gateways and not closed.devices:
        return NO_RULES
    links = {bridge: IPv4Interface(gateway) for bridge, gateway in gateways.items() if gateway}
    # The address of a published port also leads to a host.
    known = dict.fromkeys((*hosts, *(p.address for p in passing if p.address)))
    near = [host for host in known if ip_address(host).version == 4]
    text = NO_RULES + "table inet luc {\n"
    if closed.devices:
        text += _CLOSED.format(devices=", ".join(f'"{name}"' for name in closed.devices))
    if gateways:
        text += _INPUT.format(port=VXLAN_PORT, members=_lines(_members(hosts)))
    if links:
        text += _LEAVE.format(
            ports=", ".join(map(str, sorted({*ports, VXLAN_PORT}))),
            hosts=", ".join(near) or "127.0.0.1",
            ranges=", ".join(f'"{bridge}" . {link.network}' for bridge, link in links.items()),
        )
    elif gateways:
        text += "  chain leave {\n    drop\n  }\n"
    if links and resolver:
        asked = ", ".join(f'"{bridge}" . {link.ip}' for bridge, link in links.items())
        text += _NAMES.format(gateways=asked, resolver=resolver)
    if passing:
        text += _published(passing, links, near)
    return f"{text}  chain forward {{\n    {_lines(_forward(gateways, closed))}\n  }}\n}}\n"


def _published(passing: Sequence[Passing], links: Mapping[str, IPv4Interface], near: Sequence[str]) -> str:
    chains = {p: f"port{p.port}{'_' * bool(p.address)}{p.address}" for p in passing}
    anywhere = [f"{p.port} : jump {chain}" for p, chain in chains.items() if not p.address]
    somewhere = [f"{p.address} . {p.port} : jump {chain}" for p, chain in chains.items() if p.address]
    return _PUBLISHED.format(
        ports=_elements(anywhere),
        places=_elements(somewhere),
        chains="".join(f"  chain {chain} {{\n{_judged(p, near)}  }}\n" for p, chain in chains.items()),
        guests="".join(
            f'    iifname "luc-{network}" ip saddr {links[bridge].network} tcp dport {p.port} '
            f"ip daddr {{ {p.address or ', '.join(near)} }} jump {chain}\n"
            for p, chain in chains.items()
            for network in p.networks
            if (bridge := f"luc-{network}") in links
        ),
    )


def _judged(port: Passing, near: Sequence[str]) -> str:
    """The rules that admit a port's callers. Guests were already filtered before this chain."""
    if port.callers is None:
        return f"    {_spread(port.to)}\n"
    ranges = collapse_addresses(map(IPv4Network, (*port.callers, *near)))
    callers = ('iifname "luc-*"', f"ip saddr {{ {', '.join(map(str, ranges))} }}")
    return "".join(f"    {caller} {_spread(port.to)}\n" for caller in callers)


def _elements(those: Sequence[str]) -> str:
    return f"    elements = {{ {', '.join(those)} }}\n" if those else ""


def _spread(to: Sequence[str]) -> str:
    """A DNAT rule that spreads new connections over these targets, round robin."""
    if len(to) == 1:
        return f"meta l4proto tcp dnat ip to {to[0]}"
    turns = ", ".join(f"{turn} : {place.replace(':', ' . ')}" for turn, place in enumerate(to))
    return f"meta l4proto tcp dnat ip to numgen inc mod {len(to)} map {{ {turns} }}"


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
        yield "iifname @closed jump others"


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
