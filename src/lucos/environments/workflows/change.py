"""`luc plan` and `luc apply`: makes a running VE match its file.

Apply carries out exactly the plan that the user saw. It checks that plan against the present state first, and
refuses it if it has become invalid.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from functools import partial
from math import inf

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Message, perform
from lucos.actors.ports import LEFT, SetSpec, SetWorkload
from lucos.common.errors import AlreadyExists, ErrorKind, LucError, Refused, Stale
from lucos.common.plain import counted
from lucos.environments.addresses.ve_networks import check_range, give_addresses, planned_addresses
from lucos.environments.context import TrackerContext, check_answers, outcome_of
from lucos.environments.durability import holder, volumes_of, with_durability
from lucos.environments.machine_state import keep_sizes, keep_slots, with_boards
from lucos.environments.messages import ApplyVe, PlanVe, Surveyed
from lucos.environments.name_lookup import check_placeable, find_ve, instances_of, locations, ve_of, without
from lucos.environments.ownership import with_owner
from lucos.environments.placement import (
    Pose,
    ask_solver,
    change_problem,
    sleepers_needed,
    solution_of,
    with_rules,
)
from lucos.environments.protection import check_same_protection
from lucos.environments.publishing.ports import publish
from lucos.environments.records.disk_claims import claim, forget_unused, has_disks, let_go, read_disks
from lucos.environments.records.undo_log import Undo, note_undo
from lucos.environments.records.ves import VES, amend, check_same_vms, create, overwrite, revision_of
from lucos.environments.rename.specs import likely_renames
from lucos.environments.sleepers import as_awake, check_awake
from lucos.environments.vefile.diff import Difference, difference
from lucos.environments.vefile.new_image import as_new_instance, check_confirmed
from lucos.environments.waiting.obstacles import check_arrived, check_no_checkpoint, check_still
from lucos.environments.workflows.disks.boot_swap import prepare_swaps, shut_down, swap_disks
from lucos.environments.workflows.disks.origins import origins_of, store_new_disks, store_origins
from lucos.environments.workflows.disks.sealing import upload_for_unreplicated
from lucos.environments.workflows.power import end_moves, moves_of
from lucos.environments.workflows.remove import finish_endings, gather_disks
from lucos.environments.workflows.restart import WAITING
from lucos.environments.workflows.start import boot, check_not_ending, new_volumes, reserve, running, undo
from lucos.model import (
    Boot,
    Constraint,
    DataDisk,
    Migrate,
    Outcome,
    Plan,
    PlannedAction,
    Shutdown,
    Suspend,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
)
from lucos.model.caveats import Caveat
from lucos.model.events import EventKind
from lucos.model.migration_cost import LARGE_MIB, move_cost
from lucos.model.ve.changes import DOWNTIME, Change, NeedsStop, When
from lucos.model.ve.proposal import Proposal
from lucos.model.ve.update import MANAGED
from lucos.model.vm.data_disk import OF_DISK
from lucos.placement.live import CPU
from lucos.placement.preparation.overload import overloads
from lucos.placement.problem import UNNAMED, Problem
from lucos.placement.verification.checker import check
from lucos.registry.releases import UPGRADED, hosts_before
from lucos.resources.messages import Executed
from lucos.resources.plan_execution import beyond_hosts, nodes_of
from lucos.resources.repair_problem import drain_problem, evacuees, repair_problem
from lucos.volumes.lineage import Why
from lucos.volumes.records import read_named

ORDER_TIMEOUT_S = 35.0
WATCH_S = 5.0
_FREE_CAPACITY = "free capacity with luc migrate or luc stop, then run luc plan again"
CHANGED = "the cluster has changed since the plan was made"


async def plan(ctx: TrackerContext, request: PlanVe) -> Proposal:
    """Propose a plan from a partial survey, or from a full one if that is refused."""
    near: dict[str, str] = {}
    if request.ve:
        lineages = await read_named(ctx.calls, volumes_of(request.ve.vms))
        near = {vm.id: host for vm in request.ve.vms if (host := holder(vm, lineages, ctx.gone))}
        survey = await ctx.survey_for(request.ve, near.values())
        try:
            return await _propose_with_stop(ctx, request, survey, near)
        except Refused:
            # The VE may be between two states.
            await ctx.check_unlocked(request.ve.name)
            check_arrived(survey, request.ve.name)
            if not survey.partial or survey.silent:  # more hosts would not help
                raise
    return await _propose_with_stop(ctx, request, await ctx.survey(), near)


async def _propose_with_stop(
    ctx: TrackerContext, request: PlanVe, survey: Surveyed, near: Mapping[str, str]
) -> Proposal:
    """A rollout changes only VEs that run, so it stops a VE itself if the change needs that."""
    try:
        return await _propose(ctx, request, survey, near)
    except NeedsStop as error:
        ve = request.ve
        if not (ve and ve.source.startswith(MANAGED) and (known := find_ve(survey, ve.name))):
            raise
        downtime = Change(ve.name, DOWNTIME, "", "all VMs", note=error.message)
    stopped = replace(known, state=VeState.STOPPED, off=tuple(vm.id for vm in known.vms))
    ves = tuple(stopped if it.name == ve.name else it for it in survey.ves)
    proposal = await _propose(ctx, request, replace(without(survey, stopped.off), ves=ves), near)
    return replace(proposal, diff=(*(it for it in proposal.diff if it.field != "state"), downtime))


async def _propose(
    ctx: TrackerContext, request: PlanVe, survey: Surveyed, near: Mapping[str, str]
) -> Proposal:
    """Stopped VMs start `near` their disks, if all of them can."""
    ve, change, posed = request.ve, None, None
    pose: Pose
    overload: Pose | None
    if ve is None:
        rules = tuple(dict.fromkeys(rule for ve in survey.ves for rule in ve.constraints))
        pose, what = partial(_repair, rules), "the violations cannot be ended"
        overload = partial(_drain, rules) if evacuees(survey.snapshots) else None
    else:
        ve = await planned_addresses(ctx, survey, with_durability(survey, keep_sizes(survey, with_rules(ve))))
        change = await _checked_difference(ctx, survey, ve, request)
        ve, survey = _to_place(ve, change), without(survey, change.reimaged)
        pose, what = partial(change_problem, ve=ve, removed=change.removed), f"{ve.name} cannot be placed"
        overload = partial(change_problem, ve=ve, removed=change.removed, overload=True)
        starting = sorted(vm for vm in change.added if near.get(vm) in survey.snapshots)
        if fences := [Constraint("fence", (vm,), (near[vm],), label=UNNAMED) for vm in starting]:
            fenced = replace(ve, constraints=(*ve.constraints, *fences))
            at_home = partial(change_problem, ve=fenced, removed=change.removed)
            posed = await ask_solver(ctx.calls, survey, at_home, ve)
    if posed is None or posed.failure:
        posed = await ask_solver(ctx.calls, survey, pose, ve, overload=overload)
    if posed.failure and (hosts := await sleepers_needed(ctx.calls, survey, overload or pose, ve)):
        # A plan changes nothing: `apply` wakes its hosts.
        posed = await ask_solver(ctx.calls, as_awake(survey, hosts), pose, ve, overload=overload)
    answer, problem = posed
    solution = solution_of(answer, problem, what)
    if beyond := beyond_hosts(solution.plan):
        raise Refused(f"{what}: hosts cannot carry out the plan, in which {beyond}", hint=_FREE_CAPACITY)
    proposal = Proposal(
        request.ve.name if request.ve else "",
        solution.plan,
        solution.status,
        tuple(map(str, problem.objective)),
        solution.values[-len(problem.objective) :],
        solution.bounds[-len(problem.objective) :],
        overloads=overloads(problem, solution.plan, CPU),
        disk_mib=copied_mib(survey, solution.plan),
    )
    if change is None:
        return proposal
    return replace(
        proposal,
        added=change.added,
        removed=change.removed,
        kept=change.kept,
        rules_added=change.rules_added,
        rules_removed=change.rules_removed,
        settings=_in_words(change) if find_ve(survey, proposal.ve) else (),
        diff=change.changes,
        pending=change.pending,
        renames=likely_renames(find_ve(survey, proposal.ve), ve) if ve else (),
        revision=revision_of(find_ve(survey, proposal.ve)),
        reimaged=change.reimaged,
    )


def _in_words(change: Difference) -> tuple[str, ...]:
    """The changes that no other released field of a proposal has."""
    others = (each for each in change.changes if each.field not in ("rule", "state"))
    return tuple(str(each) for each in others if each.field != "vm" or each.old)


def _to_place(ve: VirtualEnvironment, change: Difference) -> VirtualEnvironment:
    """The VE as its hosts have it after the change: without stopped VMs and pending changes."""
    off = {*change.off}
    return replace(ve, vms=tuple(change.live.get(vm.id, vm) for vm in ve.vms if vm.id not in off))


def copied_mib(survey: Surveyed, plan: Plan) -> dict[str, int]:
    vms = instances_of(survey)
    moves = (step.action for step in plan.actions if isinstance(step.action, Migrate))
    return {m.vm: mib for m in moves if m.vm in vms and (mib := move_cost(vms[m.vm], m.destination).disk_mib)}


def _repair(rules: tuple[Constraint, ...], survey: Surveyed) -> Problem:
    return repair_problem(survey.snapshots, rules)


def _drain(rules: tuple[Constraint, ...], survey: Surveyed) -> Problem:
    return drain_problem(survey.snapshots, rules)


async def apply(ctx: TrackerContext, request: ApplyVe, *, uploaded: bool = False) -> tuple[Outcome, ...]:
    """Record the goal, lift the old rules, carry out the plan, then set the new rules."""
    hosts = [node for step in request.plan.actions for node in nodes_of(step)]
    booting = {step.action.vm for step in request.plan.actions if isinstance(step.action, Boot)}
    origins = origins_of(request.ve.vms).items()
    await store_origins(
        ctx, {name: image for name, image in origins if name in booting or name.endswith(OF_DISK)}
    )
    await store_new_disks(ctx, request.ve.vms)
    # The plan has chosen its hosts. Others matter only for the rules of other VEs whose VMs it moves.
    foreign = any(ve_of(step.action.vm) != request.ve.name for step in request.plan.actions)
    await ctx.check_unlocked(request.ve.name)
    survey = await ctx.survey_for(request.ve, hosts, capacity=foreign)
    check_awake(survey, request.ve.name, hosts)
    check_still(survey, request.ve.name)
    moving = {step.action.vm for step in request.plan.actions if isinstance(step.action, Migrate)}
    for name in sorted({*map(ve_of, moving)}):
        check_no_checkpoint(survey, name, moving)
        check_still(survey, name, moving)
    if not moving:
        request = replace(request, plan=_on_present_hosts(request.plan, locations(survey)))
    known = find_ve(survey, request.ve.name)
    _check_revision(request, known)
    if request.keep_stopped or request.reimage:  # a VM that stops from now on must not start again
        request = replace(request, revision=revision_of(known))
    ve = await give_addresses(
        ctx, survey, with_durability(survey, keep_sizes(survey, with_rules(request.ve)))
    )
    ve = keep_slots(survey, ve)
    await check_range(ctx, survey, ve)
    change = await _checked_difference(ctx, survey, ve, request)
    check_confirmed(change.reimaged, request.reimage)
    # Loads change from moment to moment, and make no plan invalid.
    remaining = without(survey, change.reimaged)
    _check_plan(request.plan, change_problem(remaining, _to_place(ve, change), change.removed, overload=True))
    ve = with_owner(ctx, ve, known)
    if ctx.confined:
        await _check_moves(ctx, request)
    if known and not uploaded and await upload_for_unreplicated(ctx, known, ve):
        return await apply(ctx, request, uploaded=True)  # the survey is outdated
    life = known.life if known else ctx.calls.number()
    restored, sleep = (known.restored, known.sleep) if known else (0, 0)
    ve = with_boards(survey, replace(ve, life=life, restored=restored, sleep=sleep), ctx.calls.number())
    ve = _with_new_instances(ctx, ve, request.ve, change.reimaged)
    # During the change the record lists both old and new VMs, so every running VM is on record.
    wanted = {vm.id for vm in ve.vms}
    had = ({vm.id: vm for vm in known.vms} if known else {}) | change.before
    leaving = {vm: spec for vm, spec in had.items() if vm not in wanted}
    off = (*change.off, *(vm for vm in known.off if vm in leaving)) if known else ()
    both = replace(ve, vms=(*ve.vms, *leaving.values()), leaving=tuple(leaving), off=off)
    growing = (vm.id for vm in ve.vms if change.live.get(vm.id, vm).memory_mib < vm.memory_mib)
    both = replace(both, booted_mib={vm: change.live[vm].memory_mib for vm in growing} or UNSET)
    goal = replace(both, state=_state(known), settled=False)
    if _all_off(both) and not change.before:
        goal = both = replace(both, state=VeState.STOPPED, sleep=0)
    submitted = counted(len(request.plan.actions), "action")
    if known is None:
        ctx.world.emit(EventKind.VE_SUBMITTED, ve.name, submitted)
        try:
            await create(ctx.calls, goal)
        except AlreadyExists:
            raise Refused(f"{CHANGED}: somebody else has started {ve.name}") from None
    async with ctx.lock(ve.name, patience_s=0.0 if known else inf) as lock:
        if known and request.revision:  # another command may have had the lock first
            _check_revision(request, await VES.get(ctx.calls, ve.name))
        elif known:
            check_same_protection(known, await VES.get(ctx.calls, ve.name))
            await check_same_vms(ctx.calls, known)
        if known and change.reimaged:
            goal = await _with_boot_swaps(ctx, known, goal, change)
        try:
            disks = await reserve(ctx, ve, known)
        except LucError as error:
            if known is None:
                await undo(ctx, ve.name, {}, error.message)
            raise
        if known is not None:
            ctx.world.emit(EventKind.VE_SUBMITTED, ve.name, submitted)
            dropped = tuple(vm.id for vm in known.vms if vm.id in leaving and vm.id not in known.leaving)
            if dropped and not ve.is_part:
                await note_undo(ctx.calls, Undo(Why.RM, known, dropped, by_apply=True))
            await overwrite(ctx.calls, goal)
        notes = await swap_disks(ctx, goal)
        own = {vm.id: LEFT for vm in known.vms if not vm.fresh} if known else {}
        if known or change.before:
            long = {vm for vm, mib in copied_mib(survey, request.plan).items() if mib >= LARGE_MIB}
            if long:
                leased = {vm.id for vm in ve.vms if vm.leased} & locations(remaining).keys()
                perform(_yield_to_restarts(ctx, ve.name, leased, long))
            try:
                outcomes = await _change(ctx, ve, change, request.plan, remaining, own)
            finally:
                long.clear()
        else:
            outcomes = await _start(ctx, ve, request.plan, disks)
        if all(outcome.ok for outcome in outcomes):
            await amend(ctx.calls, ve.name, partial(_done, both), f"{ve.name} is as described, but ", _AGAIN)
            kind = EventKind.VE_STOPPED if _all_off(both) else EventKind.VE_RUNNING
            ctx.world.emit(kind, ve.name, f"{counted(len(ve.vms), 'VM')} as described")
            if has_disks(known):
                await let_go(ctx, ve.name, both.vms)
            if leaving:
                removals = await finish_endings(ctx, ve.name)
                if uploading := [each.vm for each in removals if each.state == WAITING]:
                    await lock.during_copy(gather_disks(ctx, uploading, inf))
                    removals = await finish_endings(ctx, ve.name)
                outcomes = _with_removals(outcomes, removals)
        return _with_notes(outcomes, notes)


def _with_new_instances(
    ctx: TrackerContext, ve: VirtualEnvironment, asked: VirtualEnvironment, reimaged: Container[str]
) -> VirtualEnvironment:
    specs = {vm.id: vm for vm in asked.vms if vm.id in reimaged}
    vms = (as_new_instance(vm, specs[vm.id], ctx.calls.number()) if vm.id in specs else vm for vm in ve.vms)
    return replace(ve, vms=tuple(vms))


async def _with_boot_swaps(
    ctx: TrackerContext, known: VirtualEnvironment, goal: VirtualEnvironment, change: Difference
) -> VirtualEnvironment:
    """Shut the reimaged VMs down. Returns the record that commits their new disks."""
    await publish(ctx, goal, dry_run=True)  # no VM shuts down for a file that is refused
    try:
        new = await claim(ctx, goal)
    except LucError:
        await let_go(ctx, known.name, known.vms)
        raise
    await let_go(ctx, known.name, known.vms)
    await forget_unused(ctx, known.name, new)
    booting = tuple(vm for vm in change.reimaged if vm in change.added)
    await shut_down(ctx, known, change.reimaged, start_again=bool(booting))
    swaps = await prepare_swaps(ctx, known, dict.fromkeys(change.reimaged, ""))
    return replace(goal, boot_swaps=swaps, rebooting=booting or UNSET)


def _with_notes(outcomes: tuple[Outcome, ...], notes: Mapping[str, str]) -> tuple[Outcome, ...]:
    stopped = (Outcome(vm, True, VmState.READY) for vm in sorted(notes.keys() - {it.vm for it in outcomes}))
    return tuple(replace(it, note=notes.get(it.vm, it.note)) for it in (*outcomes, *stopped))


def _on_present_hosts(plan: Plan, where: Mapping[str, str]) -> Plan:
    """A VM that has migrated since the plan was made shuts down on its new host."""

    def moved(step: PlannedAction) -> PlannedAction:
        if isinstance(action := step.action, Shutdown) and action.vm in where:
            return replace(step, action=replace(action, node=where[action.vm]))
        return step

    return replace(plan, actions=tuple(map(moved, plan.actions)))


async def _yield_to_restarts(ctx: TrackerContext, ve: str, leased: set[str], long: set[str]) -> None:
    """Abort the `long` migrations once a `leased` VM is lost: they hold the lock that its failover needs.

    Returns when the caller empties `long`.
    """
    missed: set[str] = set()
    while leased:
        await ctx.calls.pause(WATCH_S)
        if not long:
            return
        survey = await ctx.poll(ve)
        where = locations(survey)
        # Twice in a row, as a VM that has just moved may be in no snapshot.
        before, missed = missed, set() if survey.silent else leased - where.keys()
        if lost := before & missed:
            moving = {vm: where[vm] for vm in moves_of(survey) if vm in long}
            await end_moves(ctx, moving, f"{min(lost)} must start again first")


def _with_removals(outcomes: tuple[Outcome, ...], removals: tuple[Outcome, ...]) -> tuple[Outcome, ...]:
    """The plan's outcomes with the images that VMs left, and the VMs that could not be removed yet."""
    images = {removal.vm: removal.image for removal in removals}
    done = (replace(outcome, image=images.get(outcome.vm, outcome.image)) for outcome in outcomes)
    return (*done, *(removal for removal in removals if not removal.ok))


