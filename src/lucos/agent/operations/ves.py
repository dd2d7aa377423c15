"""Operations on virtual environments and fleets."""

from __future__ import annotations

import asyncio
import math
import os
from collections import Counter
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.access.orders import managed, placed, switch
from lucos.access.owners import growth
from lucos.access.owners.rules import masked, rule
from lucos.access.owners.scope import Scope
from lucos.api import requests
from lucos.api.answers import Outcome, VeRow
from lucos.common.errors import InputError, LucError
from lucos.common.plain import listed
from lucos.common.site_commands import at_site
from lucos.control.arguments.selection import for_each
from lucos.control.arguments.ve_files import fleet_from, launched, ve_from
from lucos.control.backup_targets import last_backups_s
from lucos.control.context import Context, Permission
from lucos.control.image_checks import Metadata, check_images, warn_of_firmware, with_hardware, with_memory
from lucos.control.orders import ask_tracker, with_progress
from lucos.control.outdated_hosts import refuse_newer_settings
from lucos.control.queries.listings import ve_rows
from lucos.control.queries.nearness import nearness_of
from lucos.control.queries.trackers import documents_of, lineages_of, survey_of
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation
from lucos.environments.backups.records import TARGETS
from lucos.environments.backups.schedules import schedule_in
from lucos.environments.durability import has_kept_disks
from lucos.environments.messages import (
    ENVIRONMENTS,
    ApplyVe,
    DeployFleet,
    InterruptFleet,
    PlanVe,
    RunVe,
    TagVe,
)
from lucos.environments.ownership import select
from lucos.environments.records.ves import VES
from lucos.environments.rename.specs import likely_renames
from lucos.environments.vefile.update import has_unused_checks
from lucos.environments.workflows.boot_order import checked_after
from lucos.hosts.lans.hosts import check_grants
from lucos.hypervisors.ssh_host_keys import with_host_seed
from lucos.model import Boot, Plan, VirtualEnvironment
from lucos.model.ve.fleet import Fleet
from lucos.model.ve.nearness import Nearness
from lucos.model.ve.proposal import Proposal
from lucos.model.ve.update import MANAGED
from lucos.model.vm.counted import has_devices
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.fields import WITH_OPTION
from lucos.model.vm.template import with_own_identity
from lucos.monitoring.doctor.checks.replicas import examine_replicas
from lucos.sites.copies.approval import approve_standby, check_standby
from lucos.sites.spans import files as spanning
from lucos.sites.spans.coordinator import repeat_in_other_parts
from lucos.sites.spans.schedules import warn_of_unscheduled


@operation(requests.Ves, needs=Permission.LOOK, owners=rule("tags"))
async def ves(context: Context, request: requests.Ves) -> list[VeRow]:
    survey = await survey_of(context.agent)
    if request.tags:
        survey = replace(survey, ves=tuple(select(survey.ves, request.tags)))
    off = [vm for ve in survey.ves for vm in ve.off]
    used_bytes = Counter(await context.agent.image_usage(off) if off else {})
    for name, lineage in (await lineages_of(context.agent)).items() if off else ():
        used_bytes[name] += lineage.current.unsaved_bytes if lineage.current else 0
    return ve_rows(survey, used_bytes, await last_backups_s(context.whole_agent))


# Owners must send a file: a raw record could set fields that a file cannot.
@operation(requests.Run, needs=Permission.OPERATE, owners=rule("file timeout_s", growth.run, ve=None))
async def run(context: Context, request: requests.Run) -> VeRow:
    return await _run(context, await ve_from(context, request.ve, request.file), request.timeout_s)


@operation(
    requests.Launch,
    needs=Permission.OPERATE,
    owners=rule(
        "name cpu memory_mib disk_gib publish lan restart ssh_keys tags timeout_s ipv6 pool devices "
        + " ".join(WITH_OPTION),
        growth.launch,
        image=Scope.base_image,
    ),
)
async def launch(context: Context, request: requests.Launch) -> VeRow:
    return await _run(context, await launched(context, request), request.timeout_s)


async def _run(context: Context, described: VirtualEnvironment, timeout_s: float | None) -> VeRow:
    async def is_new() -> bool:
        with suppress(LucError):
            return await VES.record(context.agent, described.name) is None
        return False

    ve, new = await asyncio.gather(checked(context, with_host_seed(described)), is_new())
    if await spanning.spans_sites(context, ve):
        return await spanning.run(context, ve, timeout_s)
    about = {ve.name, f"{ve.name}.*"}
    outcomes = await placed(context, lambda c: RunVe(c, ve), about, timeout_s)
    await approve_standby(context, ve)
    nodes = tuple(sorted({o.node for o in outcomes}))
    row = VeRow(ve.name, "running", len(ve.vms), len(outcomes), nodes)
    if new:
        await _warn_of_waiting(context, ve)
        return replace(row, owner=context.caller.owner, tags=ve.tags or ())
    with suppress(LucError):  # the operation itself has succeeded
        if record := await VES.get(context.agent, ve.name):  # a previously stopped VE keeps its owner
            await _warn_of_waiting(context, ve, record)
            return replace(row, owner=record.owner, tags=record.tags or ())
    return row


