"""Clamps the TCP segment size (MSS) of guests to the MTU of their network.

Windows ignores the MTU that DHCP names, and a bridge drops longer frames without a word. Each end of a
connection sends what the other's SYN allows, so both SYNs are clamped. The kernel only lowers the value.
"""

from __future__ import annotations

from collections.abc import Iterable

from lucos.actors.links import Segment
from lucos.hostnet.taps import ve_taps

NO_RULES = "table bridge luc_mss\ndelete table bridge luc_mss\n"

# The headers of IP and TCP, without options (RFC 6691).
_HEADERS_BYTES = {"ip": 40, "ip6": 60}
_TABLE = """table bridge luc_mss {{
  chain sent {{
    type filter hook prerouting priority filter
    tcp flags & syn == syn jump clamp_sent
  }}
  chain received {{
    type filter hook postrouting priority filter
    tcp flags & syn == syn jump clamp_received
  }}
  chain clamp_sent {{
{sent}  }}
  chain clamp_received {{
{received}  }}
}}
"""


def mss_rules(segments: Iterable[Segment]) -> str:
    """The MSS clamping table, as input for `nft -f`."""
    clamps = [
        f'"{ve_taps(segment.network)}" ether type {family} '
        f"tcp option maxseg size set {segment.mtu - headers_bytes}\n"
        for segment in segments
        if segment.own
        for family, headers_bytes in _HEADERS_BYTES.items()
    ]
    if not clamps:
        return NO_RULES
    sent, received = ("".join(f"    {way} {clamp}" for clamp in clamps) for way in ("iifname", "oifname"))
    return NO_RULES + _TABLE.format(sent=sent, received=received)
