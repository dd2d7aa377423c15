"""Takes a checkpoint of a whole VE: pauses all its VMs together, stores their disks, and releases them.

Each host releases its VMs unless the coordinator, which may die, keeps renewing their holds. A checkpoint is
valid once it is in the registry, which happens after all hosts have stored their parts. During a long
upload the VE is not locked.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Ask, Message, Reminder, address
from lucos.actors.disks import ImageTask, Verb
from lucos.actors.ports import Checkpoint, Hold, LetGo, RenewHold
from lucos.common.errors import LucError, OperationFailed, Refused, from_wire
from lucos.common.plain import counted
from lucos.environments.context import TrackerContext, check_answers
from lucos.environments.durability import volumes_of
from lucos.environments.machine_state import pending_in, with_machines
from lucos.environments.messages import CheckpointVe, Managed, RemoveCheckpoint, Surveyed
from lucos.environments.name_lookup import check_savable, find_ve, instances_of, locations, resolve_ve
from lucos.environments.records import ves
from lucos.environments.records.checkpoints import (
    choose,
    forget,
    forget_disks,
    is_garbage,
    located,
    next_number,
    prune,
    read,
    release_snapshot,
    seals_of,
    with_ids,
    write,
)
from lucos.environments.vefile.pending import as_booted
from lucos.environments.waiting.obstacles import (
    check_disks_arrived,
    check_no_checkpoint,
    check_still,
    hosts_return,
)
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.disks.memory_space import check_memory_fits
from lucos.environments.workflows.disks.sealing import Sealing, Unsealable, keeps_seals
from lucos.environments.workflows.terminate import unstored
from lucos.model import Outcome, VeCheckpoint, VeState, VirtualEnvironment, VmSpec
from lucos.model.caveats import Caveat
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.durability import every_s
from lucos.resources.host.orders import SILENCE_S
from lucos.resources.messages import HOST, Executed
from lucos.volumes.records import change_image, finish_tasks, given_away, read_named
from lucos.volumes.seals import with_numbers
from lucos.volumes.transfers import check, wait_stored

# How long guests stay frozen without word from the coordinator, and how long it waits for word from a host.
READY_S = 15.0
# How long VMs stay paused without word from the coordinator.
STILL_S = 5.0
RENEW_S = 1.0
_NOT_KEPT = "stopped, and its disk is not in the store: luc checkpoint restore leaves it as it is"

T = TypeVar("T")


class SnapshotVms(Reminder, Ask[Managed], frozen=True):
    """Record a void checkpoint of these VMs, or of all, for a clone or a backup.

    With `temporary`, disks on hosts are only sealed. `ForgetSnapshot` must follow.
    """

    ve: str
    vms: tuple[str, ...]
    note: str
    time_s: float
    temporary: bool = False


class ForgetSnapshot(Reminder, Ask[Managed], frozen=True):
    """Delete the disks of a void checkpoint."""

    ve: str
    number: int


async def forget_snapshot(ctx: TrackerContext, request: ForgetSnapshot) -> tuple[Outcome, ...]:
    for each in await read(ctx.calls, request.ve):
        if each.void and each.number == request.number:
            await release_snapshot(ctx.calls, each)
    return ()


async def snapshot_vms(ctx: TrackerContext, request: SnapshotVms) -> tuple[Outcome, ...]:
    whole = CheckpointVe(0, request.ve, request.note, time_s=request.time_s, seal=request.temporary)
    return await make_checkpoint(ctx, whole, request.vms, void=True)


async def make_checkpoint(
    ctx: TrackerContext, request: CheckpointVe, only: Sequence[str] = (), *, void: bool = False
) -> tuple[Outcome, ...]:
    """No restore or failover uses a `void` checkpoint, so that may have `only` some VMs.

    Its seals are temporary.
    """
    unsealable: set[str] = set()
    while True:
        try:
            return await _make(ctx, request, only, unsealable, void=void)
        except Unsealable as error:
            unsealable.update(error.args)


async def _make(
    ctx: TrackerContext, request: CheckpointVe, only: Sequence[str], unsealable: set[str], *, void: bool
) -> tuple[Outcome, ...]:
    def stays_local(ve: VirtualEnvironment, vm: VmSpec) -> bool:
        lasting = keeps_seals(ve, vm, upgraded=sealing.upgraded) and (
            sealing.upgraded or ve.state is not VeState.SLEEPING
        )
        sealable = request.seal and unsealable.isdisjoint(volumes_of([vm]))
        return sealable and (not every_s(vm.durability) if void else lasting)

    name = request.ve
    async with ctx.lock(name) as lock, Sealing(ctx, request.note, temporary=void) as sealing:
        stored: set[str] = set()
        # More VMs may stop while the disks of the first ones are uploaded.
        while (ve := await ves.VES.get(ctx.calls, name)) and (ve.on or request.time_s):
            if (wanted := {vm for vm in (*ve.off, *ve.stopping) if not only or vm in only}) <= stored:
                break
            uploads = [vm for vm in _saved(request, ve).vms if vm.id in wanted and not stays_local(ve, vm)]
            await lock.during_copy(unstored(ctx, uploads))
            stored = wanted
        # Choose the number first. A restart of VMs takes the same number, which fails this checkpoint.
        found = await read(ctx.calls, name)
        number, hold = next_number(found), ctx.calls.number()
        survey = await ctx.survey(name)
        if waiting := _pending_disks(survey, _saved(request, resolve_ve(survey, name))):
            await lock.during_copy(wait_stored(ctx.calls, waiting, ctx.progress, ctx.gone))
            survey = await ctx.survey(name)
        ve = resolve_ve(survey, name)
        if only:
            ve = replace(ve, vms=tuple(vm for vm in ve.vms if vm.id in only))
        if ve.is_part:
            given = await given_away(ctx.calls, [vm.id for vm in ve.vms])
            ve = replace(ve, vms=tuple(vm for vm in ve.vms if vm.id not in given))
        if not (ve.on or (request.time_s and ve.off)):
            raise Refused(f"{name} has no VMs that run", hint=f"luc start {name}")
        check_no_checkpoint(survey, name)
        check_still(survey, name, only or None, beside_crossing=True)
        if request.memory:
            check_savable(
                survey, name, "have its memory saved", "without --memory, a checkpoint has the disks"
            )
        ve, where = with_machines(survey, ve), locations(survey)
        off = tuple(vm for vm in ve.vms if vm.id in (*ve.off, *ve.stopping))
        running = replace(ve, vms=ve.on, leaving=(), stopping=(), deleting=(), off=())
        for vm in running.vms:
            if vm.id not in where:
                hint = "luc host ls shows which hosts are alive"
                raise OperationFailed(f"{vm.id} is on no host that answers", hint=hint)
        if request.memory and ve.state is not VeState.SLEEPING:
            check_memory_fits(survey, running.vms, where)
        vms = tuple(vm for vm in ve.vms if vm in running.vms or vm in off)
        ve = replace(running, vms=vms, off=tuple(vm.id for vm in off))
        vms, running = _saved(request, ve).vms, _saved(request, running)
        off = tuple(vm for vm in vms if vm.id in ve.off)
        # Before the upload, during which stopped VMs may start and names may pass to other volumes.
        lineages = await read_named(ctx.calls, volumes_of(vms))
        if ve.state is not VeState.SLEEPING:
            await check_disks_arrived(ctx, lineages.values())
        ids = {volume: each.current.id for volume, each in lineages.items() if each.current}
        unused = [volume for vm in off for volume in volumes_of([vm]) if volume != vm.id or not vm.fresh]
        local = [each for each in volumes_of(vm for vm in off if stays_local(ve, vm)) if each in unused]
        disks = await sealing.seal_stopped(local, lineages) if local else {}
        disks |= await _keep_unused(
            ctx, [it for it in unused + _pending_disks(survey, running) if it not in disks]
        )
        if request.seal:
            await sealing.prepare(running, survey)
        if request.memory or ve.state is VeState.SLEEPING:
            sealing.prepare_memory()
        times_s, uploaded, notes = await lock.during_copy(_keep(ctx, running, where, hold, request, sealing))
        disks = uploaded | disks
        # A restore that gets the lock meanwhile may replace the replica.
        while await lock.during_copy(sealing.copy(disks)) != await sealing.epochs(disks):
            pass
        shown = await sealing.number(disks)
        ids = {volume: ids[volume] for volume in disks if volume in ids}
        time_s = max(times_s) or request.time_s + (ctx.ticket.waited_s if ctx.ticket else 0.0)
        checkpoint = VeCheckpoint(number, ve, time_s, request.note, disks, memory=request.memory, volumes=ids)
        here, pending = instances_of(survey, name), pending_in(survey, name)
        booted = tuple(as_booted(here[vm.id].spec, vm) for vm in ve.on if vm.id in pending)
        checkpoint = replace(checkpoint, booted=booted or UNSET, void=void, group=request.group or UNSET)
        checkpoint = replace(checkpoint, boot_only=request.boot_disks is not None or UNSET)
        checkpoint = await with_ids(ctx.calls, checkpoint)
        current = await ves.VES.get(ctx.calls, name)
        if current is None or await located(ctx.calls, checkpoint) != disks:
            why = f"{name} or one of its disks was removed meanwhile"
            raise OperationFailed(f"the checkpoint was not recorded: {why}", hint="luc events shows when")
        await sealing.hand_over(checkpoint)
        await _record(ctx, checkpoint)
        with suppress(LucError):  # the next checkpoint does it
            await sealing.confirm(checkpoint, lineages)
        if ve.state is VeState.SLEEPING:  # its hosts note where its disks are
            await check(ctx.calls, (await read_named(ctx.calls, disks)).values(), ctx.gone)
        sealing.warn(name)
        skew_ms = 1000.0 * (max(times_s) - min(times_s))
        text = f"checkpoint {number}: {counted(len(running.vms), 'VM')}, stopped within {skew_ms:.0f} ms"
        if not void:
            ctx.world.emit(EventKind.VE_CHECKPOINT, name, text, number=number, skew_ms=skew_ms)
        with suppress(LucError):  # the next checkpoint deletes what remains
            left = [it for it in await read(ctx.calls, name) if it.number < number] if found else []
            await prune(ctx.calls, (*left, checkpoint), current)
    outcomes = [
        Outcome(
            vm, True, node=where[vm], image=shown[vm], note=note, caveat=Caveat.NOT_FROZEN if note else UNSET
        )
        for vm, note in notes.items()
    ]
    for vm in off:
        note = "stopped" if vm.id in disks or vm.fresh else _NOT_KEPT
        outcomes.append(Outcome(vm.id, True, image=shown.get(vm.id, ""), note=note))
    return tuple(outcomes)


def _saved(request: CheckpointVe, ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE with only the VMs and disks that the checkpoint saves."""
    if request.boot_disks is None:
        return ve
    return replace(ve, vms=tuple(replace(vm, disks=()) for vm in ve.vms if vm.id in request.boot_disks))


