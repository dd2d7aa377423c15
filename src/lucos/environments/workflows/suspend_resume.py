"""Suspends or resumes a whole VE, or brings it to its recorded goal: the cluster-wide context switch.

The goal is recorded first, so the reconciler can finish after a failure. All VMs pause together and continue
together, so their connections survive (Hermenier et al., VTDC 2010).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import count

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.ports import LAST, LEFT
from lucos.common.errors import LucError, OperationFailed, Refused, RegistryFailed
from lucos.common.plain import counted
from lucos.environments.context import TrackerContext
from lucos.environments.durability import out_of_reach, volumes_of
from lucos.environments.machine_state import with_machines
from lucos.environments.messages import CheckpointVe, Surveyed, SwitchVe
from lucos.environments.name_lookup import (
    check_savable,
    doing,
    find_ve,
    instances_of,
    locations,
    resolve_ve,
)
from lucos.environments.records.checkpoints import forget_sleep
from lucos.environments.records.disk_claims import claim_unowned
from lucos.environments.records.locks import COPY_S
from lucos.environments.records.spans import SPANS, check_not_moving
from lucos.environments.records.ves import VES, amend, overwrite
from lucos.environments.sleepers import with_wakes
from lucos.environments.waiting.obstacles import check_arrived, check_no_checkpoint, check_still
from lucos.environments.workflows.boot_order import held_back
from lucos.environments.workflows.checkpoint import make_checkpoint
from lucos.environments.workflows.disks.memory_space import check_memory_fits
from lucos.environments.workflows.disks.origins import origins_of, store_origins
from lucos.environments.workflows.remove import finish_endings
from lucos.environments.workflows.restart import WAITING, Restarter, resume_plan, with_hardware_of
from lucos.environments.workflows.terminate import check_ended
from lucos.model import (
    Boot,
    Instance,
    Outcome,
    Pause,
    Plan,
    PlannedAction,
    Resume,
    Suspend,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
    after_ve_event,
)
from lucos.model.events import EventKind
from lucos.model.migration_cost import LARGE_MIB
from lucos.resources.host.admission import NO_SLEEP
from lucos.resources.messages import HOST, Execute, Executed
from lucos.resources.plan_execution import nodes_of
from lucos.volumes.records import given_away, read_named, with_replicas

_WANTED = {
    VeState.WAITING: VmState.RUNNING,
    VeState.RUNNING: VmState.RUNNING,
    VeState.PAUSED: VmState.PAUSED,
    VeState.SLEEPING: VmState.SLEEPING,
}


async def switch(ctx: TrackerContext, request: SwitchVe) -> tuple[Outcome, ...]:
    wakes = count()

    async def attempt() -> tuple[Outcome, ...]:
        # Other workflows end with a switch, and must not be repeated for it.
        return await ctx.in_turn(partial(_switch, ctx, request, again=next(wakes) > 0))

    return await with_wakes(ctx.world, ctx.calls, attempt)


async def _switch(ctx: TrackerContext, request: SwitchVe, *, again: bool) -> tuple[Outcome, ...]:
    """With `again`, an earlier attempt has recorded the goal, and the reconciler may have reached it."""
    if request.event == "start" and (known := await VES.get(ctx.calls, request.ve)):
        starting = {*known.off}.intersection(request.restart or known.off)
        await store_origins(ctx, origins_of([vm for vm in known.vms if vm.id in starting]))
    async with ctx.lock(request.ve):
        # Resumed VMs may need other hosts.
        survey = await ctx.survey(request.ve, capacity=request.event != "suspend", other_ves=False)
        ve, endings = resolve_ve(survey, request.ve), tuple[Outcome, ...]()
        if ve.ending and not request.event:
            endings = await finish_endings(ctx, ve.name)
            survey = await ctx.survey(request.ve, capacity=True, other_ves=False)
            left = find_ve(survey, ve.name)
            if left is None or left.state not in _WANTED or (left.settled and not request.restart):
                return endings
            ve = left
        ve = with_machines(survey, ve)
        here = instances_of(survey, ve.name)
        if again:
            endings = _reached(ve, here, request)
        if request.event == "start":
            ve, request = await _start(ctx, ve, here, survey, request)
        elif request.event:
            ve = ve if again else await _record_goal(ctx, ve, request.event, here, survey)
        elif ve.state not in _WANTED:
            raise Refused(f"{ve.name} is {ve.state}")
        elif waits := await held_back(ctx, ve, survey, ordered=bool(request.lost or here) and not ve.sleep):
            return (*endings, *waits)
        if ve.is_part:  # a VM between two sites must not hold up the others
            given = await given_away(ctx.calls, [vm.id for vm in ve.vms])
            here = {vm.id: here[vm.id] for vm in ve.vms if vm.id in here and vm.id not in given}
            endings += tuple(
                Outcome(vm, False, WAITING, error=given[vm]) for vm in request.restart if vm in given
            )
            restart = tuple(vm for vm in request.restart if vm not in given)
            request = replace(request, restart=restart, gone=(*request.gone, *given))
        lost, whole = _missing(survey, ve, here, request)
        images: Mapping[str, str] = {}
        behind: Collection[str] = ()
        booted: Mapping[str, VmSpec] = {}
        if _WANTED[ve.state] is VmState.RUNNING:
            # In a VE that runs, no restart waits for another VM's memory.
            states = {instance.state for instance in here.values()}
            serving = ve.state is VeState.RUNNING and not ve.sleep
            loading = doing(survey, ve.name, "resume") if serving else []
            if serving and not request.event:  # a resume may still wait for its turn on its host
                loading += [vm for host in survey.snapshots.values() for vm in host.starting if vm in lost]
            here = {vm: instance for vm, instance in here.items() if vm not in loading}
            waking = Restarter(ctx, ve, survey, here, request)
            plan = await waking.plan([vm for vm in lost if vm not in loading])
            ve, booted = waking.as_placed(), waking.booted
            # The command that recorded the VE may have ended before it took the data disks.
            await claim_unowned(ctx, (vm for vm in ve.vms if vm.id in waking.images))
            images, whole = waking.images | waking.data, whole and waking.whole
            behind, endings = waking.behind, (*endings, *waking.waiting)
            if LEFT in images.values():
                # Start a new life: earlier checkpoints are older than the disks that the VMs boot from.
                ve = replace(ve, life=ctx.calls.number())
            if serving and not request.event and VmState.PAUSED not in states:
                resuming = replace(ve, vms=with_hardware_of(booted, ve.vms))
                plan, begun = await _start_large_resumes(ctx, resuming, plan, images, behind)
                loading += begun
            whole = whole and not loading and not (ve.rebooting and doing(survey, ve.name, "shutdown"))
            if not request.event:
                endings += tuple(Outcome(vm, False, WAITING, error="loading its memory") for vm in loading)
        else:
            plan = _stop_plan(ve, here)
        # An order of an interrupted switch may still change a VM that seems to be at its goal.
        changing = doing(survey, ve.name, "pause", "unpause", "suspend", "resume")
        whole = whole and {step.action.vm for step in plan.actions}.issuperset(changing)
        outcomes, done = await execute_plan(ctx, ve, plan, images, whole=whole, lost=behind, booted=booted)
    if done and ve.state is VeState.SLEEPING and all(vm.id in here for vm in ve.on):
        return await _keep(ctx, ve.name, outcomes)
    failed = {outcome.node for outcome in outcomes if not outcome.ok} - _draining(survey)
    if (
        request.event in ("start", "resume")
        and failed
        and failed & _draining(await ctx.poll(ve.name, failed))
    ):
        return await ctx.in_turn(partial(_switch, ctx, request, again=True))
    return (*outcomes, *endings)


def _draining(survey: Surveyed) -> set[str]:
    return {name for name, host in survey.snapshots.items() if host.node.draining}


def _reached(ve: VirtualEnvironment, here: Mapping[str, Instance], request: SwitchVe) -> tuple[Outcome, ...]:
    """The VMs of a repeated request that run already. Raises `Refused` if it was overruled meanwhile."""
    if ve.state is not VeState.RUNNING or {*request.restart} & {*ve.off, *ve.stopping}:
        raise Refused(f"{ve.name} was stopped or suspended while hosts woke", hint="luc events says by whom")
    vms = (here[vm] for vm in request.restart or here if vm in here)
    return tuple(
        Outcome(vm.spec.id, True, vm.state, vm.node or "") for vm in vms if vm.state is VmState.RUNNING
    )


async def _start_large_resumes(
    ctx: TrackerContext, ve: VirtualEnvironment, plan: Plan, images: Mapping[str, str], lost: Collection[str]
) -> tuple[Plan, list[str]]:
    """Start resuming large VMs; the reconciler follows up. Returns the remaining plan, and those VMs."""
    specs = {vm.id: vm for vm in ve.vms}
    starts = [step.action for step in plan.actions if isinstance(step.action, Boot | Resume)]
    large = [each for each in starts if isinstance(each, Resume) and specs[each.vm].memory_mib > LARGE_MIB]
    if not large:
        return plan, []
    for action in large:
        spec = _with_origins(specs[action.vm], images, lost=action.vm in lost)
        cause, image = f"{ve.name} is to be running", images.get(action.vm, "")
        # Sent once: a repeated order could arrive after another workflow has stopped the VM.
        order = Execute(0, action, cause, spec, rest=True, overbook=True, image=image)
        ctx.world.send(address(action.node, HOST), order)
    await ctx.calls.pause(COPY_S)  # for the next survey to show them
    return resume_plan({}, [each for each in starts if each not in large]), [each.vm for each in large]


async def _start(
    ctx: TrackerContext, ve: VirtualEnvironment, here: Collection[str], survey: Surveyed, request: SwitchVe
) -> tuple[VirtualEnvironment, SwitchVe]:
    """Record that the VMs in `restart`, or all, must run. Returns the new record and request."""
    wanted = set(request.restart) or {vm.id for vm in ve.vms}
    # After `luc cluster recover`, even a first start may wait for lost data.
    gives_up = ve.state is VeState.WAITING and request.lost and not ve.restored
    if ve.state not in (VeState.STOPPED, VeState.RUNNING) and not gives_up:
        after_ve_event(ve.state, "start")
    if going := wanted & {*ve.deleting, *ve.leaving}:
        raise Refused(f"{min(going)} is being deleted", hint="luc events says what that waits for")
    check_arrived(survey, ve.name, wanted)
    missing = [vm for vm in ve.vms if vm.id in wanted and vm.id not in here]
    unleased = [vm.id for vm in missing if not vm.leased]
    await check_ended(ctx, survey, ve, unleased, f"luc start {min(unleased, default='')} --from-store")
    lineages = await with_replicas(
        ctx.calls, await read_named(ctx.calls, volumes_of(missing)), ctx.absent(survey)
    )
    for vm in missing:
        if vm.id not in request.lost and (why := out_of_reach(vm, lineages, ctx.absent(survey))):
            effect = "continues with older data, and moves the newer data to the trash"
            raise Refused(why, hint=f"luc start {vm.id} --from-store {effect}")
    # A stop of the whole VE that is not done yet still holds for the other VMs.
    others = (vm.id for vm in ve.vms if vm.id not in ve.off) if ve.state is VeState.STOPPED else ve.stopping
    stopping = tuple(vm for vm in others if vm not in wanted)
    off = tuple(vm.id for vm in ve.vms if vm.id in ve.off and vm.id not in wanted)
    ve = replace(ve, state=VeState.RUNNING, settled=False, off=off, stopping=stopping)
    await overwrite(ctx.calls, ve)
    return ve, replace(request, restart=tuple(sorted(wanted)))


async def _record_goal(
    ctx: TrackerContext, ve: VirtualEnvironment, event: str, here: Mapping[str, Instance], survey: Surveyed
) -> VirtualEnvironment:
    goal = after_ve_event(ve.state, event)
    check_still(survey, ve.name)
    if ve.is_part and goal is not VeState.RUNNING and (span := await SPANS.get(ctx.calls, ve.name)):
        check_not_moving(span.moving)
    _check_whole(ve, here, survey, waking=goal is VeState.RUNNING)
    if goal is VeState.SLEEPING:
        awake = (it.spec for it in here.values() if it.state is not VmState.SLEEPING)
        check_memory_fits(survey, awake, locations(survey))
    sleep = ctx.calls.number() if goal is VeState.SLEEPING else ve.sleep
    ve = replace(ve, state=goal, settled=False, sleep=sleep)
    await overwrite(ctx.calls, ve)
    return ve


def _missing(
    survey: Surveyed, ve: VirtualEnvironment, here: Collection[str], request: SwitchVe
) -> tuple[list[str], bool]:
    """The VMs to start again, and whether no others are missing."""
    # A VM without a lease may still run on a silent or dead host.
    unsure = bool(survey.silent or survey.lost)
    started = request.event == "start"
    able = {vm.id for vm in ve.on if vm.leased or started or not (unsure or vm.id in survey.away)}
    restart = able if request.event == "resume" else able & set(request.restart)
    lost = [vm.id for vm in ve.vms if vm.id in restart and vm.id not in here]
    accounted = {*here, *lost, *request.gone}
    # A VM on a silent, dead or stopped host may be in any state.
    unsure = unsure or any(vm.id in survey.away for vm in ve.vms)
    return lost, all(vm.id in accounted or not (vm.leased or unsure) for vm in ve.on)


async def execute_plan(
    ctx: TrackerContext,
    ve: VirtualEnvironment,
    plan: Plan,
    images: Mapping[str, str],
    *,
    whole: bool | None,
    lost: Collection[str] = (),
    booted: Mapping[str, VmSpec] = {},
) -> tuple[tuple[Outcome, ...], bool]:
    """Carry out a plan toward the VE's goal. If all goes well and the plan is `whole`, mark the VE settled.

    `images` has the image that each VM boots from, and the versions of data disks. VMs in `lost` may restart
    with older data. VMs in `booted` get that hardware. If `whole` is None, the caller settles the VE.
    """
    wanted = _WANTED[ve.state]
    plan = _explained(plan, f"{ve.name} is to be {wanted}")
    specs = {vm.id: _with_origins(vm, images, lost=vm.id in lost) for vm in with_hardware_of(booted, ve.vms)}
    answers = await ctx.carry_out(plan, specs, images=images, rest=True)
    outcomes = _outcomes(plan, answers, images, wanted)
    done = bool(whole) and all(outcome.ok for outcome in outcomes)

    grown = {each.vm for each in outcomes if each.ok and each.vm in images and each.vm not in booted}

    def after(record: VirtualEnvironment) -> VirtualEnvironment:
        growing = {vm: mib for vm, mib in (record.booted_mib or {}).items() if vm not in grown}
        record = replace(record, booted_mib=growing or UNSET)
        if record.state is VeState.STOPPED:  # luc kill does not wait for a transfer of memory
            return replace(record, vms=ve.vms, life=ve.life)
        state = VeState.RUNNING if record.state is VeState.WAITING and done else record.state
        sleep = 0 if done and state is VeState.RUNNING else record.sleep
        record = replace(record, rebooting=UNSET) if done else record
        return replace(record, vms=ve.vms, state=state, settled=done, sleep=sleep, life=ve.life)

    await amend(ctx.calls, ve.name, after, f"{ve.name}: done on its hosts, but ")
    if done and ve.sleep and wanted is VmState.RUNNING:
        with suppress(LucError):  # it then goes with its checkpoint
            await forget_sleep(ctx.calls, ve)
    if whole is not None and (done or outcomes):  # a reconciler's retry may have changed nothing
        failures = (outcome.error for outcome in outcomes if not outcome.ok)
        text = counted(len(outcomes), "VM") if done else next(failures, "not all of its hosts answer")
        ctx.world.emit(EventKind(f"ve.{wanted}") if done else EventKind.VE_UNFINISHED, ve.name, text)
    return outcomes, done


def _with_origins(vm: VmSpec, images: Mapping[str, str], *, lost: bool) -> VmSpec:
    """Choose the data disks' versions: the VM's checkpoint if any, else the store's if it was `lost`."""
    versions = images if images.get(vm.id, "") not in ("", LEFT, LAST) else {}
    disks = tuple(replace(disk, life=versions.get(disk.kept, LAST if lost else "")) for disk in vm.disks)
    return replace(vm, disks=disks)


