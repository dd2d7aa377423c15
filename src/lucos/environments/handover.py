"""What a migration between sites changes in a VE's part, its volumes and its data disks."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import Ask, Reminder
from lucos.actors.crossing import Arrival
from lucos.actors.ports import LEFT
from lucos.common.errors import Refused, from_wire
from lucos.environments.cargo.receiver import unload_for_arrival
from lucos.environments.context import ACTION_TIMEOUT_S, TrackerContext
from lucos.environments.durability import lives_in_store, volumes_of
from lucos.environments.messages import Managed
from lucos.environments.name_lookup import ve_of
from lucos.environments.publishing.ports import publish
from lucos.environments.records.moves import MOVES, Move, Owner
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.ves import VES
from lucos.environments.workflows.parts import add_vm, drop_vm
from lucos.environments.workflows.remove import retire
from lucos.model import Boot, Outcome, VeState, VirtualEnvironment, VmSpec
from lucos.model.vm.durability import REPLICATED
from lucos.registry.releases import all_upgraded
from lucos.resources import ownership
from lucos.resources.messages import Execute
from lucos.volumes.generation_ids import ZERO_SHARE
from lucos.volumes.handover import Handover
from lucos.volumes.lineage import Lineage, Why
from lucos.volumes.records import DISKS, DiskRecord, change
from lucos.volumes.transfers import notify

_TAKES_RUNNING = VeState.RUNNING, VeState.STOPPED


class BootArrival(Reminder, Ask[Managed], frozen=True):
    """Boot a held VM on this host, outside its VE's part. A stopped VM has no `arrival`."""

    spec: VmSpec
    arrival: Arrival | None
    overbook: bool
    disk_tags: dict[str, tuple[str, ...]] = {}


class ApplyMove(Reminder, Ask[Managed], frozen=True):
    move: Move


class CheckPorts(Reminder, Ask[Managed], frozen=True):
    ve: VirtualEnvironment
    force: bool


async def check_ports(ctx: TrackerContext, request: CheckPorts) -> tuple[Outcome, ...]:
    await publish(ctx, request.ve, may_be_taken=True, dry_run=True)
    try:
        await publish(ctx, request.ve, may_be_taken=request.force, dry_run=True)
    except Refused as error:
        error.hint += "; if the sites share a LAN, --force takes the address once the source has released it"
        raise
    return ()


async def boot_arrival(ctx: TrackerContext, request: BootArrival) -> tuple[Outcome, ...]:
    spec, here = request.spec, ctx.world.node
    async with ctx.lock(spec.ve):
        part = await VES.get(ctx.calls, spec.ve)
        if part is None or any(vm.id == spec.id for vm in part.vms):
            raise Refused(f"this site has {spec.id} already, or has no part of its VE", hint="see luc ps")
        runs = request.arrival and not request.arrival.machine.paused
        if part.vms and part.state not in (_TAKES_RUNNING if runs else (*_TAKES_RUNNING, VeState.PAUSED)):
            raise Refused(f"{part.name} is {part.state} in this site", hint=f"luc resume {part.name}")
        for disk in spec.disks:
            tags = request.disk_tags.get(disk.name, part.tags or ())
            record = DiskRecord(replace(disk, life="", serial=""), spec.id, owner=part.owner, tags=tags)
            if not await DISKS.put(ctx.calls, disk.name, record):
                raise Refused(f"this site has another disk {disk.name}", hint="luc disk ls shows the disk")
        await retire(ctx, volumes_of([spec]), Why.ORPHAN)
        await ownership.free(ctx.calls, spec.id)
        await change(ctx.calls, spec.id, partial(replace, handover=None))
        if request.arrival is None:
            return ()
        unloaded = await unload_for_arrival(ctx, spec, request.arrival.cell)
    leftovers = {name: disk for name, disk in request.arrival.leftovers.items() if name not in unloaded}
    order = partial(Execute, action=Boot(spec.id, here), cause=f"it migrates from {request.arrival.cell}")
    order = partial(order, spec=spec, overbook=request.overbook, image=LEFT if spec.id in unloaded else "")
    order = partial(order, arrival=replace(request.arrival, leftovers=leftovers))
    answer = await ctx.ask_host(spec.id, here, order, ACTION_TIMEOUT_S)
    if not answer.ok:
        raise from_wire(answer.kind, answer.error)
    return ()


async def apply_move(ctx: TrackerContext, request: ApplyMove) -> tuple[Outcome, ...]:
    move, name = request.move, ve_of(request.move.vm)
    async with ctx.lock(name):
        span, part = await SPANS.get(ctx.calls, name), await VES.get(ctx.calls, name)
        # Without its mark in the span record, the move has changed nothing.
        if not (span and part and move.vm in span.moving) or await MOVES.get(ctx.calls, move.vm) != move:
            return ()
        listed = any(vm.id == move.vm for vm in part.vms)
        if move.owner is Owner.HERE:
            if not listed:  # first: a listed VM can fail over
                await _keep(ctx, move, span)
            await add_vm(ctx, span, move)
        elif listed != move.incoming:
            aborted = move.incoming and move.peer in span.members
            await _give_up(ctx, move, span, Why.RM if aborted else Why.REPLACED)
    return ()


async def _keep(ctx: TrackerContext, move: Move, span: Span) -> None:
    """What a running VM has brought gets its second copy where `durability` says."""
    spec = span.spec(move.vm)
    arrived = partial(Lineage.with_current, cargo=None, exchanged_with=f"{move.peer}/{spec.ve}")
    if not move.is_cold and spec.durability != REPLICATED:
        in_store = lives_in_store(span.ve, spec) or not await all_upgraded(ctx.calls)
        arrived = partial(arrived, came_from=move.peer) if in_store else partial(arrived, asynchronous=True)
    for volume in volumes_of([spec]):
        share = move.generation_id if volume == spec.id else ZERO_SHARE
        notify(ctx.world, await change(ctx.calls, volume, partial(arrived, generation_share=share)))


async def _give_up(ctx: TrackerContext, move: Move, span: Span, why: Why) -> None:
    spec = span.spec(move.vm)
    disks = [d for d in spec.disks if (record := await DISKS.get(ctx.calls, d.name)) and record.vm == spec.id]
    volumes = [spec.id, *(disk.kept for disk in disks)]
    await change(ctx.calls, spec.id, partial(replace, handover=Handover(move.key, move.peer, given=True)))
    left = partial(Lineage.with_current, span=span.id, exchanged_with=f"{move.peer}/{spec.ve}")
    for volume in volumes:
        await change(ctx.calls, volume, left)
        if not move.incoming:
            await change(ctx.calls, volume, _departing)
    await retire(ctx, volumes, why)
    for disk in disks:
        await DISKS.delete(ctx.calls, disk.name)
    with suppress(ownership.StillOwned):  # then the host releases its record
        await ownership.free(ctx.calls, spec.id)
    await drop_vm(ctx, spec.id)


def _departing(lineage: Lineage) -> Lineage:
    """Only the copy of the last departure is kept long. Earlier copies yield when space is short."""
    if lineage.current is None:
        return lineage
    trashed = tuple(
        replace(v, why=Why.RM) if v.departed and v.why is Why.REPLACED else v for v in lineage.trash
    )
    return replace(lineage, current=replace(lineage.current, departed=True), trash=trashed)