def _pending_disks(survey: Surveyed, ve: VirtualEnvironment) -> list[str]:
    """The volumes that running VMs get at their next reboot."""
    attached = {vm: volumes_of([each.spec]) for vm, each in instances_of(survey, ve.name).items()}
    return [d.kept for vm in ve.on if vm.id in attached for d in vm.disks if d.kept not in attached[vm.id]]


async def _keep_unused(ctx: TrackerContext, names: Sequence[str]) -> dict[str, str]:
    """Snapshot those of the volumes that are fully in the store. Returns their versions."""
    lineages, versions = await read_named(ctx.calls, names), {}
    for name in names:
        lineage = await finish_tasks(ctx.calls, lineages[name]) if name in lineages else None
        volume = lineage.current if lineage else None
        if not (volume and (volume.hosts or volume.state is VolumeState.LOST)):
            with suppress(Refused):  # a host of an earlier release has it still
                versions[name] = (await change_image(ctx.calls, ImageTask(Verb.SNAPSHOT, name))).version
    return {name: f"{name}@{version}" for name, version in versions.items() if version}


async def _keep(
    ctx: TrackerContext,
    ve: VirtualEnvironment,
    where: Mapping[str, str],
    hold: int,
    request: CheckpointVe,
    sealing: Sealing,
) -> tuple[list[float], dict[str, str], dict[str, str]]:
    """Return each VM's pause time, the disks' versions and each VM's note. If one VM fails, release all."""
    if not ve.vms:
        return [0.0], {}, {}

    async def ask(order: Callable[..., Message], timeout_s: float) -> dict[str, Executed]:
        orders = {vm.id: partial(order, vm=vm.id) for vm in ve.vms}
        # A failover invalidates the checkpoint, so do not wait for the other uploads.
        vital = sorted({where[vm.id] for vm in ve.vms if vm.leased})
        answers = await ctx.ask_hosts(orders, where, timeout_s, vital=vital, once=True)
        # The other VMs are frozen, so start again instead of waiting.
        for vm, answer in answers.items():
            if answer and (answer.busy or answer.moved_to):
                raise Occupied(vm, answer.error)
        if None in answers.values() and (lost := [host for host in vital if host in ctx.gone]):
            raise OperationFailed(f"{lost[0]} did not answer; no checkpoint was made", hint="try again")
        check_answers(
            answers, where, "{vm}: {why}; no checkpoint was made", "luc doctor --all, then try again"
        )
        return {vm: answer for vm, answer in answers.items() if answer}

    def take(call_id: int, vm: str) -> Checkpoint:
        volume = sealing.memories.get(vm, "")
        order = Checkpoint(call_id, vm, request.note, hold, request.memory, by=ctx.by, memory_volume=volume)
        order = replace(order, boot_only=request.boot_disks is not None)
        return replace(
            order, seals=sealing.ready.get(vm, {}), temporary=sealing.temporary, degraded=sealing.upgraded
        )

    async def stand_still() -> dict[str, Executed]:
        if len(ve.vms) > 1:  # no guest is frozen while another VM's disk waits for the store
            await ask(partial(Hold, hold=hold, for_s=READY_S, freeze=False), READY_S)
        await ask(partial(Hold, hold=hold, for_s=READY_S), READY_S)
        return await ask(partial(Hold, hold=hold, for_s=STILL_S, still=True), READY_S)

    began_s = ctx.world.now_s()
    try:
        stood = await with_renewals(ctx, {vm.id: where[vm.id] for vm in ve.vms}, hold, stand_still())
        # All VMs are paused now. A host whose hold has expired refuses to save the disk.
        kept = await ask(take, SILENCE_S)
    except (OperationFailed, Occupied):
        for vm in ve.vms:
            ctx.world.send(address(where[vm.id], HOST), LetGo(vm.id, hold))
        if await hosts_return(ctx, ve.name, (where[vm.id] for vm in ve.vms), began_s):
            raise Occupied(ve.name, "its hosts are back, and the checkpoint starts again") from None
        raise
    times_s = [answer.time_s for answer in stood.values()]
    data = {image.partition("@")[0]: image for answer in kept.values() for image in answer.images}
    disks = {vm: f"{vm}@{answer.version}" for vm, answer in kept.items()} | data
    return times_s, disks, {vm.id: kept[vm.id].note for vm in ve.vms}


