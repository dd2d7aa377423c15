"""Counts what peers outside send to VMs through this host, and reports it to the rule `near`.

The kernel counts in sets of a fixed size, which the agent reads and empties for each report. Only answered
connections count, so a flood of SYNs from forged addresses moves no VM. The table is apart from the
firewall: VMs keep their network if it cannot be loaded.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from shutil import which
from typing import Any, NamedTuple

from lucos.common.errors import LucError, OperationFailed
from lucos.hostnet.programs import run
from lucos.hostnet.traffic.handshakes import TIMING_RULES, Handshakes
from lucos.networks.traffic import FLOWS_MAX, REPORT_S, Flow, TrafficReport

log = logging.getLogger("lucos.links")

CONNECTIONS_MAX = 2048
"""Maximum connections per IP version in one report. Packets of further connections are summed by port."""

_NO_TABLE = "table inet luc_traffic\ndelete table inet luc_traffic\n"
_SETS = ("peers_ip", "peers_ip6", "further", "servers", "further_servers")
# An `update` of a full set ends its rule, and the next rule counts the packet.
_FAMILY = """  set peers_{ip} {{
    type ifname . inet_service . {address} . inet_service; flags dynamic; size {size};
  }}
  chain from_client_{ip} {{
    meta l4proto {{ tcp, udp }} \
update @peers_{ip} {{ oifname . {port} . {ip} saddr . th sport counter }} accept
  }}
  chain to_client_{ip} {{
    meta l4proto udp iifname . {port} . {ip} daddr . th dport @peers_{ip} accept
    meta l4proto udp update @peers_{ip} {{ iifname . {port} . {ip} daddr . th dport counter }} accept
  }}
