"""Restores a VE from a checkpoint: its VMs end, and start from the checkpoint's images.

All checks come before the first change. Each step is recorded before it is taken: first the checkpoint to
restore, then, once no VM runs, that the VE waits to start. After a failure the reconciler continues.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import compress

from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.actors.ports import LEFT
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.environments.addresses.lans import check_still_free
from lucos.environments.addresses.ve_networks import check_range
from lucos.environments.cluster_rules.followers import renewed
from lucos.environments.context import TrackerContext
from lucos.environments.durability import out_of_reach, volumes_of
from lucos.environments.machine_state import cold, for_drivers, on_any_driver, with_boards
from lucos.environments.messages import RestoreVe, Surveyed
from lucos.environments.name_lookup import doing, find_ve, locations, ve_of, without
from lucos.environments.ownership import owned_as
from lucos.environments.placement import Posed, solution_of
from lucos.environments.protection import check_restorable
from lucos.environments.publishing.ports import publish
from lucos.environments.records.checkpoints import (
    can_resume,
    choose,
    located,
    memories_of,
    next_number,
    read,
    seals_of,
    write,
)
from lucos.environments.records.disk_claims import claim, has_disks, let_go, read_disks
from lucos.environments.records.partial_checkpoints import for_present_vms, joined_since, left_since
from lucos.environments.records.spans import check_rollback
from lucos.environments.records.undo_log import Undo, note_undo, undo_key_of
from lucos.environments.records.ves import VES, amend, create, overwrite
from lucos.environments.waiting.obstacles import check_disks_arrived, check_still
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.disks.boot_swap import retire_for_restore, swapped_since
from lucos.environments.workflows.disks.memory_space import check_memory_fits
from lucos.environments.workflows.disks.sealing import (
    copy_reverted,
    lost_hosts,
    rescue_seals,
    revertible,
    upload_before_trash,
)
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.restart import (
    RETRY_HINT,
    kill_vms,
    resume_plan,
    starts_of,
    with_hardware_of,
)
from lucos.environments.workflows.suspend_resume import execute_plan
from lucos.environments.workflows.terminate import check_ended
from lucos.model import (
    Constraint,
    Outcome,
    Shutdown,
    VeCheckpoint,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
    after_ve_event,
)
from lucos.model.events import EventKind
from lucos.model.migration_cost import LARGE_MIB
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.layout import with_disks
from lucos.model.vm.volume import memory_volume, seal_of
from lucos.placement.live import disk_locality_rule, with_weaker_rules
from lucos.registry.releases import all_upgraded
from lucos.resources import ownership
from lucos.volumes.lineage import Lineage, Volume, Why, display_name
from lucos.volumes.moves import DiskChanged, copy_seal
from lucos.volumes.records import AT_ONCE, DiskRecord, change, finish_tasks, read_named, with_replicas
from lucos.volumes.reverts import recover_seal, refuse_damaged, revert_in_place, wait_reverted
from lucos.volumes.seals import is_abandoned, local_seals, promote_replica, stale_holder
from lucos.volumes.transfers import held_disks, notify


async def restore(ctx: TrackerContext, request: RestoreVe) -> tuple[Outcome, ...]:
    name = request.ve
    async with ctx.lock(name) as lock:
        stored: set[str] = set()
        local: dict[str, str] = {}
        stale: dict[str, str] = {}
        trashed: dict[str, Volume] = {}
        asked_of = await VES.get(ctx.calls, name)
        if _is_obsolete(request, asked_of):
            return ()
        # More checkpoints may be made during the upload.
        while not (seals := _all_seals(found := await read(ctx.calls, name))).keys() <= stored:
            chosen = for_present_vms(choose(found, name, request.number), asked_of)
            local = await _in_place(ctx, asked_of, chosen)
            local |= (stale := await _in_stale_replicas(ctx, chosen))
            trashed = await _in_trash(ctx, asked_of, chosen, local)
            local |= {volume: it.hosts[0] for volume, it in trashed.items()}
            if not (request.force or _has_begun(asked_of, chosen.number)):
                wanted = seals_of(chosen.disks)  # `_in_place` has had their hosts report
                refuse_damaged(await read_named(ctx.calls, wanted), wanted)
            await lock.during_copy(_upload(ctx, chosen, {*seals.values()} - local.keys()))
            stored |= seals.keys()
        survey = await ctx.survey()
        checkpoint = choose(found, name, request.number)
        before = find_ve(survey, name)
        if _is_obsolete(request, before):
            return ()
        joined, left = joined_since(checkpoint, before), left_since(checkpoint, before)
        checkpoint = for_present_vms(checkpoint, before)
        if seals:
            _check_same_life(asked_of, before, checkpoint)
        ending = {
            vm: node for vm, node in locations(survey).items() if ve_of(vm) == name and vm not in joined
        }
        if before and before.state is not VeState.RESTORING:
            check_restorable(before, checkpoint)
        check_still(survey, name)
        await check_rollback(ctx.calls, before, checkpoint.ve)
        versions = await _versions(ctx, checkpoint, before) | {n: checkpoint.disks[n] for n in trashed}
        disks = await read_disks(ctx) if has_disks(checkpoint.ve) else {}
        ve = _as_it_was(checkpoint, versions, disks, joined, life=ctx.calls.number())
        ve = ve if checkpoint.boot_only else owned_as(before, ve)
        untouched = {*volumes_of(ve.vms)} - checkpoint.disks.keys() if checkpoint.boot_only else set()
        swapped = await swapped_since(ctx, checkpoint, before)
        ve = _with_sizes(ve, before or ve, {*local, *untouched} - swapped.keys())
        # Saved memory can resume only with the volume that it was saved with.
        same = {vm for vm, version in versions.items() if version == checkpoint.disks[vm]}
        woken = {vm.id for vm in ve.vms if checkpoint.memory and can_resume(checkpoint, vm)} & same
        ve = replace(ve, vms=tuple(vm if vm.id in woken | joined else cold(vm) for vm in ve.vms))
        ve = await renewed(ctx, with_boards(survey, ve, ve.life))
        await check_range(ctx, survey, ve)
        booted = {vm.id: vm for vm in checkpoint.booted or () if vm.id in woken}
        if not (before and before.state is VeState.RESTORING):
            for vms in (ve.vms, with_hardware_of(booted, ve.vms)):
                check_still_free(survey, replace(ve, vms=vms))
        starting = [vm for vm in ve.on if vm.id not in joined]
        placed = on_any_driver(
            replace(ve, vms=with_hardware_of(booted, starting)), {vm.id for vm in starting} - woken
        )
        posed = await _place(ctx, without(survey, ending), placed, local | await _hosts_of(ctx, untouched))
        starts = starts_of(solution_of(*posed, f"{name} cannot be placed").plan, woken)
        hosts = {each.vm: each.node for each in starts}
        if not (before and before.state is VeState.RESTORING):
            await _check_memory(ctx, survey, checkpoint, [vm for vm in ve.on if vm.id in woken], hosts)
        moved = {n: hosts[vm.id] for vm in ve.on if vm.id in hosts for n in volumes_of([vm]) if n in local}
        moved = {volume: host for volume, host in moved.items() if volume not in (*stale, *trashed)}
        # A start on another host needs a copy, which may fail.
        if ending and ctx.ticket and (moved := await _uncopied(ctx, checkpoint, moved)):
            await lock.during_copy(_copy_ahead(ctx, checkpoint, moved))
            _check_same_life(asked_of, await VES.get(ctx.calls, name), checkpoint)
            raise Occupied(name, f"the checkpoints of {display_name(min(moved))} are leaving their host")
        ve = for_drivers(survey, ve, starts)
        try:
            await claim(ctx, ve)
            await publish(ctx, ve)
            if before:
                await check_ended(ctx, survey, before, [vm.id for vm in before.vms], "try again", "lost")
        except LucError:
            if has_disks(ve):
                await let_go(ctx, name, before.vms if before else ())
            raise
        mine = {*(vm.id for vm in ve.vms), *(disk.kept for vm in ve.vms for disk in vm.disks)}
        versions = {volume: version for volume, version in versions.items() if volume in mine}
        dropped = [vm.id for vm in before.vms if vm.id not in mine] if before else []

        # Once this goal is recorded, the reconciler finishes the restore after any failure.
        goal = replace(
            before or ve,
            state=after_ve_event(before.state if before else VeState.WAITING, "restore"),
            settled=False,
            restored=checkpoint.number,
            stopping=(),
        )
        if doing(survey, name, "checkpoint"):
            # Take its number, which fails it: the disks that it uploads are about to go to the trash.
            await write(ctx.calls, VeCheckpoint(next_number(await read(ctx.calls, name)), goal, void=True))
        if before and before.state is not VeState.RESTORING:
            await note_undo(ctx.calls, Undo(Why.RESTORE, before, (*versions, *dropped)))
        if before is None:
            await create(ctx.calls, goal)
            # A lock needs a record, so take it again now that one exists.
            ctx.locks.release(name)
            await ctx.locks.take(name)
            await claim(ctx, ve)  # other VEs could take its disks while it had no record
        else:
            await amend(ctx.calls, name, lambda _: goal)
        ctx.world.emit(EventKind.VE_RESTORING, name, f"to checkpoint {checkpoint.number}")
        await _end_vms(ctx, ending, request.shutdown_s)
        undo = max((await undo_key_of(ctx.calls, name, versions, Why.RESTORE)).values(), default="")
        await rescue_seals(ctx, dict.fromkeys((*versions, *dropped), undo))
        for volume in stale.keys() - await revertible(ctx, seals_of({n: checkpoint.disks[n] for n in stale})):
            del local[volume]
        await retire_for_restore(ctx, swapped, versions, undo)
        for volume in sorted(trashed.keys() & versions.keys()):
            await recover_seal(ctx.calls, versions[volume], trashed[volume], undo, ctx.gone, ctx.progress)
        reverted = await _revert_in_place(ctx, {n: versions[n] for n in local if n in versions}, undo)
        # Again, as a replica can be promoted only once its VM has ended.
        await _upload(ctx, checkpoint, {*seals.values()} - reverted)
        rest = {volume: version for volume, version in versions.items() if volume not in reverted}
        held = await held_disks(ctx.calls, (await read_named(ctx.calls, rest)).values(), ctx.gone)
        await together([partial(_revert, ctx, *each, undo, held) for each in rest.items()], AT_ONCE)
        # A checkpoint of an earlier release lacks the VMs that were stopped, so their disks do not expire.
        await retire(ctx, dropped, Why.ORPHAN, undo)
        await overwrite(ctx.calls, ve, RETRY_HINT)
        outcomes: tuple[Outcome, ...] = ()
        if ve.on:
            plan = resume_plan({}, starts)
            images = versions | {vm.id: LEFT for vm in ve.on if vm.id in untouched and not vm.fresh}
            outcomes, _ = await execute_plan(ctx, ve, plan, images, whole=True, booted=booted)
        else:
            ctx.world.emit(EventKind.VE_STOPPED, name, f"as in checkpoint {checkpoint.number}")
        if has_disks(before):
            await let_go(ctx, name, ve.vms)
    await copy_reverted(ctx, reverted)
    for vm in sorted(joined | left):
        text = (
            f"{vm} is not restored: it has {'left' if vm in left else 'joined'} the checkpoint's site since"
        )
        ctx.world.emit(EventKind.WARNING, name, text)
    return (*outcomes, *(Outcome(vm, True, VmState.READY, image=versions.get(vm, "")) for vm in ve.off))


async def _end_vms(ctx: TrackerContext, where: Mapping[str, str], shutdown_s: float) -> None:
    cause = "its VE is restored"
    if shutdown_s:
        actions = {vm: Shutdown(vm, node) for vm, node in where.items()}
        answers = await ctx.act(actions, where, cause, shutdown_s=shutdown_s)
        ended = [vm for vm, answer in answers.items() if answer and answer.ok]
        for vm in ended:
            await ownership.give_up(ctx.calls, vm, where[vm])
        where = {vm: node for vm, node in where.items() if vm not in ended}
    await kill_vms(ctx, where, cause)


async def _hosts_of(ctx: TrackerContext, volumes: set[str]) -> dict[str, str]:
    lineages = await read_named(ctx.calls, sorted(volumes))
    return {name: it.current.hosts[-1] for name, it in lineages.items() if it.current and it.current.hosts}


def _is_obsolete(request: RestoreVe, ve: VirtualEnvironment | None) -> bool:
    """Whether another host has finished the restore. A repetition would discard what was written since."""
    return request.finish_only and not _has_begun(ve, request.number)


def _has_begun(ve: VirtualEnvironment | None, number: int) -> bool:
    return ve is not None and (ve.state, ve.restored) == (VeState.RESTORING, number)


async def _check_memory(
    ctx: TrackerContext, survey: Surveyed, chosen: VeCheckpoint, vms: list[VmSpec], hosts: Mapping[str, str]
) -> None:
    check_memory_fits(survey, vms, hosts, copies=1)
    absent = ctx.absent(survey)
    lineages = await with_replicas(ctx.calls, await read_named(ctx.calls, memories_of(chosen)), absent)
    for vm in vms:
        holder = vm.for_memory(memory_volume(chosen.disks[vm.id]), replicated=True)
        if why := out_of_reach(holder, lineages, absent):
            hint = f"luc checkpoint ls {vm.ve} shows the others"
            raise Refused(f"checkpoint {chosen.number} cannot be restored now: {why}", hint=hint)


def _check_same_life(
    asked_of: VirtualEnvironment | None, now: VirtualEnvironment | None, checkpoint: VeCheckpoint
) -> None:
    """After hours of uploads, a command that its user has given up must not override later ones."""
    name, number = checkpoint.ve.name, checkpoint.number
    if (now and now.life) != (asked_of and asked_of.life) and not (now and now.restored == number):
        why = f"{name} was started or removed while its checkpoints were uploaded"
        raise Refused(why, hint=f"luc checkpoint restore {name} --checkpoint {number}")


def _all_seals(found: Iterable[VeCheckpoint]) -> dict[str, str]:
    """The volume of each seal."""
    return {seal: name for each in found if not each.void for name, seal in seals_of(each.disks).items()}


async def _place(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, local: Mapping[str, str]
) -> Posed:
    """Prefer the hosts of the `local` volumes, then those of their replicas, which need no copy."""
    lineages = await read_named(ctx.calls, local)
    replicas = {name: it.current.replica for name, it in lineages.items() if it.current}
    near = {
        vm.id: tuple(host for host in (local[name], replicas.get(name, "")) if host in survey.snapshots)
        for vm in ve.vms
        for name in volumes_of([vm])
        if local.get(name) in survey.snapshots
    }
    for count in (1, 2) if near else ():
        fences = [Constraint("fence", (vm,), hosts[:count]) for vm, hosts in near.items()]
        posed = await ctx.placer.start(survey, replace(ve, constraints=(*ve.constraints, *fences)))
        if not posed.failure:
            return posed
    wishes = [disk_locality_rule(vm, hosts, LARGE_MIB) for vm, hosts in near.items()]
    return await ctx.placer.start(survey, replace(ve, constraints=with_weaker_rules(ve.constraints, wishes)))


async def _revert_in_place(ctx: TrackerContext, versions: Mapping[str, str], undo: str) -> set[str]:
    seals = seals_of(versions)
    work = [
        partial(revert_in_place, ctx.world, ctx.calls, *each, Why.RESTORE, undo) for each in seals.items()
    ]
    return {*compress(seals, await together(work, AT_ONCE))}


async def _in_place(
    ctx: TrackerContext, ve: VirtualEnvironment | None, chosen: VeCheckpoint
) -> dict[str, str]:
    """The host that will revert each sealed disk: its replica's, if its own host or pool is lost."""
    seals, begun = seals_of(chosen.disks), ve and ve.state is VeState.RESTORING
    if ve and not begun:
        check_restorable(ve, chosen)
    if not await all_upgraded(ctx.calls):
        return await revertible(ctx, seals)
    lineages = (await read_named(ctx.calls, seals)).values()
    with suppress(OperationFailed):  # a restore is the way out of a failed copy
        await check_disks_arrived(ctx, lineages)
    await together([partial(_promote_lost, ctx, each) for each in lineages], AT_ONCE)
    return await revertible(ctx, seals, must_fit=not begun)


