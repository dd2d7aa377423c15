"""Says between which hosts the traffic of VMs is encrypted, and where it crosses sites in plain text."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from lucos.api.answers import Finding, Status
from lucos.common.errors import LucError
from lucos.networks.encryption import Keys, encrypts, endpoint_of
from lucos.overlay import Member

_NAMED_MAX = 8


def judge_encryption(
    keys: Keys, members: Iterable[Member], trouble: LucError | None, *, configured: bool = True
) -> list[Finding]:
    """Findings on VM traffic encryption. `configured`: the host's configuration sets `encrypt`."""
    me = keys.me
    found = _judged(keys, members, trouble, configured) if me.encrypt else ()
    return [Finding(me.node, "encryption", status, text, fix) for status, text, fix in found]


def _judged(
    keys: Keys, members: Iterable[Member], trouble: LucError | None, configured: bool
) -> Iterator[tuple[Status, str, str]]:
    me = keys.me
    hosts = [keys.hosts.get(m.node) or endpoint_of(m) for m in members if m.present and m.node != me.node]
    encrypted = {host.node for host in hosts if encrypts(me, host)}
    plain = [host for host in hosts if host.node not in encrypted]
    chosen = {host.node for host in plain if host.site != me.site}
    if trouble:
        text = f"VMs may not reach {_names(encrypted)}, as WireGuard fails: {trouble.message}"
        yield Status.ERROR, text, trouble.hint
    elif keys.relay and not (hosts and me.relay in keys.agreements):
        address, port = keys.relay
        what = f"{port}/udp" if me.relay in keys.agreements else f"{port}/tcp"
        text = f"this host is behind NAT, and does not reach its relay {me.relay} at {address}, port {what}"
        yield Status.ERROR, text, f"on {me.relay}: start its agent, and open {port}/tcp and {port}/udp"
    elif waiting := {
        h.node for h in hosts if h.node in encrypted and keys.next_hop(h) not in keys.agreements
    }:
        text = f"VMs do not reach {_names(waiting)}: no keys are exchanged yet"
        yield Status.ERROR, text, "journalctl -u luc-agent | grep keys"
    elif encrypted:
        yield Status.OK, f"the traffic of VMs is encrypted to {_names(encrypted)}", ""
    for relay in sorted({host.relay for host in (me, *hosts)} - {""}):
        behind = _names(host.node for host in (me, *hosts) if host.relay == relay)
        yield Status.OK, f"{relay} relays for {behind}, behind NAT", ""
    if chosen and configured:
        yield Status.OK, f"the traffic of VMs is plain to {_names(chosen)}: neither host wants to encrypt", ""
    elif chosen:
        text = f"the traffic of VMs is plain to {_names(chosen)}: this host's configuration lacks `encrypt`"
        setting = 'set encrypt = "between-sites" under [network] in /etc/luc/agent.toml'
        yield Status.WARNING, text, f"open {me.port}/udp between the sites, {setting}, and restart luc-agent"
    if near := {host.node for host in plain} - chosen:
        yield Status.OK, f"the traffic of VMs is plain within the site, to {_names(near)}", ""


def _names(nodes: Iterable[str]) -> str:
    names = sorted(nodes)
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more or "other sites"