def _check_revision(request: ApplyVe, known: VirtualEnvironment | None) -> None:
    if request.revision not in ("", now := revision_of(known)):
        what = "has changed" if known else "was removed"
        raise Stale(
            f"{request.ve.name} {what} since the plan was made: it has the revision {now}, "
            f"not {request.revision}",
            hint="luc events shows who changed it, and luc plan what would be done now",
        )


def _check_plan(plan: Plan, problem: Problem) -> None:
    """Raise `Refused` unless the plan is still valid and hosts can carry it out."""
    if faults := check(problem, plan):
        raise Refused(f"{CHANGED}: {faults[0]}", hint="luc plan shows what would be done now")
    if beyond := beyond_hosts(plan):
        raise Refused(f"hosts cannot carry out this plan, in which {beyond}", hint=_FREE_CAPACITY)


async def _check_moves(ctx: TrackerContext, request: ApplyVe) -> None:
    """Refuse a confined user's plan if it has more migrations than the VE file needs.

    Only the count is compared, because the solver's choice depends on the load.
    """
    staying = {vm.id for vm in request.ve.vms}

    def moves(of: Plan) -> int:
        return sum(isinstance(it.action, Migrate | Shutdown) and it.action.vm in staying for it in of.actions)

    asked, question = moves(request.plan), PlanVe(0, request.ve, request.keep_stopped, request.reimage)
    if asked and asked > moves((await plan(ctx, question)).plan):
        raise Refused(
            f"this plan has migrations that the file of {request.ve.name} does not need",
            hint="luc plan shows what would be done now; only an admin can migrate VMs by hand",
        )


