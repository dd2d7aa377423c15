"""Builds and solves placement problems from a survey, to start a VE or to change a running one."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Calls, Reply, World
from lucos.actors.ports import SOLVER, Solve, Solved
from lucos.common.errors import ErrorKind, InputError, LucError, from_wire
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import locations
from lucos.environments.near.first_placement import wished_sites, wishes
from lucos.environments.own_rules import by_vm
from lucos.environments.sleepers import HostsAsleep, as_awake
from lucos.model import (
    AnyAction,
    Boot,
    Configuration,
    Constraint,
    Instance,
    Node,
    Resources,
    Resume,
    VirtualEnvironment,
    VmSpec,
    VmState,
)
from lucos.model.migration_cost import pool_shortage
from lucos.model.vm.counted import DEVICE, shortage
from lucos.placement.live import LACKS, NO_DRIVE, NOT_LIVE, judged, moment_of, overbooked, problem_of
from lucos.placement.problem import Budget, Objective, Problem, Solution
from lucos.placement.verification.instants import broken
from lucos.resources.load.demand import expected_cpu_pct
from lucos.resources.plan_execution import nodes_of
from lucos.resources.repair_problem import ANSWER_MARGIN_S, POLICY, STARVED_SOLVE_S, holding, plan_of, why_not

SOLVE_TIMEOUT_S = STARVED_SOLVE_S
SOLVE_WORK = 1.0
# How many hosts the first try considers, in addition to those that the VE already uses.
HOSTS_MIN, HOSTS_PER_VM = 24, 2
# Time for a host to report a VM that it was ordered to start.
COMING_S = 5.0
# The CPU load assumed for a booting guest, so that other VMs prefer other hosts.
BOOTING = Resources(cpu_pct=100.0)
# A boot costs the same on every host, so load balance decides.
STARTING = (Objective.MIGRATIONS, Objective.BALANCE)
_IN_TROUBLE = "in trouble"

Pose = Callable[[Surveyed], Problem]


class Posed(NamedTuple):
    """A problem and the solver's answer."""

    answer: Solved | None
    problem: Problem

    @property
    def failure(self) -> str:
        """Why there is no plan; empty if there is one."""
        return why_not(self.answer)

    @property
    def actions(self) -> list[AnyAction]:
        return [step.action for step in plan_of(self.answer).actions]


async def ask_solver(
    calls: Calls,
    survey: Surveyed,
    pose: Pose,
    ve: VirtualEnvironment | None,
    work: float = SOLVE_WORK,
    overload: Pose | None = None,
) -> Posed:
    """Ask the local solver for a plan; if there is none, for one that may `overload` hosts.

    That second try is left to a survey of all hosts, where one can be had: the others may have CPU to spare.
    """
    if ve and (wished := await wished_sites(calls, survey, ve)):
        survey = replace(survey, wished=wished)
    posed = await _ask(calls, survey, pose, ve, work)
    if overload and posed.failure and (not survey.partial or survey.silent):
        return await _ask(calls, survey, overload, ve, work)
    return posed


async def solve_or_wake(
    calls: Calls, survey: Surveyed, pose: Pose, ve: VirtualEnvironment, overload: Pose | None = None
) -> Posed:
    """A quick `ask_solver`. Raises `HostsAsleep` if there is a plan only with sleeping hosts."""
    posed = await ask_solver(calls, survey, pose, ve, 0.0, overload)
    if posed.failure and (hosts := await sleepers_needed(calls, survey, overload or pose, ve)):
        raise HostsAsleep(ve.name, hosts)
    return posed


async def sleepers_needed(
    calls: Calls, survey: Surveyed, pose: Pose, ve: VirtualEnvironment | None
) -> list[str]:
    """A few sleeping hosts with which an unsolved problem has a plan; none if they do not help."""

    async def used(hosts: Sequence[str]) -> list[str]:
        answer = (await _ask(calls, as_awake(survey, hosts), pose, ve, 0.0)).answer if hosts else None
        steps = () if why_not(answer) else plan_of(answer).actions
        nodes = {node for step in steps for node in nodes_of(step)}
        return [host for host in hosts if host in nodes]

    best = await used(survey.waking) or await used([*dict.fromkeys((*survey.waking, *sorted(survey.asleep)))])
    too_few = 0
    while len(best) - too_few > 1:  # bisect, as the solver spreads VMs over all hosts that it gets
        middle = (too_few + len(best)) // 2
        if fewer := await used(best[:middle]):
            best = fewer
        else:
            too_few = middle
    return best


