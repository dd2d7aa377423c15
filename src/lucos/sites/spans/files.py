"""`luc run`, `luc plan` and `luc apply` for a VE that spans sites."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lucos.api.answers import VeRow
from lucos.api.requests import Apply, ApplyPart, PlanPart
from lucos.common.clock import now_s
from lucos.common.errors import AlreadyExists, OperationFailed, Refused, Stale
from lucos.common.texts import cleaned
from lucos.control.calls import call
from lucos.control.context import Context
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, ForUser
from lucos.environments.records.spans import Span, check_divisible, unfinished
from lucos.environments.records.ves import VES
from lucos.environments.vefile.new_image import check_confirmed
from lucos.environments.vefile.spec_diff import digest_of
from lucos.environments.workflows.parts import LaidOut, LayOut
from lucos.model import Interface, Outcome, Plan, PlannedAction, VirtualEnvironment, VmSpec
from lucos.model.ve.changes import Change
from lucos.model.ve.proposal import Proposal
from lucos.model.ve.span import SpanChange
from lucos.sites.spans.coordinator import (
    Parts,
    act_on_each,
    ask_each,
    changing,
    finish,
    is_local,
    next_revision,
    note_absent,
    owners_of,
    reaches,
    read_parts,
    revision_of,
    site_named,
    span_of,
)
from lucos.sites.spans.images import Copies, check_members, copy_images
from lucos.sites.spans.removal import roll_back
from lucos.sites.spans.schedules import warn_of_unscheduled
from lucos.sites.spans.versions import with_plain_images


class _Draft(NamedTuple):
    """A change that all `parts` have checked. A `local` change leaves the span records as they are."""

    whole: VirtualEnvironment
    parts: Parts
    proposals: Mapping[str, Proposal]
    proposal: Proposal
    copies: Copies
    local: bool
    keep_stopped: bool


async def spans_sites(context: Context, ve: VirtualEnvironment) -> bool:
    return bool(ve.sites or context.by_parts or await span_of(context, ve.name))


async def plan(
    context: Context, ve: VirtualEnvironment, *, keep_stopped: bool = False, reimage: tuple[str, ...] = ()
) -> Proposal:
    return (await _draft(context, ve, dry_run=True, keep_stopped=keep_stopped, reimage=reimage)).proposal


async def apply(context: Context, ve: VirtualEnvironment, plan: Plan, request: Apply) -> list[Outcome]:
    draft = await _draft(context, ve, keep_stopped=request.keep_stopped, reimage=request.reimage or ())
    if request.revision not in ("", draft.proposal.revision):
        raise Stale(f"{ve.name} has changed since the plan was made", hint="run luc plan again")
    check_confirmed(draft.proposal.reimaged, request.reimage or ())
    return await _carry_out(context, draft, plan, request.timeout_s)


async def run(context: Context, ve: VirtualEnvironment, timeout_s: float | None) -> VeRow:
    draft = await _draft(context, ve)
    wanted = {vm.id for vm in ve.vms}
    if not all(part.stopped and wanted.issuperset(part.vms) for part in draft.parts.values()):
        hint = "luc apply makes it what the file says; or choose another name"
        raise AlreadyExists(f"a VE called {ve.name} exists already", hint=hint)
    check_confirmed(draft.proposal.reimaged, ())
    outcomes = await _carry_out(context, draft, draft.proposal.plan, timeout_s)
    for failed in (each for each in outcomes if not each.ok):
        hint = f"luc apply continues from here, and luc rm {ve.name} removes the VE from all sites"
        raise OperationFailed(f"{ve.name} has started only in part: {failed.vm}: {failed.error}", hint=hint)
    started = [each for each in outcomes if each.vm in wanted]
    row = VeRow(ve.name, "running", len(wanted), len(started), tuple(sorted({each.node for each in started})))
    return replace(row, owner=draft.whole.owner, tags=draft.whole.tags or ())


# Merges the plans of the parts into one plan, whose hosts are named SITE/HOST, and divides it again.
def merged(name: str, proposals: Mapping[str, Proposal], changes: Sequence[Change]) -> Proposal:
    steps: list[PlannedAction] = []
    for site, proposal in proposals.items():
        steps += _renamed(proposal.plan.actions, len(steps), f"{site}/{{}}".format)

    def joined(field: str) -> tuple[Any, ...]:
        return tuple(dict.fromkeys(item for each in proposals.values() for item in getattr(each, field)))

    revisions = " ".join(each.revision for each in proposals.values())
    return replace(
        min(proposals.values(), key=lambda each: each.status == "optimal"),
        ve=name,
        plan=Plan(tuple(steps)),
        settings=(*map(str, changes), *joined("settings")),
        diff=(*changes, *joined("diff")),
        pending=joined("pending"),
        renames=joined("renames"),
        reimaged=joined("reimaged"),
        overloads=tuple(
            replace(it, node=f"{site}/{it.node}") for site, each in proposals.items() for it in each.overloads
        ),
        disk_mib={vm: mib for each in proposals.values() for vm, mib in each.disk_mib.items()},
        revision=sha256(revisions.encode()).hexdigest()[:12],
        **{field: joined(field) for field in ("added", "removed", "kept", "rules_added", "rules_removed")},
    )


def divided(plan: Plan, sites: Iterable[str]) -> dict[str, Plan]:
    steps: dict[str, list[PlannedAction]] = {site: [] for site in sites}
    for step in plan.actions:
        site = ",".join({node.rpartition("/")[0] for node in step.action.nodes})
        if site not in steps:
            raise Stale(f"the plan for {step.action.vm} names no site of its VE", hint="run luc plan again")
        steps[site].append(step)
    return {site: Plan(_renamed(own, 0, lambda node: node.rpartition("/")[2])) for site, own in steps.items()}


def _renamed(
    steps: Sequence[PlannedAction], first: int, rename: Callable[[str], str]
) -> tuple[PlannedAction, ...]:
    offset = first - min((step.number for step in steps), default=0)

    def renamed(step: PlannedAction) -> PlannedAction:
        hosts = {field: getattr(step.action, field, "") for field in ("source", "destination", "node")}
        return replace(
            step,
            number=step.number + offset,
            action=replace(step.action, **{field: rename(host) for field, host in hosts.items() if host}),
            depends_on=tuple(number + offset for number in step.depends_on),
        )

    return tuple(map(renamed, steps))


async def _carry_out(context: Context, draft: _Draft, plan: Plan, timeout_s: float | None) -> list[Outcome]:
    whole = draft.whole
    requests = {
        site: ApplyPart(
            whole,
            own,
            timeout_s,
            draft.proposals[site].revision if draft.local else "",
            draft.keep_stopped,
            draft.proposals[site].reimaged or UNSET,
        )
        for site, own in divided(plan, draft.parts).items()
    }
    if draft.local:
        return await act_on_each(context, whole.name, requests)
    await copy_images(context, draft.copies)
    may_undo = not any(part.span for part in draft.parts.values()) and not any(
        vm.protected for vm in whole.vms
    )
    try:
        async with changing(context, whole, draft.parts, SpanChange.APPLY):
            began_s, outcomes = now_s(), await act_on_each(context, whole.name, requests)
            failed = [each for each in outcomes if not each.ok]
            # After the caller's timeout, the hosts continue.
            may_undo &= bool(failed) and (timeout_s is None or now_s() < began_s + timeout_s)
            if may_undo:
                raise OperationFailed(f"{failed[0].vm}: {failed[0].error}")
            if failed:
                await context.warn(whole.name, unfinished(whole.name, SpanChange.APPLY).in_full)
            else:
                await finish(context, whole)
    except OperationFailed as error:
        if may_undo:
            error.hint = await roll_back(context, whole)
        raise
    await warn_of_unscheduled(context, whole.name)
    return outcomes


async def _draft(
    context: Context,
    ve: VirtualEnvironment,
    *,
    dry_run: bool = False,
    keep_stopped: bool = False,
    reimage: tuple[str, ...] = (),
) -> _Draft:
    named = {await site_named(context, site): vms for site, vms in (ve.sites or {}).items()}
    here, span = context.agent.sites.name, await span_of(context, ve.name)
    if not (span or named):
        raise Stale(f"{ve.name} no longer spans sites", hint="repeat the command")
    local, members = span is not None and context.one_site, (*(span.members if span else [here]), *named)
    is_cut = await _stays_local(context, ve, named) and not await reaches(context, ve.name, members)
    if is_cut and await _stays_local(context, ve, named):  # a VM may have left meanwhile
        local = (
            span is not None and _has_same_shape(span, ve) and not {*span.deleted} & {vm.id for vm in ve.vms}
        )
        if not local:
            await note_absent(context, ve.name, members, dry_run=dry_run)
        named, members = {}, (here,)
    elif local:
        members = (here,)
    elif not span and here not in named:
        await context.warn(ve.name, f"{here} becomes a site of {ve.name} too, so that it can manage the VE")
    parts = await read_parts(context, ve.name, members, (disk.name for vm in ve.vms for disk in vm.disks))
    if not span and (unasked := {site for part in parts.values() for site in part.members} - parts.keys()):
        raise Refused(f"{min(unasked)} may have VMs of {ve.name} too", hint="add that site to sites")
    owners = dict.fromkeys((vm.id for vm in ve.vms), "other sites" if local else here)
    if span and local:
        _check_local(span, ve, named)
    else:
        owners |= {vm: site for site, vms in named.items() for vm in vms}
    owners |= owners_of(parts)
    is_whole = bool(span and span.temporary) and not named and len({*owners_of(parts).values()}) == 1
    check_divisible(ve, owners, is_whole=is_whole)
    known = _known(span, await VES.get(context.agent, ve.name), parts, local=local)
    _check_disks(known, ve, owners, parts)
    ve = await with_plain_images(
        context, ve, known, () if local else {vm for vm in owners if owners[vm] != here}
    )
    layout = LayOut(0, ve, known, min(part.mtu for part in parts.values()), dry_run)
    whole = next_revision(await laid_out(context, layout), parts, owners)
    whole = replace(whole, span=parts[here].span) if local else whole
    copies = await check_members(context, whole, parts)
    forced = {site: tuple(vm for vm in reimage if owners.get(vm) == site) or UNSET for site in parts}
    proposals = await ask_each(context, {site: PlanPart(whole, keep_stopped, forced[site]) for site in parts})
    settings = [] if local else [*_settings(span, ve, parts)]
    settings += [
        Change(ve.name, f"image in {site}", "", image, note="the image is copied") for site, image in copies
    ]
    return _Draft(whole, parts, proposals, merged(ve.name, proposals, settings), copies, local, keep_stopped)


async def _stays_local(context: Context, ve: VirtualEnvironment, named: Mapping[str, Sequence[str]]) -> bool:
    """Whether all VMs are in this site, before and after the change."""
    span, record = await span_of(context, ve.name), await VES.get(context.agent, ve.name)
    elsewhere = {vm for site, vms in named.items() if site != context.agent.sites.name for vm in vms}
    if elsewhere.difference(vm.id for vm in (record.vms if record else ())):
        return False
    return await is_local(context, span) if span else not (record and record.span)


def _has_same_shape(span: Span, ve: VirtualEnvironment) -> bool:
    wanted, recorded = {vm.id for vm in ve.vms}, {vm.id for vm in span.ve.vms}
    same_vms = wanted in (recorded, recorded.difference(span.deleted))
    return same_vms and bool(ve.network) == bool(span.ve.network)


def _check_local(span: Span, ve: VirtualEnvironment, named: Mapping[str, object]) -> None:
    if span.pending is SpanChange.REMOVE:
        raise unfinished(ve.name, span.pending)
    if not _has_same_shape(span, ve) or named.keys() - span.members:
        why = f"the file adds or removes VMs, sites or the network, which concerns all sites of {ve.name}"
        raise Refused(why, hint="repeat the command without --site")


def _check_disks(
    known: VirtualEnvironment | None, ve: VirtualEnvironment, owners: Mapping[str, str], parts: Parts
) -> None:
    """The other site would create an empty disk of that name."""
    sites = {disk.name: owners[vm.id] for vm in (known.vms if known else ()) for disk in vm.disks}
    for vm in ve.vms:
        for disk in vm.disks:
            if (site := sites.get(disk.name, owners[vm.id])) != owners[vm.id]:
                why = f"the disk {disk.name} is in {site}, and {vm.id} is in {owners[vm.id]}"
                raise Refused(why, hint="migrate one of the two VMs first")
            holders = [site for site, part in parts.items() if disk.name in part.disks]
            if holders and owners[vm.id] in parts.keys() - holders:
                why = f"the disk {disk.name} is in {holders[0]}, and {vm.id} would get an empty disk"
                raise Refused(
                    why, hint=f'give a new VM site = "{holders[0]}", or migrate an existing VM there'
                )


def _known(
    span: Span | None, record: VirtualEnvironment | None, parts: Parts, *, local: bool
) -> VirtualEnvironment | None:
    """The VE with its existing VMs, whose addresses, UUIDs and sizes must stay."""
    if (known := record or (span.ve if span else None)) is None:
        return None
    if span and not known.network:  # other parts may have gained it in an interrupted change
        known = replace(known, network=span.ve.network)
    specs = {vm.id: vm for vm in (*(span.ve.vms if span else ()), *known.vms)}
    existing = (
        replace(
            specs.get(vm) or VmSpec(vm, known.name, ""),
            interface=Interface(0, kept.mac, ()) if kept.mac else None,
            uuid=kept.uuid,
            memory_mib=kept.memory_mib,
            protected=kept.protected,
        )
        for part in parts.values()
        for vm, kept in part.vms.items()
    )
    return replace(known, vms=tuple(specs.values() if local else existing))


async def laid_out(context: Context, request: LayOut) -> VirtualEnvironment:
    for_user = partial(ForUser, context.caller.name, owner=context.caller.owner)
    answer: LaidOut = await call(
        context.agent,
        ENVIRONMENTS,
        lambda c: replace(request, call_id=c),
        ACTION_TIMEOUT_S,
        envelope=for_user,
    )
    assert answer.ve
    return answer.ve


def _settings(span: Span | None, ve: VirtualEnvironment, parts: Parts) -> Iterator[Change]:
    if span is None or span.members != (*parts,):
        yield Change(ve.name, "sites", ", ".join(span.members if span else ()), ", ".join(parts))
    elif any(part.pending or revision_of(part) != span.revision for part in parts.values()):
        yield Change(ve.name, "last change", "interrupted", "finished")
    elif cleaned(span.ve.source) != cleaned(ve.source):
        texts = digest_of(span.ve.source), digest_of(ve.source)
        yield Change(ve.name, "file", *texts, note="all its sites record the new file")