async def _in_trash(
    ctx: TrackerContext, ve: VirtualEnvironment | None, chosen: VeCheckpoint, local: Container[str]
) -> dict[str, Volume]:
    """By volume that is not `local`, a disk in the trash that can be reverted to the checkpoint."""
    seals, found = seals_of(chosen.disks), {}
    for name, lineage in (await read_named(ctx.calls, [n for n in seals if n not in local])).items():
        holders = (it for it in lineage.holders(seals[name]) if it.is_trashed_whole)
        usable = [it for it in holders if it.hosts[0] not in ctx.gone]
        if usable and not (lineage.current and lineage.current.fresh) and await all_upgraded(ctx.calls):
            found[name] = max(usable, key=lambda it: (bool(it.seals), len(it.held_seals), not it.twin_of))
    begun = ve and ve.state is VeState.RESTORING
    fit = await revertible(ctx, seals, must_fit=not begun, trashed=found) if found else {}
    return {name: volume for name, volume in found.items() if name in fit}


async def _promote_lost(ctx: TrackerContext, lineage: Lineage) -> None:
    if lineage.current and lineage.current.recovering:  # an interrupted restore took it from the trash
        with suppress(Unreachable):
            lineage = await wait_reverted(ctx.calls, lineage, ctx.progress)
    await promote_replica(ctx.calls, lineage, await lost_hosts(ctx, lineage))