def _outcomes(
    plan: Plan, answers: Mapping[int, Executed | None], images: Mapping[str, str], wanted: VmState
) -> tuple[Outcome, ...]:
    """Each VM's outcome: that of its first failed action, else of its last one, with the time of all."""
    outcomes: dict[str, Outcome] = {}
    for step in plan.actions:
        vm, node, answer = step.action.vm, nodes_of(step)[-1], answers.get(step.number)
        if vm in outcomes and not outcomes[vm].ok:
            continue
        if answer is None:
            why = "not begun" if step.number not in answers else f"{node} did not answer"
            outcomes[vm] = Outcome(vm, False, "", node, why)
        else:
            state, image = (wanted, images.get(vm, "")) if answer.ok else ("", "")
            image = "" if image in (LEFT, LAST) else image
            took_s = answer.duration_s + (outcomes[vm].duration_s if vm in outcomes else 0.0)
            outcomes[vm] = Outcome(vm, answer.ok, state, node, answer.error, took_s, image=image)
    return tuple(outcomes.values())


async def _checkpoint_asleep(ctx: TrackerContext, name: str) -> tuple[Outcome, ...]:
    if (ve := await VES.get(ctx.calls, name)) and ve.state is not VeState.SLEEPING:
        return ()  # a queued command came first
    return await make_checkpoint(ctx, CheckpointVe(0, name, seal=True))


