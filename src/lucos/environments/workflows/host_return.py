"""Continues the VMs that went down with this host, from their saved memory or from their disks.

Such a VM is suspended although its VE runs. Only its host resumes it, and only if the VE has not ended and no
other host has taken the VM over.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from lucos.actors import Calls, World, perform
from lucos.actors.ports import HYPERVISOR, Sample, Sampled
from lucos.common.backoff import Backoff
from lucos.common.errors import Refused
from lucos.environments.context import ACTION_TIMEOUT_S, TrackerContext, outcome_of
from lucos.environments.messages import ENVIRONMENTS, Managed, WakeVms
from lucos.environments.name_lookup import find_ve
from lucos.environments.records.machines import record_machines
from lucos.environments.workflows.boot_order import held_back
from lucos.environments.workflows.restart import WAITING
from lucos.model import AnyAction, Kill, Outcome, Pause, Resume, VeState, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.registry.client import TIMEOUT_S
from lucos.resources.messages import HOST, AskTurn, Execute, Turn
from lucos.resources.plan_execution import RESEND_S
from lucos.resources.schedulers.queue.records import VJOBS

BACKOFF = Backoff(0.5, 20.0)


async def resume_own_vms(world: World, calls: Calls, *, in_turn: bool) -> None:
    """When the agent starts: try until all VMs that went down with this host have resumed or ended."""
    wait_s = 0.0
    reported: dict[str, str] = {}
    while True:
        await calls.pause(wait_s)
        wait_s = BACKOFF.after(wait_s)
        reading: Sampled | None = await calls.reply(HYPERVISOR, Sample, TIMEOUT_S)
        if reading is None or reading.error:
            continue
        perform(record_machines(calls, [sample.spec for sample in reading.vms]))
        asleep = [sample.spec for sample in reading.vms if sample.state is VmState.SLEEPING]
        answers = await _wake_in_turn(calls, asleep) if in_turn else [*(await _wake(calls, asleep)).values()]
        for outcome in (outcome for answer in answers if answer for outcome in answer.outcomes):
            if outcome.state == WAITING and reported.get(outcome.vm) != outcome.error:
                reported[outcome.vm], wait_s = outcome.error, BACKOFF.first_s
                world.emit(EventKind.VE_WAITS, outcome.vm, outcome.error)
        if all(map(_is_done, answers)):
            return


def _is_done(answer: Managed | None) -> bool:
    return answer is not None and not answer.error and all(outcome.ok for outcome in answer.outcomes)


async def _wake(calls: Calls, vms: Iterable[VmSpec]) -> dict[str, Managed | None]:
    by_ve: dict[str, list[str]] = {}
    for vm in vms:
        by_ve.setdefault(vm.ve, []).append(vm.id)
    wakes = {ve: (ENVIRONMENTS, partial(WakeVms, ve=ve, vms=tuple(ids))) for ve, ids in by_ve.items()}
    return await calls.replies(wakes, ACTION_TIMEOUT_S)


async def _wake_in_turn(calls: Calls, vms: list[VmSpec]) -> list[Managed | None]:
    """Resume VMs in batches. Waits for boot slots without the VE's lock, which other hosts need too."""
    answers: list[Managed | None] = []
    while vms:
        turn: Turn | None = await calls.reply(HOST, AskTurn, ACTION_TIMEOUT_S)
        count = turn.count if turn else 1
        woken = await _wake(calls, vms[:count])
        answers += woken.values()
        later = {
            ve for ve, a in woken.items() if not a or a.error or WAITING in {o.state for o in a.outcomes}
        }
        vms = [vm for vm in vms[count:] if vm.ve not in later]
    return answers


async def wake(ctx: TrackerContext, request: WakeVms) -> tuple[Outcome, ...]:
    here, name = ctx.world.node, request.ve
    async with ctx.lock(name) as lock:
        survey = await ctx.survey(name, (here,), other_ves=False)
        snapshot = survey.snapshots.get(here)
        suspended = {
            view.instance.spec.id: view
            for view in (snapshot.vms if snapshot else ())
            if view.instance.state is VmState.SLEEPING and not view.parked
        }
        suspended = {vm: view for vm, view in suspended.items() if vm in request.vms}
        ve = find_ve(survey, name)
        if ve is None:
            # The queue resumes its batch jobs itself.
            if await VJOBS.record(ctx.calls, name):
                return ()
            return await _end(ctx, dict.fromkeys(suspended, f"{name} ended while {here} was unreachable"))
        elsewhere = {
            instance.spec.id: node
            for node, snapshot in survey.snapshots.items()
            for instance in snapshot.instances
            if node != here
        }
        known = {vm.id for vm in ve.vms}
        gone = {vm: f"it runs on {elsewhere[vm]}" for vm in suspended if vm in elsewhere}
        gone |= {vm: f"{name} no longer includes it" for vm in suspended if vm not in known}
        # Ending a stopped VM sends its disk to the store.
        off = known if ve.state in (VeState.STOPPED, VeState.TERMINATED) else {*ve.off, *ve.ending}
        gone |= {vm: f"it was stopped while {here} was unreachable" for vm in suspended if vm in off}
        if gone:
            ended = await _end(ctx, gone)
            if suspended.keys() - gone.keys():  # the caller asks again, for the other VMs
                raise Refused(f"{here} has yet to resume VMs of {name}")
            return ended
        if ve.state not in (VeState.RUNNING, VeState.PAUSED):
            return ()
        if any(view.frozen for view in suspended.values()):
            raise Refused(f"{here} has not renewed its ownership records yet")
        if suspended and (waits := await held_back(ctx, ve, survey)):
            return waits
        wakes = {vm: (Resume(vm, here), f"{here} is back") for vm in suspended}
        waking = _order(ctx, wakes, VmState.RUNNING)
        if ve.state is VeState.RUNNING:
            return await lock.during_copy(waking)
        woken = await waking
        pauses = {o.vm: (Pause(o.vm, here), "its VE is paused") for o in woken if o.ok}
        if pauses:
            return await _order(ctx, pauses, VmState.PAUSED)
        return woken


async def _end(ctx: TrackerContext, vms: Mapping[str, str]) -> tuple[Outcome, ...]:
    """Kill these VMs on this host, each with its reason."""
    return await _order(ctx, {vm: (Kill(vm, ctx.world.node), why) for vm, why in vms.items()}, VmState.KILLED)


async def _order(
    ctx: TrackerContext, actions: Mapping[str, tuple[AnyAction, str]], state: VmState
) -> tuple[Outcome, ...]:
    """Send this host an action for each VM, with its cause."""
    here = ctx.world.node
    orders = {
        vm: partial(Execute, action=action, cause=cause, returns=True)
        for vm, (action, cause) in actions.items()
    }
    answers = await ctx.ask_hosts(orders, dict.fromkeys(orders, here), ACTION_TIMEOUT_S, RESEND_S)
    return tuple(outcome_of(vm, here, answer, state) for vm, answer in answers.items())
