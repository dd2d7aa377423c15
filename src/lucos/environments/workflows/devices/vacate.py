"""Ends the VMs with devices on a host that shuts down. They can neither migrate nor be suspended."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.common.errors import LucError
from lucos.environments.context import TrackerContext, outcome_of
from lucos.environments.records.locks import PATIENCE_S
from lucos.environments.records.ves import amend, read
from lucos.environments.workflows.reboot import boot_again
from lucos.model import Instance, Outcome, Shutdown, Unpause, VeState, VirtualEnvironment, VmState
from lucos.model.events import EventKind
from lucos.resources.schedulers.queue.records import VJOBS
from lucos.resources.schedulers.queue.vjob import VjobRecord


async def vacate(ctx: TrackerContext, vms: Sequence[Instance]) -> dict[str, Outcome]:
    """Shut down these VMs of one VE or job. They start again when a host has their devices."""
    name, here, ids = vms[0].spec.ve, ctx.world.node, [vm.spec.id for vm in vms]

    def rebooting(ve: VirtualEnvironment) -> VirtualEnvironment:
        return replace(ve, settled=False, rebooting=tuple(sorted({*(ve.rebooting or ()), *ids})))

    def requeued(job: VjobRecord | None) -> VjobRecord | None:
        return replace(job, crashed=True, cause=f"{here} shut down") if job and not job.ending else job

    ended: dict[str, Outcome] = {}
    with suppress(LucError):  # all hosts may be shutting down
        if await VJOBS.record(ctx.calls, name):
            await VJOBS.update(ctx.calls, name, requeued)
            return await _shut_down(ctx, vms)
        async with ctx.lock(name, patience_s=PATIENCE_S):
            if (ve := await read(ctx.calls, name)) and ve.state is VeState.RUNNING:
                await amend(ctx.calls, name, rebooting, f"{name}: ")
                ended = await _shut_down(ctx, vms)
                # Start them now, so that this host still waits until their disks have followed.
                for vm in (vm.id for vm in ve.on if vm.id in ended and ended[vm.id].ok):
                    if (started := (await boot_again(ctx, name, [vm], {}))[vm]).ok:
                        ended[vm] = started
    if not ended:
        ended = await _shut_down(ctx, vms)
        for vm in ids:
            ctx.world.emit(EventKind.WARNING, vm, f"its restart is not on record: luc start {vm} starts it")
    return ended


async def _shut_down(ctx: TrackerContext, vms: Sequence[Instance]) -> dict[str, Outcome]:
    here = ctx.world.node
    where = {vm.spec.id: here for vm in vms}
    act = partial(ctx.act, where=where, cause=f"{here} shuts down, and the VM has host devices")
    if paused := [vm.spec.id for vm in vms if vm.state is VmState.PAUSED]:
        await act({vm: Unpause(vm, here) for vm in paused})
    answers = await act({vm: Shutdown(vm, here) for vm in where})
    return {vm: outcome_of(vm, here, answer, VmState.READY) for vm, answer in answers.items()}