def _state(known: VirtualEnvironment | None) -> VeState:
    """The state to record for the VE while the change is applied."""
    if known is None:
        return VeState.WAITING
    return VeState.RUNNING if known.state is VeState.STOPPED else known.state


async def _start(
    ctx: TrackerContext, ve: VirtualEnvironment, plan: Plan, new_disks: list[DataDisk]
) -> tuple[Outcome, ...]:
    where: dict[str, str] = {}
    new = await new_volumes(ctx, ve)
    answers = await boot(ctx, ve, plan, where)
    outcomes = tuple(_outcome(step, answers) for step in plan.actions)
    if failed := [outcome for outcome in outcomes if not outcome.ok]:
        await undo(ctx, ve.name, where, failed[0].error, new, new_disks)
    return outcomes


async def _change(
    ctx: TrackerContext,
    ve: VirtualEnvironment,
    change: Difference,
    plan: Plan,
    survey: Surveyed,
    images: Mapping[str, str],
) -> tuple[Outcome, ...]:
    # The spec of a suspended VM is in its saved memory, and cannot change.
    awake = {vm for vm, each in instances_of(survey, ve.name).items() if each.state is not VmState.SLEEPING}
    where = {vm: node for vm, node in locations(survey).items() if vm in awake}
    ve = _to_place(ve, change)
    await _tell(ctx, _described(_loosened(change)), where, "rules")
    # Added rules may not hold yet, so they bind only after the last action. The plan assumes the same.
    pending = set(change.rules_added)
    unbound = {vm.id: _unbound(vm, pending) for vm in ve.vms}
    answers = await ctx.carry_out(plan, unbound, images=images)
    outcomes = tuple(_outcome(step, answers) for step in plan.actions)
    if other := await _plan_around_drain(ctx, ve, plan, answers):
        answers = await ctx.carry_out(other, unbound, images=images)
        outcomes = (*(it for it in outcomes if it.ok), *(_outcome(step, answers) for step in other.actions))
    if failed := [outcome for outcome in outcomes if not outcome.ok]:
        ctx.world.emit(EventKind.VE_UNFINISHED, ve.name, f"{failed[0].vm}: {failed[0].error}")
        return outcomes
    where = where | {outcome.vm: outcome.node for outcome in outcomes}
    # A workload from luc load stays, unless the file changes it.
    loads = {vm: spec.workload for vm, spec in change.before.items()}
    specs = {vm.id: replace(vm, workload=loads.get(vm.id, vm.workload)) for vm in ve.vms}
    declined = await _tell(ctx, _described(specs), where, "new description")
    orders = {vm: partial(SetWorkload, vm=vm, workload=load) for vm, load in change.workloads.items()}
    await _tell(ctx, orders, where, "workload")
    notes = {vm: f"its NICs change at the next luc reboot: {why}" for vm, why in declined.items()}
    unchanged = partial(Outcome, ok=True, state=VmState.RUNNING, caveat=Caveat.NICS_PENDING)
    return (*outcomes, *(unchanged(vm, node=where[vm], note=note) for vm, note in notes.items()))


