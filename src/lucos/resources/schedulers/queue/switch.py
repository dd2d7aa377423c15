"""The cluster-wide context switch: builds its placement problem, and updates the vjobs' records.

Suspends, resumes and boots of a vjob go together; the placement engine finds the cheapest plan and its order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from lucos.common.errors import ErrorKind
from lucos.model import (
    Boot,
    Configuration,
    Constraint,
    Instance,
    Migrate,
    Node,
    Pause,
    Plan,
    PlannedAction,
    Resources,
    Resume,
    Suspend,
    Unpause,
    VeState,
    VmState,
)
from lucos.placement.live import problem_of, together
from lucos.placement.problem import UNNAMED, Objective, Problem
from lucos.resources.load import anchors
from lucos.resources.messages import Executed
from lucos.resources.plan_execution import Execution
from lucos.resources.repair_problem import drain_problem, holding, parked, repair_problem
from lucos.resources.schedulers.queue.packing import Need
from lucos.resources.schedulers.queue.survey import Survey, VjobView, rules_of
from lucos.resources.schedulers.queue.vjob import VjobRecord

# Minimise the memory that migrations copy, then balance the load.
CHEAPEST = (Objective.MIGRATED_MEMORY, Objective.BALANCE)


class Target(msgspec.Struct, frozen=True):
    """The vjobs to `run`, and the `needs` of their VMs by name.

    With `places`, new VMs start there, and running VMs move only off draining hosts. VMs in `stay` do not
    move either. Of the VMs that belong to no vjob, only the `movable` ones move.
    """

    run: frozenset[str]
    needs: dict[str, Need]
    places: dict[str, str] = {}
    reserved: bool = False
    stay: frozenset[str] = frozenset()
    movable: tuple[str, ...] = ()


def switch_problem(survey: Survey, target: Target) -> Problem:
    """The problem of bringing all vjobs that are not held to the target's state."""
    available = survey.available()
    instances = {i.spec.id: i for i in survey.others()}
    movable = {*target.movable}
    fixed = [vm for vm in instances if vm not in movable]
    pinned = [need for need in target.needs.values() if need.pinned and need.node in available]
    for need in pinned:
        available[need.node] -= Resources(need.cpu_pct)
    nodes = dict(survey.nodes)
    for name, node in nodes.items():
        reserved = survey.snapshots[name].reserved
        nodes[name] = replace(node, capacity=node.capacity - reserved)
    for name in (*(other.node or "" for other in instances.values()), *(need.node for need in pinned)):
        # If VMs that must stay overload a host, raise its capacity so that the problem stays solvable.
        node = nodes[name]
        if available.get(node.name, Resources()).cpu_pct < 0.0 and not node.draining:
            enough_pct = node.capacity.cpu_pct - available[node.name].cpu_pct
            capacity = Resources(enough_pct, node.capacity.memory_mib)
            nodes[node.name] = replace(node, capacity=capacity)
    rules = [rule for other in instances.values() for rule in other.spec.constraints] if movable else []
    draining = tuple(name for name, node in nodes.items() if node.draining)
    running = [*target.movable]
    resumed: list[str] = []
    suspended: list[str] = []
    for job in survey.jobs:
        runs = job.record.vjob.name in target.run
        if job.held:
            continue
        instances |= _instances(job, target, runs)
        rules += rules_of(job.record.vjob)
        if runs:
            resumed += job.asleep
            settled = [vm for vm in job.awake if target.reserved or vm in target.stay]
            fixed += [vm for vm in settled if instances[vm].node not in draining]
            running += [*job.present, *job.unbegun]
        else:
            suspended += job.awake
    if any(vm.anchored for vm in instances.values()):
        awake = [instances[vm] for vm in instances if vm not in suspended]
        staying = _leave_overloads(nodes, awake, {*fixed})
        for vm in (instances[name] for name in staying):
            if vm.tethered and vm.node and vm.replica in nodes:
                rules.append(Constraint("fence", (vm.spec.id,), (vm.node, vm.replica), label=UNNAMED))
            else:
                fixed.append(vm.spec.id)
    places = target.places.items()
    rules += [Constraint("fence", (vm,), (node,), continuous=False, label=UNNAMED) for vm, node in places]
    if draining and running:
        rules.append(Constraint("ban", tuple(running), draining, continuous=False, label=UNNAMED))
    # Other VMs may stay on draining hosts, whatever their demand.
    for name in draining:
        ample = nodes[name].capacity + holding([i for i in instances.values() if i.node == name])
        nodes[name] = replace(nodes[name], draining=False, capacity=ample)
    configuration = Configuration(nodes, instances)
    problem = problem_of(configuration, rules, fixed=fixed, resumed=resumed, objective=CHEAPEST)
    # `problem_of` has no rules for suspending, so add them, and group the VMs of each vjob.
    if suspended:
        asleep = Constraint("sleeping", tuple(suspended), continuous=False, label=UNNAMED)
        problem = replace(problem, constraints=(*problem.constraints, asleep))
    return together(problem, {vm: instance.spec.ve for vm, instance in instances.items()})