def _with_sizes(ve: VirtualEnvironment, now: VirtualEnvironment, local: Container[str]) -> VirtualEnvironment:
    """A disk that is reverted in place keeps its size."""
    sizes = {vm.id: vm.disk_gib for vm in now.vms if vm.id in local}
    vms = (replace(vm, disk_gib=max(vm.disk_gib, sizes.get(vm.id, 0))) for vm in ve.vms)
    return replace(ve, vms=tuple(vms))


async def _in_stale_replicas(ctx: TrackerContext, chosen: VeCheckpoint) -> dict[str, str]:
    """By lost volume, the host that has its seal. A promotion loses writes, so all checks come before it."""
    seals, found = seals_of(chosen.disks), {}
    for name, lineage in (await read_named(ctx.calls, seals)).items():
        lost = lineage.current and await is_abandoned(
            ctx.calls, lineage.current, await lost_hosts(ctx, lineage)
        )
        if (
            lost
            and await all_upgraded(ctx.calls)
            and (host := await stale_holder(ctx.calls, lineage, seals[name]))
        ):
            found[name] = host
    return found


async def _uncopied(ctx: TrackerContext, chosen: VeCheckpoint, hosts: Mapping[str, str]) -> dict[str, str]:
    """By volume, the `hosts` that lack the checkpoint's seal, unless the store has it."""
    lineages, seals = await read_named(ctx.calls, hosts), seals_of(chosen.disks)
    far = {
        name: it.current
        for name, it in lineages.items()
        if it.current and hosts[name] not in it.current.hosts
    }
    if far and await all_upgraded(ctx.calls):
        far = {
            name: it
            for name, it in far.items()
            if hosts[name] != it.replica
            and not (hosts[name] == it.stale_replica and it.has_stale_copy(seals[name]))
        }
    local = await local_seals(ctx.calls, (lineages[name] for name in far))
    return {name: hosts[name] for name in far if seals[name] in local}


