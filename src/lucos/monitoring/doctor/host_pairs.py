"""Finds faults between two hosts from the observations of both."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from lucos.api.answers import Finding, Status
from lucos.cluster.etcd.releases import UPGRADE, registry_release, too_old
from lucos.cluster.member_plan import seats_wanted
from lucos.control.config import REGISTRY_PEER_PORT, REGISTRY_PORT
from lucos.control.queries.examination import About, Sight
from lucos.hostnet.firewall.host_rules import VXLAN_PORT
from lucos.hypervisors.settings import DISKS_PORT
from lucos.monitoring.doctor.checks.policy import judge_policies
from lucos.networks.underlay import WIREGUARD_BYTES
from lucos.resources.host.symptoms import CLOCK_OFF_S, SET_CLOCK

CLOCK_LOW_S = 1.0
CLOCK_HIGH_S = 30.0
REFUSED = "refused"
_UNITS = {
    f"{DISKS_PORT}/tcp": "luc-disks",
    f"{REGISTRY_PORT}/tcp": "luc-registry",
    f"{REGISTRY_PEER_PORT}/tcp": "luc-registry",
}


class CheckedHost(NamedTuple):
    name: str
    address: str


class Visit(NamedTuple):
    """`here` is our view of the other host, `there` its view of us (None if it did not answer).

    `packet_bytes` is the expected MTU between the two. `behind_s` is how far its clock is behind ours.
    `wireguard_port` is the other host's, if VXLAN between the two goes through WireGuard.
    """

    other: CheckedHost
    here: Sight
    there: Sight | None = None
    about: About | None = None
    behind_s: float = 0.0
    packet_bytes: int = 0
    membership_port: int = 0
    wireguard_port: int = 0


def judge_visits(
    me: CheckedHost, mine: About, visits: Sequence[Visit], *, wrong_clock: bool = False
) -> list[Finding]:
    """The findings from this host's connectivity tests with other hosts.

    `wrong_clock`: this host knows that its clock differs from most others.
    """
    if not visits:
        return []
    met = {visit.other.name: visit.about for visit in visits if visit.about is not None}
    everybody = {me.name: mine, **met}
    return [
        *_ways(me, visits),
        *_clocks(me, [visit for visit in visits if visit.about is not None], wrong_clock),
        *_versions(me, everybody),
        *_processors(me, everybody),
        *_registries(me, everybody),
        *_boards(everybody),
        *judge_policies(me.name, {name: about.policy for name, about in everybody.items()}),
    ]


def judge_stopped(nodes: Iterable[str]) -> list[Finding]:
    """Warn of members whose agents were stopped."""
    text = "it was stopped, or its host is off: other hosts soon start those of its VMs that may be restarted"
    fix = "systemctl start luc-agent on {0}; luc host rm {0} if it is permanently lost"
    return [Finding(node, "agent", Status.WARNING, text, fix.format(node)) for node in nodes]


def judge_voters(node: str, releases: Mapping[str, str], voters: Collection[str]) -> list[Finding]:
    """Warn if the cluster has too few voters for its size. `releases` has each host's etcd version."""
    if len(voters) >= seats_wanted(len(releases)):
        return []
    few = f"the registry is on only {len(voters)} of {len(releases)} hosts"
    unable, needed = too_old(releases, voters), registry_release(releases, voters)
    found = []
    for host in unable:
        text = f"{few}: the etcd {releases[host]} of {host} cannot join the registry's etcd {needed}"
        found.append(Finding(host, "registry", Status.WARNING, text, f"upgrade {host}: {UPGRADE}"))
    fix = "wait a minute after a host has joined or left; then luc events names the cause"
    return found or [Finding(node, "registry", Status.WARNING, few, fix)]


def _ways(me: CheckedHost, visits: Sequence[Visit]) -> list[Finding]:
    found: list[Finding] = []
    for visit in visits:
        if visit.there is None:
            found.append(_silent(me, visit))
        else:
            found += _way(me, visit.other, visit, visit.here.closed, visit.there)
            found += _way(visit.other, me, visit, visit.there.closed, visit.here)
    if found:
        return found
    names = ", ".join(visit.other.name for visit in visits)
    return [Finding(me.name, "network", Status.OK, f"every port is open both ways: {names}")]


def _silent(me: CheckedHost, visit: Visit) -> Finding:
    other = visit.other
    if visit.here.closed:
        told = ", ".join(f"{port} {why}" for port, why in visit.here.closed.items())
        fix = f"systemctl restart luc-agent there; luc host rm {other.name} if it is permanently lost"
        return Finding(other.name, "network", Status.ERROR, f"does not answer {me.name}: {told}", fix)
    text = f"{other.name} can be reached and does not answer: maybe it cannot reach {me.name}"
    return Finding(me.name, "network", Status.ERROR, text, _open(other))


def _open(source: CheckedHost) -> str:
    """The nftables command that admits `source`, for Debian's default firewall."""
    family = "ip6" if ":" in source.address else "ip"
    return (
        f"nft insert rule inet filter input {family} saddr {source.address} "
        f"meta l4proto '{{ tcp, udp }}' th dport '{{ {VXLAN_PORT}, 7410-7415 }}' accept"
    )


