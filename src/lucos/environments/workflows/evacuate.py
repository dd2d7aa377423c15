"""Evacuates a host that shuts down, and deletes a removed host from the records."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors.conversation import together
from lucos.actors.ports import HYPERVISOR, AbortMigration
from lucos.common.errors import LucError, Unreachable
from lucos.environments.context import ACTION_TIMEOUT_S, TrackerContext, outcome_of
from lucos.environments.messages import EmptyHost, Evacuate, ForgetHost, ListLosses, Surveyed
from lucos.environments.records.locks import PATIENCE_S
from lucos.environments.records.ves import VES, amend
from lucos.environments.workflows.disks.drain import hand_over_disks
from lucos.environments.workflows.reboot import boot_again
from lucos.model import (
    Instance,
    Migrate,
    Outcome,
    Plan,
    PlannedAction,
    Shutdown,
    Suspend,
    Unpause,
    VeState,
    VirtualEnvironment,
    VmState,
)
from lucos.model.events import EventKind
from lucos.model.lifecycle import HOLDING
from lucos.placement.problem import Problem
from lucos.resources import ownership
from lucos.resources.messages import HOST, VOLUME_MANAGER, Execute, SetDraining
from lucos.resources.plan_execution import RESEND_S
from lucos.resources.repair_problem import drain_problem, plan_of
from lucos.resources.schedulers.queue.records import VJOBS
from lucos.resources.schedulers.queue.vjob import VjobRecord
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.messages import StopKeeping
from lucos.volumes.records import change, read_lineages, with_replicas
from lucos.volumes.safety import losses, seal_losses
from lucos.volumes.seals import local_seals
from lucos.volumes.transfers import notify

POLL_S = 2.0
# Each occupies one of the 20 workers of libvirtd, and all share a disk.
SUSPENDS_AT_ONCE = 8


async def empty_host(ctx: TrackerContext, request: EmptyHost) -> tuple[Outcome, ...]:
    def tell(name: str, progress: str) -> None:
        ctx.progress(request.node, f"{display_name(name)}: {progress}")

    stuck = await hand_over_disks(ctx, request, tell)
    return tuple(Outcome(name, False, node=request.node, error=why) for name, why in stuck.items())


async def list_losses(ctx: TrackerContext, request: ListLosses) -> tuple[Outcome, ...]:
    survey, lineages = await ctx.poll(), await read_lineages(ctx.calls)
    holders = {host for lineage in lineages.values() for volume in lineage.volumes for host in volume.hosts}
    silent = holders - survey.snapshots.keys()
    lineages = await with_replicas(ctx.calls, lineages, {*silent, request.node})
    found = losses(lineages.values(), request.node, ctx.absent(survey))
    try:
        local = await local_seals(ctx.calls, lineages.values())
    except Unreachable:
        local = {seal for each in lineages.values() for seal in each.seals}
    found |= seal_losses(lineages.values(), local, request.node, ctx.absent(survey))
    return tuple(Outcome(volume, True, note=text) for volume, text in found.items())


async def forget_host(ctx: TrackerContext, request: ForgetHost) -> tuple[Outcome, ...]:
    if request.node == ctx.world.node:
        ctx.world.send(VOLUME_MANAGER, StopKeeping())
    for name, lineage in (await read_lineages(ctx.calls)).items():
        if lineage.without_host(request.node) != lineage:
            notify(ctx.world, await change(ctx.calls, name, partial(Lineage.without_host, node=request.node)))
    await ownership.forget_host(ctx.calls, request.node)
    return ()


# Ends the VMs with devices on a host that shuts down. They can neither migrate nor be suspended.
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
            if (ve := await VES.get(ctx.calls, name)) and ve.state is VeState.RUNNING:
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


async def evacuate(ctx: TrackerContext, request: Evacuate) -> tuple[Outcome, ...]:
    """Move the VMs of this host away. Those that cannot migrate are suspended until the host returns."""
    here = ctx.world.node
    until_s = ctx.world.now_s() + request.move_s
    await ctx.calls.reply(HOST, partial(SetDraining, draining=True, closing=True), ACTION_TIMEOUT_S)
    outcomes: dict[str, Outcome] = {}
    stuck: set[str] = set()  # VMs that cannot migrate, or failed to
    aborted: set[str] = set()
    while True:
        survey = await ctx.poll()
        awake = _awake(survey, here)
        movable = awake - stuck
        # An arrival from another cell can take hours, or last through a cut. Wait for it only one round.
        arrivals = _crossing_in(survey, here)
        for vm in sorted(arrivals):
            ctx.world.send(HYPERVISOR, AbortMigration(vm))
        busy, aborted = _busy(survey, here) - (arrivals & aborted), arrivals
        movable -= busy
        if not movable or len(survey.snapshots) < 2 or ctx.world.now_s() >= until_s:
            if not busy:
                break
            await ctx.calls.pause(POLL_S)  # each action ends, or fails when it stalls
            continue
        moves = await _moves(ctx, survey, movable)
        # Give up on VMs that fit nowhere else or must wait for other migrations: that takes too long.
        stuck |= movable - {move.vm for move in moves}
        steps = (PlannedAction(n, move, reason=f"{here} shuts down") for n, move in enumerate(moves))
        answers = await ctx.carry_out(Plan(tuple(steps)), {})
        for number, move in enumerate(moves):
            answer = answers.get(number)
            if answer is not None and answer.ok:
                outcomes[move.vm] = Outcome(move.vm, True, VmState.RUNNING, move.destination)
            elif number in answers:
                stuck.add(move.vm)
    pinned: dict[str, list[Instance]] = {}  # by VE
    for instance in survey.snapshots[here].instances if awake else ():
        if instance.spec.devices and instance.spec.id in awake:
            pinned.setdefault(instance.spec.ve, []).append(instance)
            awake.remove(instance.spec.id)
    if pinned:
        for ended in await together([partial(vacate, ctx, vms) for vms in pinned.values()], len(pinned)):
            outcomes |= ended
    cause = f"{here} shuts down; it resumes when {here} is back"
    order, left = partial(Execute, cause=cause, rest=True), sorted(awake)
    for first in range(0, len(left), SUSPENDS_AT_ONCE):
        orders = {
            vm: partial(order, action=Suspend(vm, here)) for vm in left[first : first + SUSPENDS_AT_ONCE]
        }
        asleep = await ctx.ask_hosts(orders, dict.fromkeys(orders, here), ACTION_TIMEOUT_S, RESEND_S)
        outcomes |= {vm: outcome_of(vm, here, answer, VmState.SLEEPING) for vm, answer in asleep.items()}
    return tuple(outcomes.values())


def _crossing_in(survey: Surveyed, here: str) -> set[str]:
    snapshot = survey.snapshots.get(here)
    return {*(snapshot.crossing_in or ())} if snapshot else set()


def _busy(survey: Surveyed, here: str) -> set[str]:
    """The VMs that are on their way to this host, or in the middle of an action there."""
    if (snapshot := survey.snapshots.get(here)) is None:
        return set()
    return {*snapshot.incoming, *(view.instance.spec.id for view in snapshot.vms if view.doing)}


def _awake(survey: Surveyed, here: str) -> set[str]:
    """This host's running and paused VMs, except adopted ones, which libvirt stops and starts itself."""
    snapshot = survey.snapshots.get(here)
    views = [view for view in snapshot.vms if not view.frozen] if snapshot else []
    ours = (view.instance for view in views if not view.instance.spec.adopted)
    return {instance.spec.id for instance in ours if instance.state in HOLDING}


async def _moves(ctx: TrackerContext, survey: Surveyed, movable: set[str]) -> list[Migrate]:
    """The migrations of `movable` VMs that can start at once."""
    here = survey.snapshots[ctx.world.node].instances
    leaving = VirtualEnvironment("", tuple(instance.spec for instance in here))
    posed = await ctx.placer.place(survey, _leave_problem, leaving)
    ready = [step.action for step in plan_of(posed.answer).actions if not step.depends_on]
    moves = [action for action in ready if isinstance(action, Migrate) and action.vm in movable]
    return [move for move in moves if move.source == ctx.world.node]


def _leave_problem(survey: Surveyed) -> Problem:
    """The problem of emptying draining hosts as far as possible."""
    return drain_problem(survey.snapshots, partly=True)