async def _ask(
    calls: Calls, survey: Surveyed, pose: Pose, ve: VirtualEnvironment | None, work: float
) -> Posed:
    """For a VE, try a few hosts first, which is much faster.

    With many hosts, `work` is spent only if the first quick plan may have more migrations than needed.
    """
    few = few_hosts(survey, ve) if ve else survey
    many = few is not survey
    posed = await _solve(calls, pose(few), 0.0 if many else work)
    if many and work and not _is_optimal(posed):
        posed = await _solve(calls, posed.problem, work)
    if posed.failure and (many or work < SOLVE_WORK):
        return await _solve(calls, pose(survey), SOLVE_WORK)
    return posed


def _is_optimal(posed: Posed) -> bool:
    """Whether the plan is optimal, ignoring load balance, for which a proof takes seconds."""
    solution = posed.answer.solution if posed.answer else None
    if solution is None or not solution.solved:
        return False
    values = list(zip(solution.values, solution.bounds, strict=True))
    if posed.problem.objective[-1:] == (Objective.BALANCE,):
        values.pop()
    return all(value <= bound for value, bound in values)


async def _solve(calls: Calls, problem: Problem, work: float) -> Posed:
    question = partial(Solve, problem=problem, budget=Budget(work=work), deadline_s=SOLVE_TIMEOUT_S)
    return Posed(await calls.reply(SOLVER, question, SOLVE_TIMEOUT_S + ANSWER_MARGIN_S), problem)


def hosts_named(ve: VirtualEnvironment) -> set[str]:
    """The hosts that the VE's rules name."""
    return {node for rule in ve.constraints for node in (*rule.nodes, *chain.from_iterable(rule.groups))}


def few_hosts(survey: Surveyed, ve: VirtualEnvironment) -> Surveyed:
    """Narrow the survey to the VE's hosts, the hosts in its rules, and those with the most free capacity."""
    count = max(HOSTS_MIN, HOSTS_PER_VM * len(ve.vms))
    if len(survey.snapshots) <= count:
        return survey
    own = {vm.id for vm in ve.vms}
    named = hosts_named(ve)
    largest_mib = max((vm.memory_mib for vm in ve.vms), default=1)
    coming = Counter(survey.coming.values())
    pooled = {vm.pools: vm for vm in ve.vms if vm.pools}.values()
    counted = {(*vm.counted.items(),): vm.counted for vm in ve.vms if vm.counted}.values()

    def rank(name: str) -> tuple[bool, bool, float, str]:
        snapshot = survey.snapshots[name]
        here = snapshot.instances
        needed = name in named or any(i.spec.id in own or i.spec.ve == ve.name for i in here)
        free = snapshot.node.capacity - snapshot.reserved - holding(here)
        available = min(free.cpu_pct / BOOTING.cpu_pct, free.memory_mib / largest_mib) - coming[name]
        shut = snapshot.violation or snapshot.node.draining or snapshot.node.refusal(ve.name)
        lacks = any(pool_shortage(snapshot.node, vm, {}) for vm in pooled)
        if counted and not lacks:
            units = snapshot.node.free_counted(here)
            lacks = all(shortage(each, units) for each in counted)
        return not needed, bool(shut or lacks), -available, name

    ranked = sorted(map(rank, survey.snapshots))
    kept = [name for other, _, _, name in ranked if not other]
    others = [name for other, _, _, name in ranked if other]
    kept += others[:count]
    for site in dict.fromkeys(survey.wished.values()):
        kept += [name for name in others if survey.snapshots[name].node.site.lower() == site][:count]
    return replace(survey, snapshots={name: survey.snapshots[name] for name in sorted(kept)})


