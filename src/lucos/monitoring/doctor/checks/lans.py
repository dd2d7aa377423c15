"""Checks that the configured LANs are ready for VMs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from lucos.api.answers import Finding
from lucos.common.errors import Refused
from lucos.hostnet.lan_bridges import ip, presence
from lucos.hostnet.taps import lan_bridge
from lucos.monitoring.doctor.findings import ok, warning


def check_lans(lans: Mapping[str, str]) -> Iterator[Finding]:
    known = {name for link in ip("link", "show") for name in (link["ifname"], *link.get("altnames", ()))}
    for lan, device in lans.items():
        if lan_bridge(lan) in known:
            yield ok(f"VMs can be on {lan}, at {device}")
            continue
        why = "the agent has made no bridge"
        fix = "luc events says why; systemctl restart luc-agent tries again"
        try:
            presence(device)
        except Refused as refused:
            why, fix = refused.message, refused.hint
        yield warning(f"VMs cannot be on the LAN {lan}: {why}", fix)