async def _keep(ctx: TrackerContext, name: str, outcomes: tuple[Outcome, ...]) -> tuple[Outcome, ...]:
    """Checkpoint the suspended VE, so that it can resume without its present hosts."""
    try:
        kept = await ctx.in_turn(partial(_checkpoint_asleep, ctx, name))
    except LucError as error:
        with suppress(RegistryFailed):
            if (ve := await VES.get(ctx.calls, name)) is None or ve.state is not VeState.SLEEPING:
                text = f"{name} was resumed or stopped before its memory was copied"
                raise OperationFailed(text, hint="luc ve ls shows its state") from None
        text = f"{name} is suspended, and can resume only on its present hosts: {error.message}"
        raise OperationFailed(text, hint=f"luc checkpoint create {name} tries again") from None
    images = {outcome.vm: outcome.image for outcome in kept}
    return tuple(replace(o, image=images.get(o.vm, "")) for o in outcomes)


def _check_whole(ve: VirtualEnvironment, here: Collection[str], survey: Surveyed, *, waking: bool) -> None:
    """Raise `Refused` unless hosts report all VMs of the VE.

    On resume, leased VMs may be missing: the reconciler restarts VMs that were lost while suspended.
    """
    if not waking:
        check_no_checkpoint(survey, ve.name)
        check_savable(survey, ve.name, "be suspended", f"luc stop {ve.name} frees the devices")
    for vm in ve.on:
        if vm.adopted and not waking:
            raise Refused(f"{vm.id} {NO_SLEEP}", hint=f"luc pause {ve.name} freezes it where it is")
        if vm.id not in here and not (waking and vm.leased):
            silent = f"; it may run on {' or '.join(survey.silent)}" if survey.silent else ""
            hint = "only a whole VE is suspended or resumed"
            raise Refused(f"{vm.id} is on no host that answers{silent}", hint=hint)


def _stop_plan(ve: VirtualEnvironment, here: Mapping[str, Instance]) -> Plan:
    """Pause all VMs at once, then suspend each if that is the VE's goal."""
    left = {vm: instance for vm, instance in here.items() if instance.state is not _WANTED[ve.state]}
    actions = [Pause(vm, i.node or "") for vm, i in left.items() if i.state is VmState.RUNNING]
    pauses = tuple(range(len(actions)))
    steps = [PlannedAction(number, action) for number, action in enumerate(actions)]
    if ve.state is VeState.SLEEPING:
        steps += [
            PlannedAction(number, Suspend(vm, i.node or ""), pauses)
            for number, (vm, i) in enumerate(left.items(), len(pauses))
        ]
    return Plan(tuple(steps))


def _explained(plan: Plan, why: str) -> Plan:
    steps = (replace(step, reason=step.reason or why) for step in plan.actions)
    return Plan(tuple(steps))