"""
# A client may send a single UDP packet, which passes before its answer. So the first answer counts for it.
_TABLE = """table inet luc_traffic {{
{timing}{families}  set further {{ type ifname . inet_service; flags dynamic; size 4096; }}
  set servers {{ type ifname . ipv4_addr . inet_service; flags dynamic; size {size}; }}
  set further_servers {{ type ifname; flags dynamic; size 4096; }}
  chain from_client {{
    jump from_client_ip
    jump from_client_ip6
    meta l4proto {{ tcp, udp }} update @further {{ oifname . {port} counter }}
  }}
  chain to_client {{
    jump to_client_ip
    jump to_client_ip6
    meta l4proto udp update @further {{ iifname . {port} counter }}
  }}
  chain from_server {{
    meta l4proto {{ tcp, udp }} update @servers {{ oifname . ip saddr . th dport counter }} accept
    meta l4proto {{ tcp, udp }} update @further_servers {{ oifname counter }}
  }}
  chain translated {{
    oifname "luc-*" ct direction original meta l4proto tcp ct status assured goto from_client
    oifname "luc-*" ct direction original meta l4proto udp ct status seen-reply goto from_client
    iifname "luc-*" ct direction reply meta l4proto udp goto to_client
  }}
  chain counting {{
    type filter hook postrouting priority srcnat - 10
    ct status & (snat | dnat) == snat | dnat goto translated
  }}
  chain counting_uplinks {{
    type filter hook forward priority filter + 10
    oifname "luc-*" iifname != "luc-*" ct direction reply ct status & (snat | dnat) == snat goto from_server
  }}
}}
"""
_PORT = "ct original proto-dst"
TRAFFIC_RULES = _NO_TABLE + _TABLE.format(
    timing=TIMING_RULES,
    families="".join(
        _FAMILY.format(ip=ip, address=address, port=_PORT, size=CONNECTIONS_MAX)
        for ip, address in (("ip", "ipv4_addr"), ("ip6", "ipv6_addr"))
    ),
    port=_PORT,
    size=CONNECTIONS_MAX,
)


class Count(NamedTuple):
    """The packet count of one connection. Without a `peer`, the sum for all that overflowed the set."""

    network: int
    port: int
    peer: str
    packets: int


class TrafficMeter:
    def __init__(self, report: Callable[[TrafficReport], None]) -> None:
        self._report = report
        self._ves: Mapping[int, str] | None = None
        self._task: asyncio.Task[None] | None = None

    async def follow(self, ves: Mapping[int, str]) -> None:
        """Report the traffic of these VEs, by network."""
        before, self._ves = self._ves, ves
        if ves and not before:
            self._task = asyncio.create_task(self._keep_reporting())
        elif not ves and before != {}:  # an earlier agent may have left the table
            await self.close()
            if which("nft"):
                await run("nft", "-f", "-", given=_NO_TABLE)

    async def close(self) -> None:
        if self._task:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _keep_reporting(self) -> None:
        handshakes, output = None, ""
        try:
            handshakes = Handshakes()
        except OSError as error:
            log.warning("round trips to clients are not measured: nflog: %s", error)
        try:
            while True:  # again after another program has deleted the table
                try:
                    await _nft("-f", "-", given=TRAFFIC_RULES)
                except LucError as error:
                    if output != (output := error.message):
                        log.warning("the traffic of VMs is not counted: %s", output)
                    await asyncio.sleep(REPORT_S)
                else:
                    with suppress(LucError):
                        await self._report_until_failure(handshakes)
        finally:
            if handshakes:
                handshakes.close()

    async def _report_until_failure(self, handshakes: Handshakes | None) -> None:
        clock = asyncio.get_running_loop().time
        since_s = clock()
        while True:
            await asyncio.sleep(REPORT_S)
            listed = await _nft("-j", "list table inet luc_traffic")
            counts = list(_counts(listed))
            if counts:
                await _nft("; ".join(f"flush set inet luc_traffic {name}" for name in _SETS))
            span_s, since_s = clock() - since_s, clock()
            if flows := flows_of(counts, self._ves or {}, handshakes.take() if handshakes else {}):
                self._report(TrafficReport(span_s, flows))


async def _nft(*arguments: str, given: str = "") -> str:
    output, errors = await run("nft", *arguments, given=given)
    if errors:
        raise OperationFailed(f"nftables: {errors.strip()}")
    return output


def _counts(listed: str) -> Iterator[Count]:
    for entry in json.loads(listed)["nftables"]:
        name = entry.get("set", {}).get("name")
        for element in entry["set"].get("elem", ()) if name in _SETS else ():
            key, packets = element["elem"]["val"], element["elem"]["counter"]["packets"]
            device, *rest = key["concat"] if isinstance(key, dict) else (key,)
            fields: tuple[Any, ...] = (0, *rest, "") if name.endswith("servers") else (*rest, "")
            port, peer, *_ = fields
            if network := re.fullmatch(r"luc-(\d+)h?", device):
                yield Count(int(network[1]), port, peer and str(ip_address(peer)), packets)


def flows_of(counts: list[Count], ves: Mapping[int, str], rtts_s: Mapping[str, float]) -> tuple[Flow, ...]:
    """Sum the connections of each peer. Only the `FLOWS_MAX` busiest flows keep their peer."""
    packets: Counter[tuple[str, int, str]] = Counter()
    connections: Counter[tuple[str, int, str]] = Counter()
    known = [count.packets for count in counts if count.peer]
    usual_packets = sum(known) / len(known) if any(known) else 1
    for count in counts:
        if count.network in ves:
            key = ves[count.network], count.port, count.peer
            packets[key] += count.packets
            connections[key] += 1 if count.peer else max(1, round(count.packets / usual_packets))
    for key in [key for key, _ in packets.most_common() if key[2]][FLOWS_MAX:]:
        packets[*key[:2], ""] += packets.pop(key)
        connections[*key[:2], ""] += connections.pop(key)
    return tuple(
        Flow(*key, rtts_s.get(key[2], 0.0), connections[key], packets[key]) for key in sorted(packets)
    )