@operation(
    requests.Deploy,
    needs=Permission.OPERATE,
    interruptible=True,
    owners=rule("file count", growth.deploy, fleet=None),
)
async def deploy(context: Context, request: requests.Deploy) -> list[Outcome]:
    fleet = await fleet_from(context, request.fleet, request.file, request.count)
    ve = await checked(context, with_host_seed(fleet.ve))
    if ve.sites:
        raise InputError("a fleet cannot span sites", hint="start the file with luc run, or take sites out")
    question = partial(DeployFleet, fleet=Fleet(ve, fleet.rollout))
    try:
        outcomes = await placed(context, question, {ve.name})
    except (asyncio.CancelledError, ConnectionError):
        context.agent.runtime.deliver(ENVIRONMENTS, InterruptFleet(ve.name), "api")
        raise
    await approve_standby(context, ve)
    return outcomes


@operation(
    requests.Plan,
    needs=Permission.OPERATE,
    reads=True,
    owners=rule("file keep_stopped reimage", growth.plan, ve=None),
)
async def plan(context: Context, request: requests.Plan) -> Proposal:
    ve = (
        await ve_from(context, request.ve, request.file, dry_run=True) if request.ve or request.file else None
    )
    ve = ve and await checked(context, ve)
    return await plan_checked(context, ve, keep_stopped=request.keep_stopped, reimage=request.reimage or ())


async def plan_checked(
    context: Context, ve: VirtualEnvironment | None, *, keep_stopped: bool, reimage: tuple[str, ...] = ()
) -> Proposal:
    if ve and await spanning.spans_sites(context, ve):
        return await spanning.plan(context, ve, keep_stopped=keep_stopped, reimage=reimage)
    return await proposal_for(context, ve, keep_stopped=keep_stopped, reimage=reimage)


async def proposal_for(
    context: Context,
    ve: VirtualEnvironment | None,
    *,
    keep_stopped: bool = False,
    reimage: tuple[str, ...] = (),
) -> Proposal:
    question = partial(PlanVe, ve=ve, keep_stopped=keep_stopped, reimage=reimage)
    answer = await ask_tracker(context, question, {ve.name} if ve else set())
    assert answer.proposal
    return answer.proposal


@operation(
    requests.Apply,
    needs=Permission.OPERATE,
    owners=rule("file plan timeout_s revision keep_stopped reimage", growth.apply, ve=None),
)
async def apply(context: Context, request: requests.Apply) -> list[Outcome]:
    if (plan := request.plan) is None:
        raise InputError("apply needs a plan", hint="send the `plan` that the operation plan answers")
    described = await ve_from(context, request.ve, request.file, warn=False)
    ve = await checked(context, with_host_seed(described), warn=False)
    outcomes = await apply_checked(context, ve, plan, request)
    if not ve.source.startswith(MANAGED):  # else its rollout approves it
        await approve_standby(context, ve)
    return outcomes


async def apply_checked(
    context: Context, ve: VirtualEnvironment, plan: Plan, request: requests.Apply
) -> list[Outcome]:
    if await spanning.spans_sites(context, ve):
        return await spanning.apply(context, ve, plan, request)
    about = {ve.name, f"{ve.name}.*", *(step.action.vm for step in plan.actions)}
    if any(isinstance(step.action, Boot) for step in plan.actions):
        for likely in likely_renames(await VES.get(context.agent, ve.name), ve):
            await context.warn(ve.name, f"{likely}; luc trash restore ve {ve.name} brings {likely.old} back")
    outcomes = await placed(
        context,
        lambda c: ApplyVe(c, ve, plan, request.revision, request.keep_stopped, request.reimage or ()),
        about,
        request.timeout_s,
    )
    await _warn_of_waiting(context, ve)
    return with_own_site(context, outcomes, request.reimage or ())


def with_own_site(context: Context, outcomes: list[Outcome], reimaged: tuple[str, ...]) -> list[Outcome]:
    """Each site has its own trash, so the command that brings a boot disk back names the site."""
    if not (reimaged and context.agent.sites.federated):
        return outcomes
    return [replace(it, note=at_site(it.note, context.agent.sites.name)) for it in outcomes]


@operation(requests.Suspend, needs=Permission.OPERATE, owners=rule("tags", growth.keep, ve=Scope.ve))
async def suspend(context: Context, request: requests.Suspend) -> list[Outcome]:
    act = partial(switch, context, "suspend")
    return await for_each(context, request.ve, request.tags, act)