async def _copy_ahead(ctx: TrackerContext, chosen: VeCheckpoint, hosts: Mapping[str, str]) -> None:
    upgraded = await all_upgraded(ctx.calls)
    for name, host in hosts.items():
        copy = partial(copy_seal, ctx.world, ctx.calls, name, seal_of(chosen.disks[name]), ctx.progress)
        with suppress(DiskChanged):
            if upgraded and await copy(lambda: ctx.gone, host):
                continue
            if upgraded:
                why = f"its VM must move to {host}, which does not take {display_name(name)}"
                raise Refused(f"checkpoint {chosen.number} cannot be restored now: {why}", hint="luc pool ls")
        await _upload(ctx, chosen, {name})


async def _upload(ctx: TrackerContext, chosen: VeCheckpoint, volumes: set[str]) -> None:
    """Upload the seals of these volumes, which are not restored in place."""
    ve = await VES.get(ctx.calls, chosen.ve.name)
    if ve and ve.state is not VeState.RESTORING:
        check_restorable(ve, chosen)
    detached = {name for name in volumes if name.endswith(OF_DISK)} - chosen.disks.keys()
    missing = await upload_before_trash(ctx, volumes - detached, [*seals_of(chosen.disks).values()])
    for why in filter(None, map(missing.get, seals_of(chosen.disks).values())):
        hint = f"bring that host back, or luc host rm it; luc checkpoint ls {chosen.ve.name} shows the others"
        raise Refused(f"checkpoint {chosen.number} cannot be restored now: {why}", hint=hint)