async def with_renewals(ctx: TrackerContext, where: Mapping[str, str], hold: int, work: Awaitable[T]) -> T:
    """Await `work`, and renew the hold on these VMs meanwhile."""

    async def renew() -> None:
        for vm, node in where.items():
            ctx.world.send(address(node, HOST), RenewHold(vm, hold))

    with ctx.repeating(RENEW_S, renew):
        return await work


async def _record(ctx: TrackerContext, checkpoint: VeCheckpoint) -> None:
    name = checkpoint.ve.name
    try:
        # Its number may have been taken, and freed again, during the upload.
        later = [each for each in await read(ctx.calls, name) if each.number >= checkpoint.number]
        if not later and await write(ctx.calls, checkpoint):
            return
    except LucError as error:
        raise OperationFailed(f"the checkpoint was not recorded: {error.message}", hint="try again") from None
    if later and all(each.disks for each in later):
        raise Occupied(name, f"another checkpoint of {name} came first")
    why = "VMs were started again meanwhile, or another checkpoint came first"
    raise OperationFailed(f"the checkpoint was not recorded: {why}", hint="try again")


async def remove_checkpoint(ctx: TrackerContext, request: RemoveCheckpoint) -> tuple[Outcome, ...]:
    async with ctx.lock(request.ve):
        survey = await ctx.survey(request.ve)
        check_no_checkpoint(survey, request.ve)
        ve = find_ve(survey, request.ve)
        found = await read(ctx.calls, request.ve)
        chosen = choose(found, request.ve, request.number)
        if ve and ve.restored == chosen.number and ve.state in (VeState.RESTORING, VeState.WAITING):
            raise Refused(f"{ve.name} is being restored to it", hint="luc ve ls shows when it runs")
        if request.boot_disks:
            await forget_disks(ctx.calls, chosen, request.boot_disks)
            return ()
        shown = with_numbers(chosen.disks, await read_named(ctx.calls, seals_of(chosen.disks)))
        # While the VE exists, a void record keeps the last number from being reused.
        last = VeCheckpoint(found[-1].number, ve, void=True) if ve else None
        try:
            await forget(ctx.calls, [each for each in found if is_garbage(each) or each is chosen], last)
        except LucError as error:
            hint = "repeat the command to delete the rest"
            raise from_wire(error.kind, error.message, hint) from None
    return tuple(Outcome(vm, True, image=image) for vm, image in shown.items())