class Placer:
    """Solves placement problems one at a time, so that each counts the VMs that earlier ones placed.

    Otherwise the VMs of all VEs on a lost host would go to the same, emptiest host.
    """

    def __init__(self, world: World, calls: Calls) -> None:
        self._world = world
        self._calls = calls
        self._busy = False
        self._line: deque[Callable[[None], None]] = deque()
        # Recently placed VMs: VM -> host, time of placement, VE.
        self._begun: dict[str, tuple[str, float, VirtualEnvironment]] = {}

    def recent_ves(self) -> list[str]:
        """The VEs whose records the next placement needs, as their VMs may be about to start."""
        since_s = self._world.now_s() - COMING_S
        return sorted({ve.name for _, at_s, ve in self._begun.values() if at_s > since_s})

    def forget_counted(self, vms: Iterable[VmSpec]) -> None:
        """Call after these VMs' starts. If one ends at once, its counted resources must not seem taken."""
        for vm in vms:
            if vm.counted:
                self._begun.pop(vm.id, None)

    async def start(self, survey: Surveyed, ve: VirtualEnvironment) -> Posed:
        """Place the VMs of `ve` that run nowhere."""
        pose = partial(start_problem, ve=ve)
        return await self.place(survey, pose, ve, partial(pose, overload=True))

    async def place(
        self, survey: Surveyed, pose: Pose, ve: VirtualEnvironment, overload: Pose | None = None
    ) -> Posed:
        """Wait for earlier problems, then `pose` this one and solve it, as `solve_or_wake` does."""
        if self._busy:
            await Reply(self._line.append)
        self._busy = True
        try:
            posed = await self._solved(survey, pose, ve, overload)
        except LucError:
            self._next()
            raise
        self._next()
        return posed

    def _next(self) -> None:
        if self._line:
            self._line.popleft()(None)
        else:
            self._busy = False

    async def _solved(
        self, survey: Surveyed, pose: Pose, ve: VirtualEnvironment, overload: Pose | None
    ) -> Posed:
        since_s = self._world.now_s() - COMING_S
        self._begun = {vm: begun for vm, begun in self._begun.items() if begun[1] > since_s}
        coming = {vm: node for vm, (node, _, _) in self._begun.items()}
        ves = {ve.name: ve for _, _, ve in self._begun.values()} | {ve.name: ve for ve in survey.ves}
        known = replace(survey, coming=coming, ves=tuple(ves.values()))
        posed = await solve_or_wake(self._calls, known, pose, ve, overload)
        starts = (action for action in posed.actions if isinstance(action, Boot | Resume))
        self._begun |= {start.vm: (start.node, self._world.now_s(), ve) for start in starts}
        return posed


def solution_of(answer: Solved | None, problem: Problem, what: str) -> Solution:
    """Return the solution, or raise an error with the text `what` and the solver's reason."""
    why = why_not(answer)
    if why or answer is None or answer.solution is None:
        kind = answer.kind or ErrorKind.REFUSED if answer else ErrorKind.UNREACHABLE
        core = answer.solution.core if answer and answer.solution else None
        full = core is not None and any(capacity.resource == "memory_mib" for capacity in core.capacities)
        hint = nodes_left_out(problem) or (_most_memory(problem) if full else "")
        if core and any(capacity.resource.startswith(DEVICE) for capacity in core.capacities):
            hint = "; ".join(filter(None, (hint, "luc device ls shows which VMs have the devices")))
        raise from_wire(kind, f"{what}: {why}", hint)
    return answer.solution


def _most_memory(problem: Problem) -> str:
    """A hint that names the host with the most free memory."""
    free = {name: node.capacity.get("memory_mib", 0.0) for name, node in problem.cluster.nodes.items()}
    for vm in problem.cluster.vms.values():
        if vm.node in free and vm.state is not VmState.SLEEPING:
            free[vm.node] -= vm.demand.get("memory_mib", 0.0)
    name = max(free, key=lambda node: free[node])
    return f"{name} has the most memory left, {free[name]:.0f} MiB; luc host ls lists all hosts"


def with_rules(ve: VirtualEnvironment) -> VirtualEnvironment:
    """Copy into each VM's spec the rules that bind it, so that they migrate with it.

    Raises `InputError` for rules that have no meaning in a running VE.
    """
    for rule in ve.constraints:
        if rule.kind in NOT_LIVE:
            raise InputError(f"{rule} has no meaning in a running VE", hint=NOT_LIVE[rule.kind])
    binding = by_vm(ve.constraints, (vm.id for vm in ve.vms))
    vms = tuple(replace(vm, constraints=binding[vm.id]) for vm in ve.vms)
    return replace(ve, vms=vms)


