"""Checks that the cluster has enough hosts and sites for the VEs' replicas, and for cross-site failover."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from lucos.api.answers import Finding, Status
from lucos.cluster.disk_service import disks_dir
from lucos.cluster.etcd.health import missing_members
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.member_plan import majority
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.control.agent import AgentContext
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.disks.service import control
from lucos.environments.durability import has_kept_disks
from lucos.model import VmSpec
from lucos.model.vm.durability import REPLICATED
from lucos.overlay import Member
from lucos.overlay.members import Status as MemberStatus
from lucos.resources.messages import Snapshot
from lucos.storage import protocol

CHECK = "replicas"


def examine_replicas(agent: AgentContext, vms: Collection[VmSpec]) -> list[Finding]:
    sites = {m.node: m.site for m in agent.members() if m.status is not MemberStatus.LEFT}
    voters = known_voters(agent.config)
    witnesses = [member.node for member in agent.members() if member.witness]
    return [*judge_replicas(agent.node, vms, sites, voters, witnesses)]


def examine_store_sites(agent: AgentContext, vms: Collection[VmSpec]) -> list[Finding]:
    """Check that images are on two sites; blocks. Skipped if the disk service or the registry is down."""
    if any(vm.other_site for vm in vms) and len({m.site for m in agent.members() if not m.witness}) > 1:
        with suppress(LucError):
            sites = control.ask(disks_dir(agent.config), protocol.StoreSites())
            return judge_store_sites(agent.node, vms, sites)
    return []


def judge_store_sites(node: str, vms: Collection[VmSpec], sites: Collection[str] | None) -> list[Finding]:
    """Warn if images are on one site only. `sites` hold all images; None for manually configured stores."""
    apart = [vm.id for vm in vms if vm.other_site]
    if sites is None or len(sites) > 1 or not apart:
        return []
    text = f"{listed(apart, 3)}: images are not yet on two sites, so a restart may wait for a lost site"
    return [Finding(node, CHECK, Status.WARNING, text, "hosts copy them by themselves; luc doctor, later")]


def examine_redundancy(
    agent: AgentContext, members: Collection[Member], snapshots: Mapping[str, Snapshot]
) -> list[Finding]:
    """Report faults of the registry, store and drives; blocks. It asks the voters directly."""
    found = [("registry", it.text, it.command) for it in missing_members(agent.config, members)]
    degraded = ClusterRedundancy(snapshots).faults()
    found += [("redundancy", it.text, it.fix) for it in degraded if it.part != "registry"]
    return [Finding(agent.node, check, Status.WARNING, text, fix) for check, text, fix in found]


def judge_risks(snapshots: Mapping[str, Snapshot]) -> Iterator[Finding]:
    """Warn about degraded VMs, grouped by host and cause."""
    fix = "luc disk ls shows how far a new replica is; if none is being made: luc doctor --all"
    for host, snapshot in sorted(snapshots.items()):
        for why in sorted({view.at_risk for view in snapshot.vms} - {""}):
            vms = [view.instance.spec.id for view in snapshot.vms if view.at_risk == why]
            yield Finding(host, CHECK, Status.WARNING, f"{listed(vms, 3)}: degraded: {why}", fix)


def judge_replicas(
    node: str,
    vms: Collection[VmSpec],
    sites: Mapping[str, str],
    voters: Collection[str],
    witnesses: Collection[str] = (),
) -> Iterator[Finding]:
    """Warn about too few hosts or sites. `sites` has each host's site, and `voters` lists the voters."""

    def warning(ids: list[str], text: str, fix: str) -> Finding:
        return Finding(node, CHECK, Status.WARNING, f"{listed(ids, 3)}: {text}", fix)

    replicated = [vm for vm in vms if vm.durability == REPLICATED and has_kept_disks(vm)]
    apart = [vm.id for vm in replicated if vm.other_site]
    storing = [site for host, site in sites.items() if host not in witnesses]
    if replicated and len(storing) < 2:
        text = "degraded, as the cluster has no other host for a replica"
        yield warning(
            [vm.id for vm in replicated], text, "luc cluster invite adds a host, which then gets one"
        )
    elif apart and len({*storing}) < 2:
        fix = "luc cluster invite, and add --site NAME to the command that it prints"
        yield warning(apart, "degraded, as the cluster has no other site for a replica", fix)
    elif apart and (counted := Counter(sites[host] for host in voters if host in sites).most_common(1)):
        site, seats = counted[0]
        if len(voters) - seats < majority(len(voters)):
            there = f"the site {site}" if site else "the hosts without a site"
            text = f"no VM restarts by itself after the loss of {there}, as the registry would lose quorum"
            fix = (
                "add a witness (luc cluster join --witness) or hosts of a third site until no site has "
                "most voters; or luc cluster recover after the loss"
            )
            yield warning(apart, text, fix)