async def _plan_around_drain(
    ctx: TrackerContext, ve: VirtualEnvironment, plan: Plan, answers: Mapping[int, Executed | None]
) -> Plan | None:
    """A plan for the remaining boots, if only hosts that a drain has closed since have refused any."""
    left = [it for it in plan.actions if not ((answer := answers.get(it.number)) and answer.ok)]
    failed = {nodes_of(it)[-1] for it in left if it.number in answers}
    if not (failed and all(isinstance(it.action, Boot) for it in left)):
        return None
    if not all(it and (it.ok or it.kind == ErrorKind.REFUSED) for it in answers.values()):
        return None
    survey = await ctx.survey()
    if not failed <= {node for node, it in survey.snapshots.items() if it.node.draining}:
        return None
    posed = await ctx.placer.start(survey, ve)
    other = None if posed.failure else solution_of(*posed, ve.name).plan
    same = other and sorted(it.action.vm for it in other.actions) == sorted(it.action.vm for it in left)
    return other if same else None


def _done(ve: VirtualEnvironment, record: VirtualEnvironment) -> VirtualEnvironment:
    slots = {vm.id: vm.slots for vm in record.vms}  # hosts may have corrected them
    vms = tuple(replace(vm, slots=slots.get(vm.id) or vm.slots) for vm in ve.vms)
    return replace(ve, vms=vms, state=VeState.STOPPED if _all_off(ve) else running(record).state)