def start_problem(survey: Surveyed, ve: VirtualEnvironment, *, overload: bool = False) -> Problem:
    """Boot the missing VMs of `ve`. No VM moves. Hosts with a violation get new VMs only with `overload`."""
    configuration, rules = _known(survey, ve, any_trouble=True, overload=overload)
    rules += _off_full_drives(configuration)
    running = (vm for vm, instance in configuration.instances.items() if instance.node is not None)
    return problem_of(configuration, rules, fixed=running, objective=_objective(overload), overload=overload)


def wake_problem(
    survey: Surveyed,
    ve: VirtualEnvironment,
    asleep: Sequence[str],
    near: Container[str] = (),
    *,
    overload: bool = False,
) -> Problem:
    """Resume the suspended VMs `asleep` of `ve`, and boot its missing VMs. No other VM moves.

    VMs avoid full drives and hosts that a condition has closed, unless they are fenced `near` their disks.
    With `overload` that is only a wish.
    """
    configuration, rules = _known(survey, ve, any_trouble=True, overload=overload)
    nodes = {name: _closed_as_full(node) for name, node in configuration.nodes.items()}
    configuration = Configuration(nodes, configuration.instances)
    instances, moment = configuration.instances, moment_of(configuration)
    # An unfinished `luc apply` leaves rules that running VMs break. They must not keep others from starting.
    running = {vm for vm, instance in instances.items() if instance.node is not None} - {*asleep}
    theirs = (rule for rule in judged(ve.constraints) if rule.members and running.issuperset(rule.members))
    beyond_help = {rule for rule in theirs if broken(rule, moment)}
    rules = [rule for rule in rules if rule not in beyond_help]
    rules += _off_full_drives(configuration, near, soft=overload)
    fixed = (vm for vm, instance in instances.items() if instance.node is not None)
    return problem_of(
        configuration, rules, fixed=fixed, resumed=asleep, objective=_objective(overload), overload=overload
    )


def _closed_as_full(node: Node) -> Node:
    """Treat a host closed by a health condition as merely full: a restarting VM may have no other host."""
    return replace(node, conditions=UNSET, drive_mib=0) if node.closure else node


def change_problem(
    survey: Surveyed, ve: VirtualEnvironment, removed: Sequence[str], *, overload: bool = False
) -> Problem:
    """Make `ve` match its file. Other VMs move only to free capacity; their violations are not repaired."""
    configuration, rules = _known(survey, ve, any_trouble=False, overload=overload)
    instances = dict(configuration.instances)
    for vm in ve.vms:
        if vm.memory_mib > (now := instances[vm.id]).spec.memory_mib:
            instances[vm.id] = replace(now, demand=Resources(now.demand.cpu_pct, vm.plain_mib))
    configuration = Configuration(configuration.nodes, instances)
    rules += _off_full_drives(configuration)
    return problem_of(configuration, rules, ended=removed, objective=_objective(overload), overload=overload)


def move_problem(
    survey: Surveyed, ve: VirtualEnvironment, vm: str, hosts: tuple[str, ...], *, overload: bool = False
) -> Problem:
    """Migrate `vm` to one of `hosts`, leaving enough CPU headroom that no scheduler has to intervene.

    With `overload`, the destination may lack CPU.
    """
    configuration, rules = _known(survey, replace(ve, vms=()), any_trouble=True, overload=overload)
    rules.append(Constraint("fence", (vm,), hosts, continuous=False, label="near"))
    fixed = (other for other in configuration.instances if other != vm)
    if overload:
        return problem_of(configuration, rules, fixed=fixed, overload=True)
    return problem_of(configuration, rules, fixed=fixed, headroom=POLICY.packing, objective=STARTING)


def _off_full_drives(
    configuration: Configuration, exempt: Container[str] = (), *, soft: bool = False
) -> list[Constraint]:
    """Rules that keep starting VMs off full drives. Disks are thin, so any free space is enough."""
    full = tuple(name for name, node in configuration.nodes.items() if not node.drive_room_mib)
    starting = (i.spec for i in configuration.instances.values() if i.node is None)
    specs = [spec for spec in starting if not spec.adopted and spec.id not in exempt]
    rules = [
        Constraint("ban", (spec.id,), (name,), not soft, weight=int(soft), label=f"{name}{LACKS}{why}")
        for spec in specs
        for name, node in (configuration.nodes.items() if spec.pools else ())
        if not node.lacked_pool(spec) and (why := pool_shortage(node, spec, {}))
    ]
    vms = tuple(spec.id for spec in specs) if full else ()
    if soft:
        return rules + [Constraint("ban", (vm,), full, continuous=False, weight=1) for vm in vms]
    return rules + [Constraint("ban", vms, (name,), label=name + NO_DRIVE) for name in full if vms]


