"""Network limits and shares of VMs.

nftables drops traffic over a limit. For shares, it writes each VM's class into the priority of its packets,
and HTB queues them on the host's interfaces: tc-htb(8).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from lucos.actors.links import Rate
from lucos.hostnet.programs import read, run
from lucos.hostnet.taps import lan_tap, ve_tap

_HANDLE = "4c00"
_LINK_CLASS, _HOST_CLASS, _FIRST_VM_CLASS = 1, 2, 3
# A class sends at least one packet per round, and with segmentation offload a packet is this large.
_PACKET_BYTES = 64 << 10
_TURN_MAX_BYTES = 8 << 20
_QUEUE_MS = 20

_NO_RULES = "".join(f"table {kind} luc_rate\ndelete table {kind} luc_rate\n" for kind in ("bridge", "inet"))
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
# Routing replaces the priority of a packet, and keeps its mark.
_ROUTED = """table inet luc_rate {{
  chain routed {{
    type filter hook forward priority filter
    meta priority set meta mark map {{ {} }}
  }}
}}
"""


def rate_rules(rates: Sequence[Rate]) -> str:
    """The tables, as `nft -f` takes them. The kernel allows a burst of one second's traffic."""
    chains, marks = "", []
    jumps: dict[str, list[str]] = {"sent": [], "received": []}
    for number, rate in enumerate(rates, _FIRST_VM_CLASS):
        taps = [*([ve_tap(rate.mac)] if rate.mac else []), *map(lan_tap, rate.lan_macs)]
        for way, found in jumps.items():
            rules = f"limit rate over {rate.mbps * 125_000} bytes/second drop; " if rate.mbps else ""
            if rate.shares and way == "sent":
                mark = f"0x{_HANDLE}{number:04x}"
                rules += f'meta mark set {mark} meta priority set "{_class(number)}"; '
                marks.append(f'{mark} : "{_class(number)}"')
            chains += f"  chain {way}{number} {{ {rules}}}\n"
            found += [f'"{tap}" : jump {way}{number}' for tap in taps]
    maps = {way: ", ".join(found) for way, found in jumps.items()}
    routed = _ROUTED.format(", ".join(marks)) if marks else ""
    return _NO_RULES + (_TABLE.format(chains=chains, **maps) if chains else "") + routed


class Queues:
    """The HTB queues of the interfaces in `link_mbps`. Failures go to `complain`, and VMs run on."""

    def __init__(self, link_mbps: Mapping[str, int], complain: Callable[[str], None]) -> None:
        self._link_mbps = link_mbps
        self._complain = complain
        self._shares: list[int] | None = None

    async def arrange(self, rates: Sequence[Rate]) -> None:
        shares = [rate.shares for rate in rates if rate.shares]
        if shares == self._shares:
            return
        if shares and not self._link_mbps and not self._shares:
            self._complain("network_shares have no effect here: set link_mbps under [network] in agent.toml")
        have = {each["dev"] for each in await read("tc", "qdisc", "show") if each["handle"] == f"{_HANDLE}:"}
        want = self._link_mbps if shares else {}
        lines = [f"qdisc del dev {device} root" for device in have - want.keys()]
        for device, mbps in want.items():
            if device not in have:  # unlike `replace`, `add` keeps an administrator's own queue
                lines.append(f"qdisc add dev {device} root handle {_HANDLE}: htb default {_HOST_CLASS}")
            lines += _classes(device, mbps, shares)
        if lines and (output := (await run("tc", "-force", "-batch", "-", given="\n".join(lines)))[1]):
            self._complain(
                f"network_shares may have no effect on {', '.join(want)}: tc: {output.splitlines()[0]}"
            )
        self._shares = shares


def _classes(device: str, mbps: int, of_vms: list[int]) -> Iterator[str]:
    """The HTB classes. Each has a guaranteed part of the link, and borrows the rest in proportion."""
    shares, bytes_per_ms = [max(of_vms), *of_vms], mbps * 125
    change, most = f"class replace dev {device}", f"ceil {mbps}mbit cburst {max(bytes_per_ms, 1600)}"
    whole = f"rate {mbps}mbit burst {max(bytes_per_ms, 1600)} {most} quantum {_PACKET_BYTES}"
    yield f"{change} parent {_HANDLE}: classid {_class(_LINK_CLASS)} htb {whole}"
    queue_bytes = max(_QUEUE_MS * bytes_per_ms, 8 * _PACKET_BYTES)
    for number, share in enumerate(shares, _HOST_CLASS):
        turn_bytes = min(_PACKET_BYTES * share // min(shares), _TURN_MAX_BYTES)
        part = f"rate {max(mbps * 1000 * share // sum(shares), 8)}kbit {most} quantum {turn_bytes}"
        yield f"{change} parent {_class(_LINK_CLASS)} classid {_class(number)} htb {part}"
        yield f"qdisc replace dev {device} parent {_class(number)} bfifo limit {queue_bytes}"


def _class(number: int) -> str:
    return f"{_HANDLE}:{number:x}"
