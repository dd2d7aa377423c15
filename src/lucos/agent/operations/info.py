"""The operation `info`: the details of one object."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.actors import address
from lucos.agent.operations.edits.subject import whole_of
from lucos.agent.operations.volumes import disks
from lucos.api import requests
from lucos.api.answers import Info, VmRow
from lucos.common.errors import UnknownObject
from lucos.control.arguments.ve_files import file_of
from lucos.control.backup_targets import last_backups_s
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.power_states import power_records
from lucos.control.queries.data_at_risk import ClusterRedundancy, risk_facts, stopped_redundancy
from lucos.control.queries.description import AGENT, Describe
from lucos.control.queries.filter_drops import filter_drops
from lucos.control.queries.listings import node_rows, ve_rows, vm_rows, ways_to
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.control.queries.vjobs import vjobs_of
from lucos.control.roster import NAMES, forgotten
from lucos.control.table import operation
from lucos.environments.durability import volumes_of
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, instances_of, known_vms, resolve_vm, unknown
from lucos.environments.records.ves import revision_of
from lucos.model import Detail
from lucos.model.vm.data_disk import OF_DISK
from lucos.sites.copies.lag import standby_facts
from lucos.sites.spans.routing import span_facts
from lucos.volumes.records import DISKS


@operation(requests.Info, needs=Permission.LOOK, owners=rule(name=Scope.spelling))
async def info(context: Context, request: requests.Info) -> Info:
    """Describe an object. A data disk matches `NAME+disk`, or its plain name if no other object has it."""
    name = request.name.removesuffix(OF_DISK)
    try:
        found = await _describe(context, request.name)
        return found if context.may(Permission.OPERATE) else _without_secrets(found)
    except UnknownObject:
        known = [record.disk.name for record in await documents_of(context.agent, DISKS)]
        if name not in known:
            if name == request.name:
                raise
            raise unknown("disk", name, known) from None
    facts: dict[str, Detail] = {}
    for row in await disks(context, requests.Disks()):
        if row.name == name:
            facts = {
                "size": f"{round(row.size_mib / 1024, 3):g} GiB" if row.size_mib else "",
                "image": row.image,
                "vm": row.vm or "none",
            }
            facts |= {"pool": row.pool} if row.pool else {}
            facts |= {"node": row.node, "in store": f"{row.room_mib:.1f} MiB"}
            facts |= {"owner": row.owner, "tags": list(row.tags)}
            facts |= {"degraded": row.at_risk} if row.at_risk else {}
            if row.node:
                facts |= await risk_facts(
                    context.agent, row.vm, row.node, name, names=[name + OF_DISK], at_risk=bool(row.at_risk)
                )
    return Info("disk", name, facts=facts)


def _without_secrets(found: Info) -> Info:
    """Remove the cloud-init settings, the VE's files, and the revision, which is a digest of both.

    `user_data` often contains passwords, and the ssh host keys derive from `host_seed`.
    """
    spec = found.spec and replace(found.spec, cloud_init=None)
    return replace(found, spec=spec, file="", files={}, revision="")


async def _describe(context: Context, name: str) -> Info:
    """Describe the VE, host, job or VM with this name."""
    survey = await survey_of(context.agent)
    rows = vm_rows(survey, stopped=await stopped_redundancy(context.agent, survey))
    members = [*survey.members, *context.agent.members()]
    met = {member.node for member in members}
    if name.startswith("@") and name[1:] not in met and met.issuperset(survey.silent) and not survey.error:
        record = await context.agent.roster.record(NAMES.key(name[1:]))
        members += forgotten([record] if record else [], met)
    is_host = any(member.node == name.removeprefix("@") for member in members)
    power = await power_records(context.agent) if is_host and not survey.error else {}
    nodes = {row.name: row for row in node_rows(survey, members, power)}
    nodes = {} if context.caller.confined_to else nodes
    # As in rules: @h1 is the host, also where a VE is called h1.
    ve = None if name.startswith("@") else find_ve(survey, name)
    name = name.removeprefix("@")
    if ve is not None:
        backups_s = await last_backups_s(context.whole_agent)
        row = next(r for r in ve_rows(survey, backups_s=backups_s) if r.name == name)
        mine = tuple(r for r in rows if r.ve == name)
        facts = ways_to(ve, context.agent.config.agent.listen)
        facts |= await standby_facts(context.whole_agent, ve)
        if ve.is_part:
            facts |= await span_facts(context, name)
        if name in nodes:
            facts["also"] = f"a host is called {name}, too: luc info @{name} shows it"
        file = await file_of(context, await whole_of(context, ve))
        return Info(
            "ve",
            name,
            row,
            constraints=ve.constraints,
            vms=mine,
            facts=facts,
            file=file.text,
            revision=revision_of(ve),
            files=file.files,
            rules_for_all=file.rules_for_all,
            drops=await filter_drops(context.whole_agent, instances_of(survey, name).values()) or UNSET,
        )
    if name in nodes:
        facts = {}
        if name in survey.snapshots:
            described = await call(context.agent, address(name, AGENT), Describe, 3.0)
            facts = described.facts
            if strangers := survey.snapshots[name].strangers:
                facts["other_vms"] = [f"{vm.spec.id} ({vm.state})" for vm in strangers]
        here = tuple(r for r in rows if r.node == name)
        return Info("node", name, nodes[name], vms=here, facts=facts)
    vjobs = await vjobs_of(context)
    if name in vjobs:
        mine = tuple(r for r in rows if r.ve == name)
        return Info("vjob", name, vjobs[name], vms=mine)
    known = [*known_vms(survey), *nodes, *(v.name for v in survey.ves), *vjobs]
    if name not in known and not any(vm.partition(".")[2] == name for vm in known):
        raise unknown("VM, VE, vjob or host", name, known)
    vm = resolve_vm(survey, name)
    vm_row = next((r for r in rows if r.id == vm), None)  # none while it waits for a host
    return await _describe_vm(context, survey, vm, vm_row)


async def _describe_vm(context: Context, survey: Surveyed, vm: str, vm_row: VmRow | None) -> Info:
    running = instances_of(survey).get(vm)
    spec = running.spec if running else next(v for e in survey.ves for v in e.vms if v.id == vm)
    facts: dict[str, Detail] = {}
    recorded = spec
    if ve := find_ve(survey, spec.ve):
        facts = ways_to(ve, context.agent.config.agent.listen, vm)
        facts |= await standby_facts(context.whole_agent, ve)
        recorded = next((each for each in ve.vms if each.id == vm), spec)
    facts |= {"protected": "yes"} if recorded.protected else {}
    facts |= {"notes": recorded.notes} if recorded.notes else {}
    if vm_row is None:
        facts["node"] = f"none that answers; luc info {spec.ve} shows the state of its VE"
    elif vm_row.node and not spec.adopted:
        risk = vm_row.at_risk or ClusterRedundancy(survey.snapshots).vm_risk(spec)
        facts |= await risk_facts(
            context.agent, vm, vm_row.node, names=volumes_of([spec]), at_risk=bool(risk)
        )
    drops = await filter_drops(context.whole_agent, [running] if running else [])
    return Info("vm", vm, vm_row, spec, spec.constraints, facts=facts, drops=drops or UNSET)