async def _versions(
    ctx: TrackerContext, checkpoint: VeCheckpoint, ve: VirtualEnvironment | None
) -> dict[str, str]:
    """The checkpoint's versions in the store, without those of data disks that were deleted since."""
    versions = await located(ctx.calls, checkpoint)
    for name in checkpoint.disks:
        if name not in versions and not name.endswith(OF_DISK):
            why = f"checkpoint {checkpoint.number} is not whole any more: {display_name(name)} was deleted"
            raise Refused(why, hint=f"luc checkpoint ls {checkpoint.ve.name} shows the others")
    attached = {disk.kept for vm in ve.vms for disk in vm.disks} if ve else set()
    returned = {  # from another site, each as a new volume
        name
        for name, lineage in (await read_named(ctx.calls, attached & checkpoint.volumes.keys())).items()
        if (volume := lineage.find(checkpoint.volumes[name])) and volume.departed
    }
    return {
        n: version
        for n, version in versions.items()
        if version == checkpoint.disks[n] or n in returned or not n.endswith(OF_DISK)
    }


async def _revert(ctx: TrackerContext, name: str, version: str, undo: str, held: Container[str]) -> None:
    def step(lineage: Lineage) -> Lineage:
        volume = lineage.current
        if volume and volume.origin == version and not (volume.begun or volume.hosts or volume.removed):
            return lineage  # an interrupted restore has done it
        # Only what the volume held before the first try is what luc trash restore ve brings back.
        first = not any(each.undo == undo for each in lineage.trash)
        return lineage.revert(version, Why.RESTORE, undo if first else "", held)

    lineage = await change(ctx.calls, name, step)
    notify(ctx.world, lineage)
    await finish_tasks(ctx.calls, lineage)


def _as_it_was(
    checkpoint: VeCheckpoint,
    versions: Mapping[str, str],
    known: Mapping[str, DiskRecord],
    joined: set[str],
    life: int,
) -> VirtualEnvironment:
    """The checkpoint's VE, with a new `life`. Data disks keep their current size."""
    was = checkpoint.ve
    # Stopped VMs' disks and pending disks that were not in the store at the checkpoint stay as they are now.
    ran = (vm for vm in checkpoint.as_they_ran.values() if vm.id not in (*was.off, *joined))
    used = {disk.kept for vm in ran for disk in vm.disks if not checkpoint.boot_only}
    unkept = {d.kept for vm in was.vms for d in vm.disks} - used - checkpoint.disks.keys()
    disks = {name: each.disk for name, each in known.items() if each.disk.kept in (*versions, *unkept)}
    return replace(
        was,
        vms=tuple(
            with_disks(vm, (replace(disks[d.name], serial=d.serial) for d in vm.disks if d.name in disks))
            for vm in was.vms
            if vm.id not in was.leaving
        ),
        leaving=(),
        state=VeState.WAITING if was.on else VeState.STOPPED,
        settled=not was.on,
        life=life,
        restored=checkpoint.number,
        sleep=0,
    )