def _all_off(ve: VirtualEnvironment) -> bool:
    return not ve.on and bool({*ve.off} - {*ve.leaving})


def _loosened(change: Difference) -> dict[str, VmSpec]:
    """The existing VMs without the removed rules, which could block the plan."""
    over = set(change.rules_removed)
    loose = {vm: _unbound(spec, over) for vm, spec in change.before.items()}
    return {vm: spec for vm, spec in loose.items() if spec.constraints != change.before[vm].constraints}


def _unbound(vm: VmSpec, rules: Container[Constraint]) -> VmSpec:
    return replace(vm, constraints=tuple(r for r in vm.constraints if r not in rules))


def _described(specs: Mapping[str, VmSpec]) -> dict[str, Callable[[int], Message]]:
    return {vm: partial(SetSpec, spec=spec) for vm, spec in specs.items()}


async def _tell(
    ctx: TrackerContext, orders: Mapping[str, Callable[[int], Message]], where: Mapping[str, str], what: str
) -> dict[str, str]:
    """Give orders to the VMs in `where`, and return their notes."""
    answers = await ctx.ask_hosts({vm: orders[vm] for vm in orders if vm in where}, where, ORDER_TIMEOUT_S)
    check_answers(answers, where, f"{{vm}} was not given its {what}: {{why}}", _AGAIN)
    return {vm: answer.note for vm, answer in answers.items() if answer and answer.note}


