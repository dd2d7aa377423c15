"""Restores a VE from a checkpoint: its VMs end, and start from the checkpoint's images.

All checks come before the first change. Each step is recorded before it is taken: first the checkpoint to
restore, then, once no VM runs, that the VE waits to start. After a failure the reconciler continues.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from lucos.environments.addressing import check_range
from lucos.environments.checkpoints import choose, has_all_disks, read
from lucos.environments.diskclaims import DiskRecord, claim, has_disks, let_go, read_disks
from lucos.environments.luc import Luc
from lucos.environments.machines import cold, with_boards
from lucos.environments.messages import RestoreVe
from lucos.environments.placing import solution_of
from lucos.environments.published import publish
from lucos.environments.records import amend, create, overwrite
from lucos.environments.survey import check_seen, check_still, find_ve, locations, ve_of, without
from lucos.environments.switching import bring_about
from lucos.environments.waking import GOES_ON, end_vms, go_on_plan, starts_of
from lucos.errors import LucError
from lucos.model import Outcome, VeCheckpoint, VeState, VirtualEnvironment, after_ve_event
from lucos.resources import claims


async def restore(luc: Luc, request: RestoreVe) -> tuple[Outcome, ...]:
    name = request.ve
    async with luc.lock(name):
        survey = await luc.survey()
        checkpoint = choose(await read(luc.calls, name), name, request.number)
        before = find_ve(survey, name)
        ending = {vm: node for vm, node in locations(survey).items() if ve_of(vm) == name}
        missing = [vm for vm in before.vms if vm.id not in (*ending, *before.off)] if before else []
        check_seen(survey.silent, (vm.id for vm in missing))
        # A VM without a lease may still run on a host that was declared dead.
        check_seen(survey.lost, (vm.id for vm in missing if not vm.leased))
        check_still(survey, name)
        disks = await read_disks(luc) if has_disks(checkpoint.ve) else {}
        ve = _as_it_was(checkpoint, disks, life=luc.calls.number())
        woken = {vm.id for vm in ve.vms if checkpoint.memory and has_all_disks(checkpoint, vm)}
        ve = replace(ve, vms=tuple(vm if vm.id in woken else cold(vm) for vm in ve.vms))
        ve = with_boards(survey, ve, ve.life)
        await check_range(luc, survey, ve)
        posed = await luc.placer.start(without(survey, ending), ve)
        plan = solution_of(*posed, f"{name} cannot be placed").plan
        try:
            await claim(luc, ve)
            await publish(luc, ve)
            for vm in missing:
                if vm.leased:
                    await claims.free(luc.calls, vm.id)
        except LucError:
            if has_disks(ve):
                await let_go(luc, name, before.vms if before else ())
            raise

        # Once this goal is recorded, the reconciler finishes the restore after any failure.
        goal = replace(
            before or ve,
            state=after_ve_event(before.state if before else VeState.WAITING, "restore"),
            settled=False,
            restored=checkpoint.number,
            off=(),
        )
        if before is None:
            await create(luc.calls, goal)
            # A lock needs a record, so take it again now that one exists.
            luc.locks.release(name)
            await luc.locks.take(name)
            await claim(luc, ve)  # other VEs could take its disks while it had no record
        else:
            await amend(luc.calls, name, lambda _: goal)
        luc.world.emit("ve.restoring", name, f"to checkpoint {checkpoint.number}")
        await end_vms(luc, ending, "its VE is restored")
        await overwrite(luc.calls, ve, GOES_ON)
        starts = starts_of(plan, woken)
        lost = {vm.id for vm in missing}
        outcomes, _ = await bring_about(
            luc, ve, go_on_plan({}, starts), checkpoint.disks, whole=True, lost=lost
        )
        if has_disks(before):
            await let_go(luc, name, ve.vms)
    return outcomes


def _as_it_was(checkpoint: VeCheckpoint, known: Mapping[str, DiskRecord], life: int) -> VirtualEnvironment:
    """The checkpoint's VE, with a new `life`. Data disks keep their current size."""
    was = checkpoint.ve
    disks = {name: record.disk for name, record in known.items() if record.disk.kept in checkpoint.disks}
    return replace(
        was,
        vms=tuple(
            replace(vm, disks=tuple(disks[d.name] for d in vm.disks if d.name in disks))
            for vm in was.vms
            if vm.id not in was.leaving
        ),
        leaving=(),
        state=VeState.WAITING,
        settled=False,
        life=life,
        restored=checkpoint.number,
        sleep=0,
        off=(),
    )
