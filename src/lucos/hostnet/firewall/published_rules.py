"""The part of the host's table that passes connections to published ports on to VMs.

They are masqueraded, so that the VM's replies return through this host.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Interface, IPv4Network, collapse_addresses

from lucos.actors.links import Passing

# Frames between VMs never pass here, so all DNAT traffic to "luc-*" belongs to a published port.
_PUBLISHED = """  map published {{
    type nf_proto . inet_proto . inet_service : verdict
{ports}  }}
  map published_at {{
    type ipv4_addr . inet_proto . inet_service : verdict
{places}  }}
{chains}  chain taken {{
    type nat hook prerouting priority dstnat - 1
{guests}    iifname != "luc-*" fib daddr type local jump published
  }}
  chain taken_here {{
    type nat hook output priority -101
    ip daddr != 127.0.0.0/8 fib daddr type local jump published
    ip6 daddr != ::1 fib daddr type local jump published
  }}
  chain published {{
    ip daddr . meta l4proto . th dport vmap @published_at
    meta nfproto . meta l4proto . th dport vmap @published
  }}
  chain answered {{
    type nat hook postrouting priority srcnat - 1
    oifname "luc-*" ct status dnat masquerade
  }}
"""


def published_rules(
    passing: Sequence[Passing],
    links: Mapping[str, IPv4Interface],
    near: Sequence[str],
    addresses: Sequence[str],
) -> str:
    """The DNAT rules for the published ports in `passing`.

    `links` has the gateway of each bridge with an uplink, and `near` the agents' IPv4 addresses. `addresses`
    adds the hosts' other addresses. Those may repeat at other sites, so they are not trusted as source
    addresses.
    """
    chains = {p: f"port{p.port}_{p.protocol}_{p.address or _family(p)}" for p in passing}
    keys = {p: f"{p.address or _family(p)} . {p.protocol} . {p.port} : jump {chains[p]}" for p in passing}
    return _PUBLISHED.format(
        ports=_elements([key for p, key in keys.items() if not p.address]),
        places=_elements([key for p, key in keys.items() if p.address]),
        chains="".join(f"  chain {chain} {{\n{_judged(p, near)}  }}\n" for p, chain in chains.items()),
        guests="".join(
            f'    iifname "luc-{network}" ip saddr {links[bridge].network} {p.protocol} dport {p.port} '
            f"ip daddr {{ {p.address or ', '.join(addresses)} }} jump {chain}\n"
            for p, chain in chains.items()
            for network in p.networks
            if (bridge := f"luc-{network}") in links
        ),
    )


def _family(port: Passing) -> str:
    return "ipv6" if port.ipv6 else "ipv4"


def _judged(port: Passing, near: Sequence[str]) -> str:
    """The rules that admit a port's callers. Guests were already filtered before this chain."""
    if port.callers is None:
        return f"    {_spread(port)}\n"
    ranges = collapse_addresses(map(IPv4Network, (*port.callers, *near)))
    callers = ('iifname "luc-*"', f"ip saddr {{ {', '.join(map(str, ranges))} }}")
    return "".join(f"    {caller} {_spread(port)}\n" for caller in callers)


def _elements(those: Sequence[str]) -> str:
    return f"    elements = {{ {', '.join(those)} }}\n" if those else ""


def _spread(port: Passing) -> str:
    """A DNAT rule that spreads new connections over the port's VMs, round robin."""
    dnat = f"meta l4proto {port.protocol} dnat {'ip6' if port.ipv6 else 'ip'} to"
    if len(port.to) == 1:
        return f"{dnat} {port.to[0]}"
    turns = ", ".join("{} : {} . {}".format(turn, *target_of(place)) for turn, place in enumerate(port.to))
    return f"{dnat} numgen inc mod {len(port.to)} map {{ {turns} }}"


def target_of(place: str) -> tuple[str, int]:
    """The address and port of an entry of `Passing.to`."""
    address, _, port = place.rpartition(":")
    return address.strip("[]"), int(port)
