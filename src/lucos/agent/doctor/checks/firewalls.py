"""Whether another firewall of this host drops packets to and from VMs, as Docker's and ufw's do."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from shutil import which

from lucos.agent.doctor.findings import ok, warning
from lucos.api.answers import Finding
from lucos.hostnet.lan_bridges import ip
from lucos.hostnet.taps import lan_bridge

_BRIDGED = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


def check_forwarding() -> Iterator[Finding]:
    """Runs only if this host routes packets for VMs, or filters the frames of its LAN bridges."""
    if not which("nft"):
        return
    routed = "masquerade" in _nft("list", "table", "inet", "luc")
    needed = ['iifname "luc-*"', 'oifname "luc-*"'] if routed else []
    if _BRIDGED.exists() and int(_BRIDGED.read_text()):
        needed += [f'iifname "{bridge}" oifname "{bridge}"' for bridge in _lan_bridges()]
    if not needed:
        return
    listed = json.loads(_nft("-j", "list", "chains") or "{}").get("nftables", ())
    chains = [entry["chain"] for entry in listed if "chain" in entry]
    closed = [c for c in chains if c.get("hook") == "forward" and c.get("policy") == "drop"]
    yield from [finding for chain in closed for finding in _closed(chain, needed)] or [
        ok("packets reach VMs")
    ]


def _closed(chain: dict[str, str], needed: Iterable[str]) -> Iterator[Finding]:
    family, table, name = chain["family"], chain["table"], chain["name"]
    rules = _nft("list", "table", family, table)
    missing = [way for way in needed if not re.search(rf"{re.escape(way)}.* accept", rules)]
    if missing:
        text = f"the chain {name} of the nftables table {family} {table} drops packets to and from VMs"
        yield warning(
            text, "; ".join(f"nft insert rule {family} {table} {name} '{way} accept'" for way in missing)
        )


def _lan_bridges() -> Iterator[str]:
    """The primary names of the LAN bridges, which are the ones that firewalls match."""
    for link in ip("link", "show", "type", "bridge"):
        if any(name.startswith(lan_bridge("")) for name in (link["ifname"], *link.get("altnames", ()))):
            yield link["ifname"]


def _nft(*arguments: str) -> str:
    """The output of `nft`; "" if it fails."""
    return subprocess.run(["nft", *arguments], capture_output=True, text=True, check=False).stdout