def _way(
    source: CheckedHost, target: CheckedHost, visit: Visit, closed: dict[str, str], heard: Sight
) -> Iterable[Finding]:
    """Findings for one direction, from the `closed` TCP ports of `target` and the datagrams it received."""
    blocked = dict(closed)
    if not heard.membership:
        blocked[f"{visit.membership_port}/udp"] = "nothing comes"
    if heard.packet_bytes == 0 and visit.wireguard_port:
        blocked[f"{visit.wireguard_port}/udp"] = (
            f"nothing comes through WireGuard, or to {VXLAN_PORT}/udp in it"
        )
    elif heard.packet_bytes == 0:
        blocked[f"{VXLAN_PORT}/udp"] = "nothing comes"
    if blocked:
        told = ", ".join(f"{port} ({why})" for port, why in blocked.items())
        idle = all(why == REFUSED for why in blocked.values())
        units = dict.fromkeys(_UNITS.get(port, "luc-agent") for port in blocked)
        fix = f"systemctl restart {' '.join(units)}" if idle else _open(source)
        yield Finding(target.name, "network", Status.ERROR, f"{source.name} does not reach {told}", fix)
    if 0 < heard.packet_bytes < visit.packet_bytes:
        around_bytes = WIREGUARD_BYTES if visit.wireguard_port else 0
        longest_bytes = heard.packet_bytes + around_bytes
        text = (
            f"packets from {source.name} of more than {longest_bytes} bytes are lost, "
            f"though the MTU is {visit.packet_bytes + around_bytes}: connections of VMs will hang"
        )
        fix = (
            f"ip link set mtu {longest_bytes} dev DEVICE, where DEVICE has {target.address}; "
            "then systemctl restart luc-agent"
        )
        yield Finding(target.name, "mtu", Status.ERROR, text, fix)


def _clocks(me: CheckedHost, visits: Sequence[Visit], wrong_clock: bool) -> list[Finding]:
    found = []
    for visit in visits:
        off_s = abs(visit.behind_s)
        if off_s >= CLOCK_LOW_S:
            status = Status.ERROR if off_s >= CLOCK_HIGH_S else Status.WARNING
            wrong, right, behind = visit.other, me, visit.behind_s > 0
            if wrong_clock and off_s >= CLOCK_OFF_S:
                wrong, right, behind = right, wrong, not behind
            text = f"{off_s:.0f} s {'behind' if behind else 'ahead of'} {right.name}"
            found.append(Finding(wrong.name, "clocks", status, text, SET_CLOCK))
    if found or not visits:
        return found
    most_s = max(abs(visit.behind_s) for visit in visits)
    return [
        Finding(me.name, "clocks", Status.OK, f"the clocks of hosts differ by {most_s * 1000:.0f} ms at most")
    ]


def _grouped(everybody: dict[str, About], field: str) -> dict[str, list[str]]:
    """Group the hosts by their value of `field`, the largest group first."""
    groups: dict[str, list[str]] = {}
    for name, about in everybody.items():
        if value := getattr(about, field):
            groups.setdefault(value, []).append(name)
    return dict(sorted(groups.items(), key=lambda group: -len(group[1])))


def _told(groups: dict[str, list[str]]) -> str:
    return "; ".join(f"{value} on {', '.join(names)}" for value, names in groups.items())


def _versions(me: CheckedHost, everybody: dict[str, About]) -> list[Finding]:
    groups = _grouped(everybody, "version")
    if len(groups) < 2:
        return [Finding(me.name, "versions", Status.OK, f"luc {_told(groups)}")]
    fix = "luc cluster upgrade FILE.deb, on a host with the newest"
    return [Finding(me.name, "versions", Status.WARNING, f"luc {_told(groups)}", fix)]


def _processors(me: CheckedHost, everybody: dict[str, About]) -> list[Finding]:
    told = _told(_grouped(everybody, "processor")) or "of unknown kind"
    if len(vendors := _grouped(everybody, "vendor")) < 2:
        return [Finding(me.name, "processors", Status.OK, told)]
    text = f"VMs that use KVM cannot migrate between {_told(vendors)}"
    return [Finding(me.name, "processors", Status.WARNING, text, "a rule fence(VMS, HOSTS) keeps them apart")]


def _boards(everybody: dict[str, About]) -> Iterable[Finding]:
    """Report duplicate SMBIOS UUIDs (cheap boards, cloned machines), which libvirt takes for one host."""
    fix = (
        "sed -i '/^host_uuid *=/d' /etc/libvirt/libvirtd.conf && "
        'echo "host_uuid = \\"$(cat /proc/sys/kernel/random/uuid)\\"" >>/etc/libvirt/libvirtd.conf && '
        "systemctl restart libvirtd"
    )
    for board, names in _grouped(everybody, "board").items():
        first, *others = sorted(names)
        for name in others:
            text = f"it has the UUID {board}, as {first} has: libvirt migrates no VM between them"
            yield Finding(name, "board", Status.ERROR, text, fix)


def _registries(me: CheckedHost, everybody: dict[str, About]) -> list[Finding]:
    groups = _grouped(everybody, "registry")
    if len(groups) < 2:
        return []
    apart = "; ".join(", ".join(names) for names in groups.values())
    text = f"hosts keep separate registries, so that one does not know the VEs of another: {apart}"
    fix = "run luc cluster leave, then luc cluster join, on the hosts with the wrong registry"
    return [Finding(me.name, "registry", Status.ERROR, text, fix)]
