"""Checks of the cluster's volumes: unreachable data, and VEs that would lose data in a host failure."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from lucos.agent.context import AgentContext
from lucos.agent.queries.trackers import lineages_of, reports_of, survey_of
from lucos.api.answers import Finding, Status
from lucos.common.errors import LucError
from lucos.common.plain import counted, listed
from lucos.common.texts import parse_toml
from lucos.environments.durability import REPLICATING_HOSTS, has_kept_disks, may_roll_back
from lucos.model import VirtualEnvironment
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.durability import HOST
from lucos.monitoring.doctor.checks.replicas import (
    examine_redundancy,
    examine_replicas,
    examine_store_sites,
    judge_risks,
)
from lucos.volumes.lineage import Lineage, said
from lucos.volumes.messages import VolumesChecked
from lucos.volumes.safety import safety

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
    found = [
        *judge_volumes(agent.node, lineages.values(), reports, hosts - reports.keys()),
        *await asyncio.to_thread(examine_redundancy, agent, agent.members(), survey.snapshots),
        *examine_replicas(agent, vms),
        *await asyncio.to_thread(examine_store_sites, agent, vms),
        *judge_risks(survey.snapshots),
        *judge_ves(agent.node, survey.ves, len(survey.snapshots)),
    ]
    if rest := found[NAMED_MAX:]:
        found[NAMED_MAX:] = [Finding(agent.node, CHECK, Status.WARNING, f"{len(rest)} more", "luc disk ls")]
    return found


def judge_volumes(
    node: str, lineages: Iterable[Lineage], reports: Mapping[str, VolumesChecked], absent: set[str]
) -> Iterator[Finding]:
    losers = []
    for lineage in lineages:
        name, volume = lineage.name, lineage.current
        losers += [each.id for each in lineage.aside if each.state is VolumeState.ASIDE and not each.undoable]
        if volume is None or volume.fresh:
            continue
        if volume.state is VolumeState.LOST and not volume.replicated:
            fix = (
                "join that host again with its disks, or continue with older data: luc start VM --from-store"
            )
            yield Finding(node, CHECK, Status.ERROR, f"{said(name)}: {safety(volume, None, absent)}", fix)
        elif (host := "".join(volume.hosts[-1:])) in absent:
            text = f"{said(name)} is {safety(volume, None, absent)}"
            yield Finding(node, CHECK, Status.WARNING, text, f"bring {host} back")
        elif host and (why := reports[host].failed.get(name)):
            text = f"{said(name)} is only on {host}, which cannot store it now: {why}"
            yield Finding(host, CHECK, Status.WARNING, text, "luc disk ls")
    if losers:
        text = f"{counted(len(losers), 'disk')} with data that no VM has: {listed(losers, 3)}"
        yield Finding(node, CHECK, Status.WARNING, text, "luc disk ls --set-aside")


def judge_ves(node: str, ves: Iterable[VirtualEnvironment], hosts: int) -> Iterator[Finding]:
    """Warn about VEs from earlier releases that would fail over with stale data without having opted in."""
    for ve in ves:
        vms = [
            vm.id for vm in ve.vms if has_kept_disks(vm) and vm.durability == HOST and may_roll_back(ve, vm)
        ]
        if vms := _unasked(ve, vms):
            text = f"{listed(vms, 3)}: after the loss of a host, would restart without what they wrote there"
            fix = f'write durability = "replicated" under [ve] in the file of {ve.name}, then luc apply FILE'
            if hosts < REPLICATING_HOSTS:
                fix = f"luc apply FILE, with the file of {ve.name} as it is: its VMs then wait for their host"
            yield Finding(node, CHECK, Status.WARNING, text, fix)


def _unasked(ve: VirtualEnvironment, vms: list[str]) -> list[str]:
    """The `vms` for which the VE file sets neither `durability` nor `restart_from`."""
    with suppress(LucError):
        file = parse_toml(ve.source) if vms else {}
        if "restart_from" in file.get("reliability", {}) or "durability" in file.get("ve", {}):
            return []
        for group in (group for group in file.get("vm", ()) if "durability" in group):
            numbers = range(1, group["count"] + 1) if "count" in group else [""]
            named = {f"{ve.name}.{group['name']}{number}" for number in numbers}
            vms = [vm for vm in vms if vm not in named]
    return vms
