"""Limits of what VMs send and receive: a table of nftables that drops what is too much."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.actors.links import Rate
from lucos.hypervisors.taps import lan_tap, ve_tap

_NO_RULES = "table bridge luc_rate\ndelete table bridge luc_rate\n"
_TABLE = """table bridge luc_rate {{
{chains}  chain sent {{
    type filter hook prerouting priority filter
    iifname vmap {{ {sent} }}
  }}
  chain received {{
    type filter hook postrouting priority filter
    oifname vmap {{ {received} }}
  }}
}}
"""


def rate_rules(rates: Iterable[Rate]) -> str:
    """The table, as `nft -f` takes it. The kernel lets a second's worth pass at once."""
    chains = ""
    jumps: dict[str, list[str]] = {"sent": [], "received": []}
    for number, rate in enumerate(rates):
        taps = [*([ve_tap(rate.mac)] if rate.mac else []), *map(lan_tap, rate.lan_macs)]
        for way, found in jumps.items():
            chains += (
                f"  chain {way}{number} {{ limit rate over {rate.mbps * 125_000} bytes/second drop; }}\n"
            )
            found += [f'"{tap}" : jump {way}{number}' for tap in taps]
    maps = {way: ", ".join(found) for way, found in jumps.items()}
    return _NO_RULES + (_TABLE.format(chains=chains, **maps) if chains else "")
