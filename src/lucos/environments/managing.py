"""Pauses, unpauses, shuts down, kills and migrates VMs."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors.ports import CutPower
from lucos.environments.checkpoints import forget, read
from lucos.environments.diskclaims import has_disks, let_go
from lucos.environments.disks import discard
from lucos.environments.luc import ACTION_TIMEOUT_S, LOST, Luc, outcome_of
from lucos.environments.machines import keep_boards
from lucos.environments.messages import ManageVms, MoveVm, Surveyed
from lucos.environments.published import unpublish
from lucos.environments.records import Gone, amend
from lucos.environments.starting import only
from lucos.environments.survey import (
    check_move,
    find_ve,
    hidden,
    instances_of,
    locations,
    resolve_target,
    resolve_vm,
    ve_of,
)
from lucos.errors import InputError, LucError, Refused
from lucos.model import (
    AnyAction,
    Kill,
    Migrate,
    Outcome,
    Pause,
    Shutdown,
    Unpause,
    VeState,
    VirtualEnvironment,
    VmState,
    after_ve_event,
)
from lucos.resources import claims

# Time for a returning host to drop VMs that other hosts have taken over.
DROPPING_S, AGAIN_S = 15.0, 0.5
_VERBS: dict[str, tuple[Callable[[str, str], AnyAction], str, str]] = {
    # verb: action, event of the VE's life, state of the VM afterwards
    "pause": (Pause, "pause", VmState.PAUSED),
    "unpause": (Unpause, "unpause", VmState.RUNNING),
    "shutdown": (Shutdown, "stop", VmState.READY),
    "finish": (Shutdown, "stop", VmState.READY),
    "kill": (Kill, "stop", VmState.KILLED),
    "remove": (Kill, "remove", VmState.KILLED),
}


async def manage(luc: Luc, request: ManageVms) -> tuple[Outcome, ...]:
    verb, target = request.verb, request.target
    if verb not in _VERBS:
        raise InputError(f"no such action: {verb}", hint=f"there are: {', '.join(_VERBS)}")
    make, event, state = _VERBS[verb]
    survey = await luc.survey(ve_of(target))
    vms = resolve_target(survey, target)
    name = ve_of(vms[0]) if vms else target
    if make is Kill and (cut := await _cut_short(luc, survey, vms)):
        left = locations(survey).keys() & set(vms) - {outcome.vm for outcome in cut}
        if verb == "kill" and not left:
            return cut  # who stops them has the lock, and records their end
    async with luc.lock(name):
        # Survey again: the lock's previous holder may have moved VMs.
        survey = await luc.survey(name)
        where = locations(survey)
        here = {vm: make(vm, where[vm]) for vm in vms if vm in where}
        if verb == "finish":
            states = {vm: instance.state for vm, instance in instances_of(survey, name).items()}
            here |= {vm: Kill(vm, where[vm]) for vm in here if states[vm] is not VmState.RUNNING}
        ve, record = find_ve(survey, target), find_ve(survey, name)
        off = record.off if record else ()
        adopted = record is not None and any(vm.adopted for vm in record.vms)
        if verb == "remove" and adopted:
            hint = f"luc release {target} leaves it to libvirt"
            raise Refused(f"{target} was adopted from libvirt, which has its disks", hint=hint)
        if event == "stop" and (record is None or adopted):
            event = "remove"  # the VM is adopted, or left over from a removed VE
        if event == "stop" and record:
            await keep_boards(luc.calls, survey, record)
        images: dict[str, str] = {}
        if event not in _GOALS and ve is not None:
            vms = [vm for vm in vms if vm not in off]
        elif request.keep:
            if here:
                raise Refused(f"{min(here)} is not stopped", hint=f"luc stop {target}")
            images = await discard(luc, vms, keep=True)
        if ve is not None and event in _GOALS:
            # Record the goal first, so the reconciler can finish if this host fails.
            goal = partial(replace, state=_GOALS[event], settled=False)
            await amend(luc.calls, name, goal, f"{target}: ")
        if event == "remove" and not (request.keep or adopted):
            await discard(luc, vms, keep=False)
        answers = await luc.act(here, where, f"asked to {verb}", shutdown_s=request.shutdown_s)
        outcomes = tuple(
            Outcome(vm, True, VmState.READY, image=images.get(vm, ""))
            if vm not in where and vm in off
            else outcome_of(vm, where.get(vm, ""), answers.get(vm), state, hidden(survey, vm))
            for vm in vms
        )
        if event == "stop" and record:
            fresh = {vm.id for vm in record.vms if vm.fresh}
            note = 'its disk is deleted, as its file says disk = "fresh"'
            outcomes = tuple(
                replace(o, note=f"{o.note}; {note}".removeprefix("; ")) if o.ok and o.vm in fresh else o
                for o in outcomes
            )
        elif event == "remove" and record:
            outcomes = tuple(_with_disks(record, o) if o.ok else o for o in outcomes)
        done = {o.vm for o in outcomes if o.ok or o.state == LOST}
        if event in _GOALS:
            await claims.fence(luc.world, luc.calls, [o.vm for o in outcomes if o.state == LOST])
        change: Callable[[VirtualEnvironment], VirtualEnvironment | None]
        if ve is not None and len(done) == len(vms):
            change = partial(_after, luc, event)
        elif event == "remove" and done:
            change = partial(_without, luc, done)
        elif event == "stop" and done:
            change = partial(_off, luc, done)
        elif event in _GOALS and ve is not None:
            change = partial(replace, state=ve.state, settled=ve.settled)
        else:
            return outcomes
        if verb == "remove" and ve is not None and len(done) == len(vms):
            # Delete the checkpoints too: their disks are gone.
            await forget(luc.calls, await read(luc.calls, name))
        hint = "repeat the command when the registry answers"
        with suppress(Gone):
            await amend(luc.calls, name, change, f"{target}: done on its hosts, but ", hint)
        if event == "remove" and record and record.publish and len(done) == len(record.vms):
            await unpublish(luc, name)
        if event == "remove" and record and has_disks(record):
            await let_go(luc, name, (vm for vm in record.vms if vm.id not in done))
    return outcomes


async def _cut_short(luc: Luc, survey: Surveyed, vms: Collection[str]) -> tuple[Outcome, ...]:
    """Cut the power of those VMs that shut down. It needs no lock, and frees that of their VE."""
    views = (view for snapshot in survey.snapshots.values() for view in snapshot.vms)
    ending = [view.instance.spec.id for view in views if view.doing == "shutdown"]
    orders, where = {vm: partial(CutPower, vm=vm) for vm in ending if vm in vms}, locations(survey)
    answers = await luc.ask_hosts(orders, where, ACTION_TIMEOUT_S) if orders else {}
    return tuple(Outcome(vm, True, VmState.KILLED, where[vm]) for vm, a in answers.items() if a and a.ok)


def _with_disks(record: VirtualEnvironment, outcome: Outcome) -> Outcome:
    """Say which data disks a VM leaves behind."""
    names = [disk.name for vm in record.vms if vm.id == outcome.vm for disk in vm.disks]
    note = f"data disks stay: {', '.join(names)}" if names else ""
    return replace(outcome, note=note) if note else outcome


_GOALS = {"stop": VeState.STOPPED, "remove": VeState.TERMINATED}


def _after(luc: Luc, event: str, ve: VirtualEnvironment) -> VirtualEnvironment | None:
    """The VE's record after `event`. None for a removed VE, which frees its name."""
    state = ve.state
    with suppress(LucError):
        state = after_ve_event(ve.state, event)
    luc.world.emit(f"ve.{state}", ve.name, f"after {event}")
    if state is VeState.TERMINATED:
        return None
    if state is VeState.STOPPED:
        off = tuple(vm.id for vm in ve.vms)
        return replace(ve, state=state, settled=True, off=off, sleep=0)
    return replace(ve, state=state)