def _leave_overloads(nodes: dict[str, Node], vms: list[Instance], fixed: set[str]) -> list[str]:
    """The anchored VMs of overloaded hosts, which stay. Raises the capacities of `nodes` to allow that."""
    staying: list[str] = []
    for name in sorted({vm.node for vm in vms if vm.anchored and vm.node}):
        node, here = nodes[name], [vm for vm in vms if vm.node == name]
        if anchors.load_pct(here) > (capacity_pct := node.capacity.cpu_pct) and not node.draining:
            staying += [vm.spec.id for vm in here if vm.anchored]
            here = [replace(vm, anchored=True, tethered=False) if vm.spec.id in fixed else vm for vm in here]
            kept_pct = max(capacity_pct, anchors.kept_pct(here, capacity_pct) + 0.1)
            nodes[name] = replace(node, capacity=Resources(kept_pct, node.capacity.memory_mib))
    return staying


def relief_problems(survey: Survey) -> Iterator[Problem]:
    """The problems of ending violations by moving only VMs of no vjob, in the order of the tries."""
    vjobs = {spec.id for job in survey.jobs for spec in job.record.vjob.vms}
    awake = {name: snapshot for name, snapshot in survey.snapshots.items() if snapshot.node.online}
    theirs = {name: [v for v in s.vms if v.instance.spec.id not in vjobs] for name, s in awake.items()}
    if not any((awake[name].violation and vms) or any(v.parked for v in vms) for name, vms in theirs.items()):
        return
    stay = (Constraint("root", tuple(sorted(vjobs)), label=UNNAMED),) if vjobs else ()
    yield repair_problem(awake, stay, partly=True)
    if parked(awake) or any(awake[name].node.draining and vms for name, vms in theirs.items()):
        yield drain_problem(awake, stay, partly=True)


def eviction_problem(survey: Survey, vms: Collection[str]) -> Problem:
    """The problem of migrating as many of these VMs as possible off draining hosts, even if CPU is short."""
    awake = {
        name: replace(snapshot, node=survey.nodes[name])
        for name, snapshot in survey.snapshots.items()
        if snapshot.node.online
    }
    others = tuple(sorted({i.spec.id for snapshot in awake.values() for i in snapshot.instances} - {*vms}))
    return drain_problem(awake, (Constraint("root", others, label=UNNAMED),) if others else (), partly=True)


def _instances(job: VjobView, target: Target, runs: bool) -> dict[str, Instance]:
    found = dict[str, Instance]()
    for spec in job.record.vjob.vms:
        there, need = job.present.get(spec.id), target.needs.get(spec.id)
        demand = Resources(need.cpu_pct if need else 0.0, float(spec.plain_mib))
        if there is not None:
            found[spec.id] = replace(there, demand=demand)
        elif runs and spec.id in job.unbegun:
            found[spec.id] = Instance(spec, None, VmState.READY, demand)
    return found


def goal_of(job: VjobView, run: Collection[str]) -> VeState:
    """The vjob's state on record once the switch has begun."""
    if job.record.vjob.name in run:
        return VeState.RUNNING
    return VeState.SLEEPING if job.record.begun else VeState.WAITING


