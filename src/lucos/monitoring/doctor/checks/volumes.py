"""Checks of the cluster's volumes: unreachable data, and VEs that would lose data in a host failure."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping

from lucos.api.answers import Finding, Status
from lucos.common.errors import LucError
from lucos.common.plain import counted, listed
from lucos.compat.durability_check import judge_ves
from lucos.control.agent import AgentContext
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.control.queries.trackers import lineages_of, reports_of, survey_of
from lucos.model.lifecycle import VolumeState
from lucos.monitoring.doctor.checks.replicas import (
    examine_redundancy,
    examine_replicas,
    examine_store_sites,
    judge_risks,
)
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.messages import VolumesChecked

CHECK = "volumes"
NAMED_MAX = 20


async def examine_volumes(agent: AgentContext) -> list[Finding]:
    """Check volumes and replicas. Skipped if the registry is unreachable, which another check reports."""
    try:
        survey, lineages = await survey_of(agent), await lineages_of(agent)
    except LucError:
        return []
    hosts = {host for lineage in lineages.values() for volume in lineage.volumes for host in volume.hosts}
    reports = await reports_of(agent, hosts & survey.snapshots.keys())
    vms = [vm for ve in survey.ves for vm in ve.on]
    reachable = survey.snapshots.keys() - (hosts - reports.keys())
    redundancy = ClusterRedundancy(survey.snapshots, lineages.values(), reachable=reachable)
    found = [
        *judge_volumes(agent.node, lineages.values(), reports, redundancy),
        *await asyncio.to_thread(examine_redundancy, agent, agent.members(), survey.snapshots),
        *examine_replicas(agent, vms),
        *await asyncio.to_thread(examine_store_sites, agent, vms),
        *judge_risks(survey.snapshots),
        *judge_ves(agent.node, survey.ves, sum(not each.node.witness for each in survey.snapshots.values())),
    ]
    if rest := found[NAMED_MAX:]:
        found[NAMED_MAX:] = [Finding(agent.node, CHECK, Status.WARNING, f"{len(rest)} more", "luc disk ls")]
    return found


def judge_volumes(
    node: str,
    lineages: Iterable[Lineage],
    reports: Mapping[str, VolumesChecked],
    redundancy: ClusterRedundancy,
) -> Iterator[Finding]:
    losers = []
    for lineage in lineages:
        name, volume = lineage.name, lineage.current
        losers += [
            each.id for each in lineage.trash if each.state is VolumeState.ASIDE and each.is_unexpected
        ]
        for lone in filter(None, (redundancy.degraded_volume(each.image) for each in lineage.trash)):
            yield Finding(node, CHECK, Status.WARNING, lone.text, lone.fix)
        if volume is None or volume.fresh:
            continue
        if degraded := redundancy.degraded_volume(name):
            lost = volume.state is VolumeState.LOST and not volume.replica
            yield Finding(node, CHECK, Status.ERROR if lost else Status.WARNING, degraded.text, degraded.fix)
        if (host := "".join(volume.hosts[-1:])) not in reports:
            continue
        if why := reports[host].failed.get(name):
            text = f"{display_name(name)} is only on {host}, which cannot store it now: {why}"
            yield Finding(host, CHECK, Status.WARNING, text, "luc disk ls")
        elif volume.came_from and not volume.replicated:
            text = (
                f"{display_name(name)} came from {volume.came_from}, "
                f"and is only on {host} until its first upload"
            )
            yield Finding(host, CHECK, Status.WARNING, text, "luc events shows the upload")
    if losers:
        text = f"{counted(len(losers), 'disk')} with data that no VM has: {listed(losers, 3)}"
        fix = "keep each with luc trash restore disk ID --as NAME, or delete it with luc trash rm ID"
        yield Finding(node, CHECK, Status.WARNING, text, fix)