@operation(requests.TagVe, needs=Permission.OPERATE, owners=rule("add remove", ve=Scope.ve))
async def tag_ve(context: Context, request: requests.TagVe) -> Outcome:
    await repeat_in_other_parts(context, request.ve, request)
    question = partial(TagVe, ve=request.ve, add=request.add, remove=request.remove)
    outcomes = await managed(context, question, {request.ve})
    await warn_of_unscheduled(context, request.ve)
    return outcomes[0]


async def missing_backup_target(context: Context, ve: VirtualEnvironment) -> str:
    """Why the VE's schedule can make no backup, or ""."""
    if schedule := schedule_in(ve.source):
        names = [TARGETS.value(record).name for record in await TARGETS.records(context.whole_agent)]
        if not names:
            return "the cluster has no backup target"
        if schedule.target and schedule.target not in names:
            return f"no backup target is called {schedule.target}"
    return ""


async def warn_of_cpus(context: Context, ve: VirtualEnvironment) -> None:
    """Warn if a VM has more CPUs than any host. Such a VM runs, so its file stays valid."""
    largest = max(ve.vms, key=lambda vm: vm.cpu, default=None)
    if largest and largest.cpu > (context.agent.config.host.cpus or os.cpu_count() or 1):
        hosts = (await survey_of(context.agent)).snapshots.values()
        most = math.ceil(max((h.node.capacity.cpu_pct + h.others.cpu_pct for h in hosts), default=0) / 100)
        if 0 < most < largest.cpu:
            text = f"{largest.id} asks for {largest.cpu} CPUs, and the largest host has {most}"
            await context.warn(largest.id, f"{text}; it runs more slowly than with cpu = {most}")


async def _warn_of_waiting(
    context: Context, ve: VirtualEnvironment, record: VirtualEnvironment | None = None
) -> None:
    """Warn about VMs with a `restart` policy that are not replicated for lack of hosts."""
    if not any(vm.waits_for_host for vm in ve.vms):
        return
    with suppress(LucError):  # the operation itself has succeeded
        vms = (record or await VES.get(context.agent, ve.name) or replace(ve, vms=())).vms
        if waiting := [
            vm.id for vm in vms if vm.waits_for_host and has_kept_disks(vm) and vm.durability != REPLICATED
        ]:
            text = (
                f"{listed(waiting, 3)}: not replicated, as the cluster has too few hosts. "
                'A VM whose host is lost waits for it; durability = "host" restarts it with older data'
            )
            await context.warn(ve.name, text)


async def checked(
    context: Context,
    ve: VirtualEnvironment,
    *,
    warn: bool = True,
    is_edit: bool = False,
    coming: Metadata | None = None,
) -> VirtualEnvironment:
    """Validate a VE against the cluster, and fill in its VMs' default memory and hardware.

    Raises if a referenced object is missing, or if a batch job has the VE's name.
    `coming` describes images that have not arrived yet.
    """
    await refuse_newer_settings(context.whole_agent, ve.vms)
    await check_grants(context.whole_agent, ve)
    for vm in (vm for vm in ve.vms if vm.devices and ve.reliability.checkpoint_memory):
        raise InputError(has_devices(vm.id, "have its memory saved"), hint="take checkpoint_memory out")
    await check_standby(context, ve)
    if warn:
        if not is_edit:
            await warn_of_cpus(context, ve)
        if has_unused_checks(ve):
            await context.warn(ve.name, "check and [update] have no effect without each_site in [ve]")
        if why := await missing_backup_target(context, ve):
            await context.warn(ve.name, f"{ve.name} gets no backups: {why}; luc backup target add adds one")
        for lack in examine_replicas(context.agent, ve.vms):
            await context.warn(ve.name, f"{lack.text} ({lack.fix})")
    if is_edit:  # the images and VEs that it leaves unchanged may be gone
        return ve
    if ve.after:
        ve = replace(ve, after=checked_after(ve, await documents_of(context.agent, VES)))
    await check_name(context, ve.name)
    return await fitted_to_images(context, ve, warn=warn, coming=coming)


async def fitted_to_images(
    context: Context, ve: VirtualEnvironment, *, warn: bool, coming: Metadata | None = None
) -> VirtualEnvironment:
    checking = check_images(context.agent, ve.vms, coming)
    known = await (with_progress(context, checking, {vm.image for vm in ve.vms}) if warn else checking)
    if warn:
        await warn_of_firmware(context.agent, ve.vms, context.emit, known)
    vms = await with_memory(context.agent, ve.vms, known)
    vms = tuple(with_own_identity(vm, known.get(vm.image, {})) for vm in vms)
    return replace(ve, vms=await with_hardware(context.agent, vms, known))


@operation(requests.Near, needs=Permission.LOOK, owners=rule(work=masked, ve=Scope.ve))
async def near(context: Context, request: requests.Near) -> Nearness:
    return await nearness_of(context.agent, request.ve)