def _objective(overload: bool) -> tuple[Objective, ...]:
    """With `overload`, omit load balance, which needs capacity limits. The solver spreads overload itself."""
    return STARTING[:1] if overload else STARTING


def nodes_left_out(problem: Problem) -> str:
    """A hint that names the hosts excluded for some or all VMs, and why; "" if there are none."""
    unfit = dict.fromkeys(
        rule.label for rule in problem.constraints if LACKS in rule.label and NO_DRIVE not in rule.label
    )
    shut = [node for rule in problem.constraints if rule.label == _IN_TROUBLE for node in rule.nodes]
    trouble = f"not considered, as something is wrong there: {', '.join(shut)}; luc host ls says what"
    return "; ".join((*unfit, trouble) if shut else unfit)


def _known(
    survey: Surveyed, ve: VirtualEnvironment, *, any_trouble: bool, overload: bool
) -> tuple[Configuration, list[Constraint]]:
    """The current configuration, and the rules of its VMs and of `ve`.

    VMs of `ve` that run nowhere are added as ready to boot. Draining and overloaded hosts get no new VM. With
    `any_trouble`, neither does any host with a violation. With `overload`, only draining hosts and those that
    lack memory get none.
    """
    nodes: dict[str, Node] = {}
    instances: dict[str, Instance] = {}
    shut: list[str] = []
    seen = locations(survey)
    coming = [
        replace(_waiting(vm), node=survey.coming[vm.id], state=VmState.RUNNING)
        for other in survey.ves
        for vm in other.vms
        if other.name != ve.name and vm.id in survey.coming and vm.id not in seen
    ]
    adopted = {vm.adopted.name for vm in ve.vms if vm.adopted}
    for name, snapshot in sorted(survey.snapshots.items()):
        here = {i.spec.id: i for i in (*snapshot.instances, *(c for c in coming if c.node == name))}
        available = snapshot.node.capacity - snapshot.reserved
        # An adopted VM may already run there, unmanaged since the host restarted. Do not count it twice.
        available = sum((vm.demand for vm in snapshot.strangers if vm.spec.id in adopted), available)
        load = holding(here.values())
        offered = overbooked(available, name, (r for i in here.values() for r in i.spec.constraints))
        troubled = not load.fits(offered) or (any_trouble and bool(snapshot.violation))
        if snapshot.node.draining or (load.memory_mib > offered.memory_mib if overload else troubled):
            available = Resources(
                max(available.cpu_pct, load.cpu_pct), max(available.memory_mib, load.memory_mib)
            )
            shut.append(name)
        for vm in here.keys() & survey.coming.keys():
            # Raise load and capacity alike: VMs prefer other hosts, but may still boot side by side.
            here[vm] = replace(here[vm], demand=here[vm].demand + BOOTING)
            available += BOOTING
        nodes[name] = replace(snapshot.node, capacity=available, draining=False)
        instances.update(here)
    instances |= {vm.id: _waiting(vm) for vm in ve.vms if vm.id not in instances}
    configuration = Configuration(nodes, instances)
    foreign = [r for i in instances.values() if i.spec.ve != ve.name for r in i.spec.constraints]
    moment = moment_of(configuration)
    hard = set(judged(foreign))
    rules = dict.fromkeys(rule for rule in foreign if rule not in hard or not broken(rule, moment))
    rules |= dict.fromkeys((*ve.constraints, *wishes(configuration, survey.wished, shut)))
    for name in shut:
        elsewhere = tuple(vm for vm, instance in instances.items() if instance.node != name)
        if elsewhere:
            rules[Constraint("ban", elsewhere, (name,), label=_IN_TROUBLE)] = None
    return configuration, list(rules)


def _waiting(spec: VmSpec) -> Instance:
    demand = Resources(spec.held_pct(expected_cpu_pct(spec.workload)), float(spec.plain_mib))
    return Instance(spec, None, VmState.READY, demand)
