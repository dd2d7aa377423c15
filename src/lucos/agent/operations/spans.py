"""Operations on the sites of a VE, and on this site's part."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.orders import placed
from lucos.access.owners import parts as owned
from lucos.access.owners.admission import admitted
from lucos.access.owners.ledger import accounts_of, take_names
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.agent.operations.ves import checked, missing_backup_target, proposal_for, with_own_site
from lucos.api import requests
from lucos.common.errors import InputError, Refused, Stale
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, ApplyVe
from lucos.environments.records.spans import SPANS, Span, check_not_moving, part_of
from lucos.environments.records.ves import VES
from lucos.environments.validation import checked_ve
from lucos.environments.workflows.parts import LeaveSpan, RecordSpan
from lucos.model import Outcome, VirtualEnvironment, VmSpec
from lucos.model.ve.departure import Departure
from lucos.model.ve.proposal import Proposal
from lucos.model.ve.span import MEMBERS_MAX, PartState, PartVm, SpanRef
from lucos.model.vm.near import site_in
from lucos.networks.underlay import spanning_mtu
from lucos.registry.releases import all_upgraded
from lucos.sites.handover import arrival, departure
from lucos.sites.handover.command import SiteMigration, empty_sites
from lucos.sites.handover.span_cell import shrink_everywhere
from lucos.sites.networks.hooks import spans_changed
from lucos.sites.spans.images import missing_images
from lucos.sites.spans.members import add_member, drop_members
from lucos.volumes.records import DISKS

_step = partial(operation, needs=Permission.OPERATE, local=True, forwarded=True)
"""Only a coordinating agent sends a step, never a client over HTTPS."""


@operation(requests.AddSite, needs=Permission.OPERATE, owners=rule("member", ve=Scope.ve))
async def add_site(context: Context, request: requests.AddSite) -> list[str]:
    home, _, name = request.ve.rpartition("/")
    if home:
        return await SiteMigration(context, home, requests.Migrate(name, request.member)).add_site()
    return [*(await add_member(context, request.ve, request.member)).members]


@operation(
    requests.DropSite,
    needs=Permission.OPERATE,
    owners=rule("members", ve=Scope.ve, lost=None),
    always_audited=True,
)
async def drop_site(context: Context, request: requests.DropSite) -> list[str]:
    sites, before = request.members.lower().split(","), await SPANS.get(context.agent, request.ve)
    if not (request.lost or context.caller.confined_to):
        await empty_sites(context, request.ve, sites)
    if before and not await SPANS.record(context.agent, request.ve):  # the migration has ended the span
        return [site for site in before.members if site not in sites]
    members = await drop_members(context, request.ve, sites, lost=request.lost)
    if after := await SPANS.get(context.agent, request.ve):
        await shrink_everywhere(context.whole_agent, after)
    return members


@_step(requests.GetPart, needs=Permission.LOOK, owners=rule("disks", ve=owned.own_or_free))
async def get_part(context: Context, request: requests.GetPart) -> PartState:
    agent = context.agent
    span, part = await SPANS.get(agent, request.ve), await VES.get(agent, request.ve)
    state = PartState(mtu=spanning_mtu(agent.members()))
    if part:
        vms = {
            v.id: PartVm(v.interface.mac if v.interface else "", v.uuid, v.memory_mib, v.protected)
            for v in part.vms
        }
        state = replace(state, span=SpanRef(part.span.id if part.span else ""), vms=vms, stopped=not part.on)
    if span:
        ref = SpanRef(span.id, span.revision, span.temporary or UNSET)
        state = replace(state, span=ref, members=span.members, pending=span.pending, moving=span.moving)
    state = replace(state, moves_whole=await all_upgraded(context.whole_agent))
    return replace(state, disks=tuple([disk for disk in request.disks if await DISKS.record(agent, disk)]))


@_step(requests.PlanPart, owners=rule("ve keep_stopped reimage", owned.plan), reads=True)
async def plan_part(context: Context, request: requests.PlanPart) -> Proposal:
    _span_in(context, request.ve)
    return await proposal_for(
        context,
        _own_part(context, request.ve),
        keep_stopped=request.keep_stopped,
        reimage=request.reimage or (),
    )


@_step(
    requests.RecordPart,
    owners=rule("ve pending revision vms dry_run", owned.record, booted=None, migrating=None),
    recorded=False,
)
async def record_part(context: Context, request: requests.RecordPart) -> list[str]:
    agent, ve, dry_run = context.whole_agent, request.ve, request.dry_run
    span = replace(_span_in(context, ve), pending=request.pending, booted=request.booted)
    span = replace(span, migrating=request.migrating if context.may(Permission.GOVERN) else ())
    if request.booted:
        checked_ve(VirtualEnvironment(ve.name, tuple(map(_without_rules, request.booted))))
    if not await SPANS.record(agent, ve.name):
        await check_name(context, ve.name)
    part = await VES.get(agent, ve.name)
    if dry_run and part and not part.vms and part.owner != ve.owner:  # it has missed `luc give`
        hint = f"luc give {agent.sites.name}/{ve.name} {ve.owner} corrects that"
        raise Refused(f"{ve.name} still has its former owner here", hint=hint)
    async with AsyncExitStack() as held:
        if not part:
            if context.caller.confined_to or ve.owner in await accounts_of(agent):
                await held.enter_async_context(admitted(agent, ve.owner, [ve.name], {}, dry_run=dry_run))
            elif not dry_run:
                await take_names(agent, {ve.name})
        record = partial(RecordSpan, span=span, revision=request.revision, vms=request.vms, dry_run=dry_run)
        await call(agent, ENVIRONMENTS, record, ACTION_TIMEOUT_S)
    if dry_run:
        return await missing_images(context, ve)
    spans_changed(agent)
    return []


@_step(requests.ApplyPart, owners=rule("ve plan timeout_s revision keep_stopped reimage", owned.apply))
async def apply_part(context: Context, request: requests.ApplyPart) -> list[Outcome]:
    name, wanted = request.ve.name, _span_in(context, request.ve)
    if (span := await SPANS.get(context.agent, name)) is None or span.revision != wanted.revision:
        raise Stale(f"another command has changed {name} meanwhile", hint="run luc plan again")
    check_not_moving(span.moving)
    part = _own_part(context, request.ve)
    # `after` may name VEs that only other members have.
    part = replace(await checked(context, replace(part, after=UNSET), warn=False), after=part.after)
    here = context.agent.sites.name
    if part.vms and context.caller.from_site != here and (why := await missing_backup_target(context, part)):
        await context.warn(
            name, f"{here}/{name} gets no backups: {why}; see luc --site {here} backup target ls"
        )
    question = partial(
        ApplyVe,
        ve=part,
        plan=request.plan,
        revision=request.revision,
        keep_stopped=request.keep_stopped,
        reimage=request.reimage or (),
    )
    outcomes = await placed(context, question, {name, f"{name}.*"}, request.timeout_s)
    return with_own_site(context, outcomes, request.reimage or ())


@_step(requests.DetachPart, owners=rule("revision vms", ve=Scope.ve), recorded=False)
async def detach_part(context: Context, request: requests.DetachPart) -> None:
    leave = partial(LeaveSpan, ve=request.ve, revision=request.revision, vms=request.vms)
    await call(context.agent, ENVIRONMENTS, leave, ACTION_TIMEOUT_S)
    spans_changed(context.agent)


@_step(requests.DescribePart, recorded=False)
async def describe_part(context: Context, request: requests.DescribePart) -> Departure:
    return await departure.describe(context, request.ve, request.vms)


@_step(requests.CheckPart, reads=True)
async def check_part(context: Context, request: requests.CheckPart) -> dict[str, str]:
    _span_in(context, request.ve)
    return await arrival.check_part(context, request)


@_step(requests.SendPart)
async def send_part(context: Context, request: requests.SendPart) -> list[Outcome]:
    return await departure.send_part(context, request)


def _without_rules(vm: VmSpec) -> VmSpec:
    return replace(vm, constraints=(), near=UNSET)


def _span_in(context: Context, ve: VirtualEnvironment) -> Span:
    members = (*(ve.sites or ()),)
    if not (ve.span and ve.is_part) or context.agent.sites.name not in members[:MEMBERS_MAX]:
        raise InputError(f"{ve.name} does not span this site", hint="send a VE file with sites to apply")
    # Rules and ports may still name VMs that `luc rm` has removed.
    checked_ve(VirtualEnvironment(ve.name, tuple(map(_without_rules, ve.vms))))
    return Span(ve.span.id, members, ve, ve.span.revision)


def _own_part(context: Context, whole: VirtualEnvironment) -> VirtualEnvironment:
    for vm in whole.vms:
        if (site := site_in(vm.near_to)) and context.agent.sites.cell_of(site).name not in (
            whole.sites or ()
        ):
            raise InputError(f"{vm.id} is to be near {site}", hint=f"add {site} to sites in [ve]")
    return part_of(whole, (whole.sites or {})[context.agent.sites.name])