def _off(luc: Luc, gone: set[str], ve: VirtualEnvironment) -> VirtualEnvironment:
    """Mark VMs as off in the record. When the last one is off, the VE is stopped."""
    off = tuple(vm.id for vm in ve.vms if vm.id in gone or vm.id in ve.off)
    ve = replace(ve, off=off)
    if len(off) < len(ve.vms) or (ve.state is VeState.STOPPED and ve.settled):
        return ve
    luc.world.emit("ve.stopped", ve.name, "its last VM was stopped")
    return replace(ve, state=VeState.STOPPED, settled=True)


def _without(luc: Luc, gone: set[str], ve: VirtualEnvironment) -> VirtualEnvironment | None:
    """Remove VMs from the record. Removing the last one ends the VE."""
    left = only(ve, {vm.id for vm in ve.vms} - gone)
    if left is None:
        luc.world.emit("ve.terminated", ve.name, "its last VM ended")
    return left


async def move(luc: Luc, request: MoveVm) -> tuple[Outcome]:
    survey = await luc.survey(ve_of(request.vm), (request.node,))
    vm, node = resolve_vm(survey, request.vm), request.node
    where = locations(survey)
    if where.get(vm) == node:
        return (Outcome(vm, True, VmState.RUNNING, node),)
    check_move(survey, vm, node)
    action = {vm: Migrate(vm, where[vm], node)}
    until_s = luc.world.now_s() + DROPPING_S
    while True:
        answers = await luc.act(action, where, "asked to migrate", force=request.force, overbook=True)
        outcome = outcome_of(vm, node, answers[vm], VmState.RUNNING)
        if outcome.ok:
            return (outcome,)
        survey = await luc.look(ve_of(vm), (node,))
        if vm not in survey.dropped.get(node, ()) or luc.world.now_s() > until_s:
            return (replace(outcome, node=where[vm]),)
        # The destination still has a stale copy from before it was lost, and will drop it soon.
        await luc.calls.pause(AGAIN_S)
