"""Whether another firewall of this host drops packets to and from VMs, as Docker, ufw and firewalld do."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from shutil import which
from typing import NamedTuple

from lucos.api.answers import Finding
from lucos.common.child_processes import run_program
from lucos.hostnet.lan_bridges import ip
from lucos.hostnet.taps import lan_bridge
from lucos.monitoring.doctor.findings import ok, warning

_BRIDGED = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
_CHAIN = re.compile(r"^\tchain (\S+) \{\n(.*?)^\t\}", re.MULTILINE | re.DOTALL)
_DEVICES = re.compile(r'([io])ifname (!= )?("[^"]*"|\{[^}]*\})')
_NO_CONDITION = re.compile(r'\b(counter( packets \d+ bytes \d+)?|log|(prefix|comment) "[^"]*"|level \w+)')
_VERDICT = re.compile(r'\b(accept|drop|return|jump|goto|reject|xt target "?REJECT"?)(?: (.*))?$')
_VE = "luc-*"


class Flow(NamedTuple):
    """New connections from one device to another. "" is a NIC of the host."""

    source: str
    target: str

    def __str__(self) -> str:
        return " ".join(f'{side}ifname "{device}"' for side, device in zip("io", self, strict=True) if device)


def check_forwarding() -> Iterator[Finding]:
    """Runs only if this host routes packets for VMs, or filters the frames of its LAN bridges."""
    if not which("nft"):
        return
    routed = "masquerade" in _nft("list", "table", "inet", "luc")
    needed = [Flow(_VE, ""), Flow("", _VE)] if routed else []
    if _BRIDGED.exists() and int(_BRIDGED.read_text()):
        needed += [Flow(bridge, bridge) for bridge in _lan_bridges()]
    if not needed:
        return
    listed = json.loads(_nft("-j", "list", "chains") or "{}").get("nftables", ())
    chains = [entry["chain"] for entry in listed if "chain" in entry]
    foreign = [c for c in chains if c.get("hook") == "forward" and c["table"].partition("_")[0] != "luc"]
    findings = [finding for chain in foreign for finding in _closed(chain, needed)]
    yield from findings or [ok("packets reach VMs")]


def _closed(chain: dict[str, str], needed: Iterable[Flow]) -> Iterator[Finding]:
    family, table, name = chain["family"], chain["table"], chain["name"]
    chains = dict(_CHAIN.findall(_nft("list", "table", family, table)))
    blocked = [flow for flow in needed if (_verdict(chains, name, flow) or chain["policy"]) != "accept"]
    if blocked and table == "firewalld":  # it overwrites or refuses rules that others insert
        fixes = [*map(_firewalld_fix, blocked), "firewall-cmd --reload"]
        yield warning("firewalld rejects packets to or from VMs", "; ".join(fixes))
    elif blocked:
        text = f"the chain {name} of the nftables table {family} {table} drops packets to and from VMs"
        yield warning(
            text, "; ".join(f"nft insert rule {family} {table} {name} '{flow} accept'" for flow in blocked)
        )


def _verdict(chains: Mapping[str, str], name: str, flow: Flow) -> str:
    """Follow the flow through a chain. Returns "" if no rule decides."""
    for line in chains.get(name, "").splitlines():
        rule = _NO_CONDITION.sub("", line).strip()
        found = _VERDICT.search(rule)
        if not found or not _matches(rule[: found.start()], flow, partly=found[1] in ("accept", "jump")):
            continue
        if found[1] not in ("jump", "goto"):
            return "" if found[1] == "return" else found[1]
        if (verdict := _verdict(chains, found[2], flow)) or found[1] == "goto":
            return verdict
    return ""


def _matches(conditions: str, flow: Flow, *, partly: bool) -> bool:
    """Whether a rule matches the flow. `partly` ignores extra conditions in a rule that names our device.

    The author of such a rule knows about the VMs.
    """
    rest = _DEVICES.sub("", conditions).strip()
    # Only connections to published ports come from a NIC, and those are translated.
    whole, named = not rest or (rest == "ct status dnat" and not flow.source), False
    for side, negated, patterns in _DEVICES.findall(conditions):
        device = flow.source if side == "i" else flow.target
        listed = any(fnmatchcase(device, pattern) for pattern in re.findall(r'"([^"]*)"', patterns))
        if listed == bool(negated):
            if device:
                return False
            whole = False
        named |= listed
    return whole or (partly and named)


def _firewalld_fix(flow: Flow) -> str:
    if not flow.source:
        return "sed -i 's/^StrictForwardPorts=.*/StrictForwardPorts=no/' /etc/firewalld/firewalld.conf"
    if flow.source == _VE:  # our own table still protects the host
        return "firewall-cmd --permanent --zone=trusted --change-interface=luc-+"
    # The zone "trusted" would open the host to the whole LAN.
    zone = f"$(firewall-cmd --get-zone-of-interface={flow.source} || firewall-cmd --get-default-zone)"
    change = "firewall-cmd --permanent --zone=$zone"
    return f"zone={zone}; {change} --add-interface={flow.source}; {change} --add-forward"


def _lan_bridges() -> Iterator[str]:
    """The primary names of the LAN bridges, which are the ones that firewalls match."""
    for link in ip("link", "show", "type", "bridge"):
        if any(name.startswith(lan_bridge("")) for name in (link["ifname"], *link.get("altnames", ()))):
            yield link["ifname"]


def _nft(*arguments: str) -> str:
    """The output of `nft`; "" if it fails."""
    return run_program("nft", *arguments, check=False).stdout