def begun_switch(
    job: VjobView, goal: VeState, plan: Plan, needs: Mapping[str, Need], now_s: float
) -> VjobRecord:
    """The record to write before the plan runs: the vjob's new state, and its VMs' future hosts."""
    names = {spec.id for spec in job.record.vjob.vms}
    places = dict(job.record.places)
    for step in plan.actions:
        match step.action:
            case Boot(vm=vm, node=node) | Migrate(vm=vm, destination=node) if vm in names:
                places[vm] = node
    wanted = {vm: needs[vm].cpu_pct for vm in job.awake if vm in needs}
    record = job.record.turned(goal, now_s)
    if goal is not VeState.SLEEPING:
        wanted = job.record.wanted_pct
    return replace(record, places=places, wanted_pct=wanted, switching=True)


def ended_switch(
    record: VjobRecord, plan: Plan, outcomes: Mapping[int, Executed | None], clean: bool
) -> VjobRecord:
    """The record to write after the plan ran. VMs whose boot is confirmed are added to `begun`.

    Unless all went as planned (`clean`), the next round checks the vjob's state.
    """
    boots = {s.action.vm: outcomes.get(s.number) for s in plan.actions if isinstance(s.action, Boot)}
    worked = {vm for vm, answer in boots.items() if answer and answer.ok}
    # An answer without a kind stands for a host that is gone, which may have booted the VM.
    refused = {vm: answer for vm, answer in boots.items() if answer and answer.kind}
    for vm, answer in refused.items():
        if vm in record.places and answer.kind in (ErrorKind.INPUT_ERROR, ErrorKind.UNKNOWN_OBJECT):
            record = replace(record, failed=True, cause=f"{vm} cannot boot: {answer.error}")
    begun = tuple(spec.id for spec in record.vjob.vms if spec.id in worked or spec.id in record.begun)
    places = {vm: node for vm, node in record.places.items() if vm not in refused}
    return replace(record, begun=begun, places=places, switching=not clean)


def with_unpauses(plan: Plan, jobs: Iterable[VjobView]) -> Plan:
    """Add unpauses for VMs that a failed switch left paused, after the rest of their vjob resumes."""
    steps = list(plan.actions)
    for job in jobs:
        own = [step for step in plan.actions if step.action.vm in job.present]
        if not any(isinstance(step.action, Resume) for step in own):
            continue
        before = tuple(step.number for step in own if isinstance(step.action, Resume | Pause))
        for vm in job.awake:
            if job.present[vm].state is VmState.PAUSED and not any(s.action.vm == vm for s in own):
                number = max(step.number for step in steps) + 1
                unpause = Unpause(vm, job.present[vm].node or "")
                steps.append(PlannedAction(number, unpause, before, "its whole vjob continues"))
    return Plan(tuple(steps))


class ContextSwitch(Execution):
    """Pauses start after a failure too, so that no resumed VM runs without the rest of its vjob."""

    def start(self) -> None:
        if self._failures and not self._ended:
            for step in self._plan.ready(self._done, set(self._started)):
                if (
                    isinstance(step.action, Pause)
                    and step.depends_on
                    and step.action.vm not in self._failures
                ):
                    self._launch(step)
        super().start()


def counts_of(plan: Plan) -> dict[str, int]:
    """How many actions of each kind the plan has."""
    kinds = {"boots": Boot, "suspends": Suspend, "resumes": Resume, "migrations": Migrate}
    return {name: sum(isinstance(s.action, kind) for s in plan.actions) for name, kind in kinds.items()}


def overfull(survey: Survey, needs: Iterable[Need]) -> set[str]:
    """The hosts on which the vjobs' VMs need more than the available capacity."""
    available = survey.available()
    load: dict[str, Resources] = {}
    for need in needs:
        if need.node and (need.pinned or not need.bound):
            load[need.node] = load.get(need.node, Resources()) + Resources(need.cpu_pct, need.memory_mib)
    return {node for node in load if not load[node].fits(available.get(node, Resources()))}
