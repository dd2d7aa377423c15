"""Records this site's part of a VE that spans autonomous sites. No function here touches a VM or a volume."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Ask, Fallible, Reminder
from lucos.common.errors import AlreadyExists, Refused, Stale
from lucos.environments.addresses.lans import with_lans
from lucos.environments.addresses.ve_networks import (
    check_range,
    give_addresses,
    keep_addresses,
    with_addresses,
)
from lucos.environments.context import TrackerContext
from lucos.environments.durability import with_durability
from lucos.environments.machine_state import keep_sizes, with_boards
from lucos.environments.messages import Managed, Surveyed
from lucos.environments.name_lookup import find_ve, ve_of
from lucos.environments.ownership import with_owner
from lucos.environments.placement import with_rules
from lucos.environments.publishing.ports import publish, unpublish
from lucos.environments.records import checkpoints, disk_claims
from lucos.environments.records.moves import Move
from lucos.environments.records.spans import (
    SPANS,
    Span,
    check_not_moving,
    described,
    is_tied_to_site,
    part_of,
    with_fixed_addresses_of,
)
from lucos.environments.records.undo_log import drop_undo, park_checkpoints, read_undos
from lucos.environments.records.ves import VES, Gone, amend, create
from lucos.environments.workflows.remove import only
from lucos.model import Outcome, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.ve.span import SpanChange, SpanRef
from lucos.volumes.records import clear_tombstones


class LayOut(Reminder, Ask["LaidOut"], frozen=True):
    """Assign addresses, UUIDs and sizes of a whole VE, keeping those of `known`."""

    ve: VirtualEnvironment
    known: VirtualEnvironment | None
    mtu: int
    dry_run: bool


class LaidOut(Reminder, Fallible, frozen=True):
    ve: VirtualEnvironment | None = None


class RecordSpan(Reminder, Ask[Managed], frozen=True):
    """Store a span record, if the part is still at `revision` and owns exactly `vms` (None: any).

    Creates an empty part if there is none.
    """

    span: Span
    revision: str = ""
    vms: tuple[str, ...] | None = None
    dry_run: bool = False


class LeaveSpan(Reminder, Ask[Managed], frozen=True):
    """Turn a part that is at `revision` with exactly `vms` into an ordinary VE. An empty part is deleted.

    A span that ends `by_itself` deletes no checkpoint, and leaves no trace in the VE.
    """

    ve: str
    revision: str
    vms: tuple[str, ...]
    by_itself: bool = False


async def lay_out(ctx: TrackerContext, request: LayOut) -> VirtualEnvironment:
    survey, known = await ctx.survey(), request.known
    others = tuple(ve for ve in survey.ves if ve.name != request.ve.name)
    survey = replace(survey, ves=(*others, known) if known else others)
    ve = with_owner(ctx, keep_sizes(survey, with_rules(request.ve)), known)
    if request.dry_run:
        return keep_addresses(survey, ve)
    ve = await give_addresses(ctx, survey, with_boards(survey, ve, ctx.calls.number()))
    if ve.network and not (known and known.network):
        return with_addresses(replace(ve, network=replace(ve.network, mtu=request.mtu)), {})
    return ve


async def record_span(ctx: TrackerContext, request: RecordSpan) -> tuple[Outcome, ...]:
    span, name = request.span, request.span.ve.name
    if request.dry_run:
        await _check_free(ctx, await ctx.survey(), span.ve)
        return ()
    async with ctx.lock(name):
        survey = await ctx.survey()
        part, ref = find_ve(survey, name), SpanRef(span.id, span.revision, span.temporary or UNSET)
        _check_owned(name, part, request.vms)
        if not (part and part.is_part):
            await _check_free(ctx, survey, span.ve)
        vms = tuple(map(described, span.ve.vms))
        whole = with_durability(survey, replace(span.ve, vms=vms, span=ref, sites=UNSET))

        def recorded(before: Span | None) -> Span:
            if (before.revision if before else "") != request.revision:
                raise changed_meanwhile(name)
            moving = before.moving if before else {}
            # A hand-over with a lost site must not keep that site from being dropped.
            if span.revision != request.revision and span.pending is not SpanChange.DROP_SITE:
                check_not_moving(moving)
            known = before.homes if before else {}
            homes = {vm.id: known[vm.id] for vm in vms if vm.overflow and vm.id in known}
            unowned = {vm.id for vm in whole.vms}.difference(*(span.ve.sites or {}).values())
            deleted = tuple(vm for vm in (before.deleted if before else ()) if vm in unowned)
            members = _members(before, span)
            return replace(span, ve=whole, members=members, moving=moving, homes=homes, deleted=deleted)

        stored = await SPANS.update(ctx.calls, name, recorded)
        if stored and stored.pending in (SpanChange.APPLY, SpanChange.RENAME) and not stored.moving:
            await clear_tombstones(ctx.calls, name)
        empty = replace(part_of(whole, ()), state=VeState.RUNNING, life=ctx.calls.number())
        if part:
            await amend(ctx.calls, name, partial(_joined, empty))
        else:
            try:
                await create(ctx.calls, empty)
            except AlreadyExists:
                await SPANS.delete(ctx.calls, name)
                raise
        if span.pending is SpanChange.ADD_SITE and not (part and part.vms):
            await publish(ctx, empty)
    return ()


def _members(before: Span | None, span: Span) -> tuple[str, ...]:
    """A change during a cut keeps the site that the VE came from, which may still have its checkpoints."""
    is_kept = span.temporary and span.pending is not SpanChange.DROP_SITE
    if before and is_kept and before.members[0] not in span.members:
        return before.members[0], *span.members
    return span.members


def _joined(empty: VirtualEnvironment, part: VirtualEnvironment) -> VirtualEnvironment:
    if not part.vms and empty.span and empty.span.temporary:
        return replace(empty, life=part.life)
    if part.network and empty.network:
        part = replace(part, network=replace(part.network, fixed=empty.network.fixed))
    return replace(part, span=empty.span)


async def _check_free(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> None:
    for other in survey.ves:
        if other.name == ve.name:
            if other.state in (VeState.WAITING, VeState.RESTORING, VeState.TERMINATED):
                raise Refused(f"{ve.name} is {other.state}", hint="try again when that command has ended")
        elif other.name.lower() == ve.name.lower():
            raise AlreadyExists(f"a VE called {other.name} exists already", hint="names ignore case")
        elif ve.network and other.network and ve.network.number == other.network.number:
            why = f"{other.name} has the network number of {ve.name}"
            raise Refused(why, hint="remove one of the two VEs, and run its file again")
    with_lans(survey, ve)  # refuses a MAC or LAN address that a VM of this site has
    await check_range(ctx, survey, ve)


def _check_owned(name: str, part: VirtualEnvironment | None, vms: tuple[str, ...] | None) -> None:
    if vms is not None and {*vms} != {vm.id for vm in (part.vms if part else ())}:
        raise changed_meanwhile(name)


def changed_meanwhile(name: str) -> Stale:
    return Stale(f"another command has changed {name} meanwhile", hint="repeat the command")


async def leave_span(ctx: TrackerContext, request: LeaveSpan) -> tuple[Outcome, ...]:
    name = request.ve

    def leaving(span: Span | None) -> Span:
        if span is None or span.revision != request.revision:
            raise changed_meanwhile(name)
        check_not_moving(span.moving)
        return replace(span, pending=span.pending or SpanChange.DROP_SITE)

    def detached(part: VirtualEnvironment) -> VirtualEnvironment | None:
        return replace(part, span=SpanRef(part.span.id) if part.span else UNSET) if part.vms else None

    async with ctx.lock(name):
        _check_owned(name, await VES.get(ctx.calls, name), request.vms)
        if request.by_itself and not request.vms:
            await _check_no_history(ctx, name)
        span = await SPANS.update(ctx.calls, name, leaving)
        await clear_tombstones(ctx.calls, name)
        if not request.vms:  # the part's history describes VMs that other sites may own
            await park_checkpoints(ctx.calls, name, "")
            for key in await read_undos(ctx.calls, name):
                await drop_undo(ctx.calls, key)
            await unpublish(ctx, name)
        with suppress(Gone):
            if span and request.by_itself and request.vms:
                await _make_ordinary(ctx, span.ve)
            else:
                await amend(ctx.calls, name, detached)
        await SPANS.delete(ctx.calls, name)
    return ()


async def _check_no_history(ctx: TrackerContext, name: str) -> None:
    if any(not each.void for each in await checkpoints.read(ctx.calls, name)):
        raise Refused(f"this site still has checkpoints of {name}", hint="they follow the VE by themselves")


async def _make_ordinary(ctx: TrackerContext, whole: VirtualEnvironment) -> None:
    absent = {name for name in whole.after or () if not await VES.record(ctx.calls, name)}

    def ordinary(part: VirtualEnvironment) -> VirtualEnvironment:
        order = {vm.id: number for number, vm in enumerate(whole.vms)}
        vms = tuple(sorted(part.vms, key=lambda vm: order.get(vm.id, len(order))))
        after = tuple(name for name in part.after or () if name not in absent)
        return replace(with_fixed_addresses_of(whole, part), vms=vms, span=UNSET, after=after or UNSET)

    await amend(ctx.calls, whole.name, ordinary)


def _with_vm(part: VirtualEnvironment, spec: VmSpec, state: VmState) -> VirtualEnvironment:
    if not part.vms:
        part = replace(part, state=VeState.STOPPED, settled=True, sleep=0)
    if state is VmState.READY:
        part = replace(part, off=(*part.off, spec.id))
    elif part.state is VeState.STOPPED:
        stopping = tuple(vm.id for vm in part.vms if vm.id not in part.off)
        goal = VeState.PAUSED if state is VmState.PAUSED else VeState.RUNNING
        part = replace(part, state=goal, settled=True, stopping=stopping)
    return replace(part, vms=(*part.vms, spec))


def _with_ties(part: VirtualEnvironment, whole: VirtualEnvironment) -> VirtualEnvironment:
    """The part with the rules and floating IPs of its VMs."""
    tied = part_of(whole, [vm.id for vm in part.vms])
    return replace(part, constraints=tied.constraints, publish=tied.publish, publish_udp=tied.publish_udp)


async def add_vm(ctx: TrackerContext, span: Span, move: Move) -> None:
    """Record an arrived VM and its data disks. Idempotent. The caller holds the VE's lock."""
    spec = replace(span.spec(move.vm), slots=move.slots or UNSET)
    is_tied = is_tied_to_site(span.ve, spec.id)

    def added(part: VirtualEnvironment) -> VirtualEnvironment:
        if any(vm.id == spec.id for vm in part.vms):
            return part
        part = _with_vm(part, spec, move.state)
        return _with_ties(part, span.ve) if is_tied else part

    if spec.disks and (part := await VES.get(ctx.calls, spec.ve)):
        for disk in spec.disks:
            await disk_claims.create(ctx, replace(disk, serial=""), tags=part.tags or (), owner=part.owner)
            await disk_claims.claim_one(ctx, disk, spec.id)
    await amend(ctx.calls, spec.ve, added)
    if is_tied:
        await _publish_ties(ctx, spec.ve)


async def drop_vm(ctx: TrackerContext, vm: str) -> None:
    """Forget a departed VM. Idempotent. The caller holds the VE's lock."""
    span = await SPANS.get(ctx.calls, ve_of(vm))
    is_tied = span and is_tied_to_site(span.ve, vm)

    def dropped(part: VirtualEnvironment) -> VirtualEnvironment | None:
        rest = only(part, {each.id for each in part.vms} - {vm})
        return _with_ties(rest, part) if rest and is_tied else rest

    with suppress(Gone):
        await amend(ctx.calls, ve_of(vm), dropped)
    if is_tied:
        await _publish_ties(ctx, ve_of(vm))


async def _publish_ties(ctx: TrackerContext, name: str) -> None:
    if part := await VES.get(ctx.calls, name):
        try:
            await publish(ctx, part, may_be_taken=True)
        except Refused as error:  # the migration is committed
            ctx.world.emit(EventKind.WARNING, name, f"its ports are not published: {error.in_full}")