_AGAIN = "luc apply continues from here"
UNSURE = "unsure"


async def _checked_difference(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, request: PlanVe | ApplyVe
) -> Difference:
    if known := find_ve(survey, ve.name):
        check_not_ending(known)
    disks = {name: each.disk for name, each in (await read_disks(ctx)).items()} if has_disks(ve) else {}
    change = difference(survey, ve, disks, keep_stopped=request.keep_stopped, reimage=request.reimage)
    if change.reimaged and (hosts := await hosts_before(ctx.calls, UPGRADED)):
        why = f"{change.reimaged[0]} cannot get a new boot disk while {hosts[0]} runs an earlier release"
        raise Refused(why, hint="luc cluster upgrade")
    added = tuple(vm for vm in ve.vms if vm.id in change.added)
    if added:
        check_placeable(without(survey, change.reimaged), replace(ve, vms=added))
    pending = [each for each in change.changes if each.when is When.REBOOT]
    stopped = {each.subject for each in change.changes}.intersection(change.off)
    if later := {each.subject for each in pending} | stopped:
        booting = replace(ve, vms=tuple(vm for vm in ve.vms if vm.id in later), constraints=())
        check_placeable(without(await ctx.survey() if survey.partial else survey, later), booting)
    return change


def _outcome(step: PlannedAction, answers: dict[int, Executed | None]) -> Outcome:
    vm, node = step.action.vm, nodes_of(step)[-1]
    if step.number not in answers:
        return Outcome(vm, False, "", node, "not begun: an action before it failed")
    answer = answers[step.number]
    if answer is None:
        return Outcome(vm, False, UNSURE, node, f"{nodes_of(step)[0]} did not answer")
    state = {Shutdown: VmState.READY, Suspend: VmState.SLEEPING}.get(type(step.action), VmState.RUNNING)
    return outcome_of(vm, node, answer, state)
