"""The state of one search: its budget, start, bounds, and best plan so far."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from lucos.common.errors import OperationFailed
from lucos.model import Plan
from lucos.placement.clock import now_s
from lucos.placement.numeric.arrays import RUNNING, Arrays, Target
from lucos.placement.objectives import moves_of, objectives_of, shown, value_of
from lucos.placement.problem import Budget, Objective, Problem, Solution, Status
from lucos.placement.solver.bounds import busy_ticks, costs_of, leavers, lower_bound
from lucos.placement.solver.heuristics.assignment import Assignment, usable_amounts
from lucos.placement.solver.lowering import arrays_of
from lucos.placement.solver.planner import Deadlock, schedule
from lucos.placement.solver.reasons import add_reasons
from lucos.placement.verification.checker import check, check_orders

# The default budget, in units of deterministic work (about seconds).
WORK_DEFAULT = 5.0
# VMs times hosts up to which placement and schedule are one model, which proves the optimum.
JOINT_MAX = 1200
# The work budget of one schedule, beyond list scheduling.
SCHEDULING = 0.5
# The tolerance for comparing objective values.
CLOSE = 1e-6

Progress = Callable[[str, "Solution"], None]


class Incumbent(msgspec.Struct, frozen=True):
    """The best plan found so far, with its placement and objective values."""

    plan: Plan
    target: Target
    values: tuple[float, ...]

    @property
    def direct(self) -> bool:
        """Whether no VM has more than one action. Bounds apply only to such plans."""
        acting = [step.action.vm for step in self.plan.actions if step.action.vm]
        return len(acting) == len(set(acting))

    def beats(self, other: Incumbent) -> bool:
        """Whether this plan is better.

        A direct plan wins; otherwise the first differing objective decides.
        """
        if self.direct != other.direct:
            return self.direct
        for a, b in zip(self.values, other.values, strict=True):
            if abs(a - b) > CLOSE:
                return a < b
        return False


class Meter:
    """What is left of a budget."""

    def __init__(self, budget: Budget) -> None:
        plain = budget.time_s is None and budget.work is None
        self.work: float | None = WORK_DEFAULT if plain else budget.work
        self.given = self.work or 0.0
        # An explicit budget is used up while a better plan may exist.
        self.patient = not plain
        self.moves = budget.moves
        self._end_s = None if budget.time_s is None else now_s() + budget.time_s
        self.seed = budget.seed
        self.workers = budget.workers

    def spend(self, work: float) -> None:
        if self.work is not None:
            self.work = max(self.work - work, 0.0)

    @property
    def time_s(self) -> float | None:
        return None if self._end_s is None else max(self._end_s - now_s(), 0.0)

    @property
    def over(self) -> bool:
        return self.work == 0.0 or self.time_s == 0.0


class Search:
    """One run of the solver: the arrays, the start, the bounds and the best plan so far."""

    def __init__(
        self, problem: Problem, budget: Budget, on_progress: Progress | None, *, naps: bool = False
    ) -> None:
        self.began_s = now_s()
        self.problem = problem
        self.meter = Meter(budget)
        self.arrays: Arrays = arrays_of(problem, naps=naps)
        self.objectives = objectives_of(problem)
        self.costs = costs_of(self.arrays)
        self._begin(frozenset())
        self.bounds = [self._bound(objective) for objective in self.objectives]
        self.best: Incumbent | None = None
        self.deadlock: Deadlock | None = None
        # Migrations that a plan may have, once it is known how many the rules need.
        self.moves_max: int | None = None
        # Set if a better placement had no direct plan. Models then search for placements that need no waits.
        self.at_once = False
        # Set if the model of the whole problem proved it infeasible.
        self.hopeless = False
        self.stats = dict.fromkeys(("repair_s", "improve_s", "plan_s", "check_s", "first_plan_s"), 0.0)
        self._on_progress = on_progress
        self._seen: dict[bytes, Deadlock | None] = {}

    def _begin(self, kept: frozenset[int]) -> None:
        """Compute the initial assignment, and the VMs that hard rules and the `kept` soft rules evict."""
        self.kept = kept
        self.start = Assignment(self.arrays, kept)
        self.found = leavers(self.start, self.costs.amounts, self.costs.unit)

    def keep(self, kept: frozenset[int]) -> None:
        """Treat these soft rules as hard. If all soft rules are kept, recompute the bounds with them."""
        self._begin(kept)
        if kept.issuperset(rule.rule for rule in self.arrays.primitives if rule.weight):
            self.bounds = [self._bound(objective) for objective in self.objectives]

    def _bound(self, objective: Objective) -> float:
        least = lower_bound(objective, self.start, self.costs, self.found)
        return shown(objective, self.arrays, least)

    @property
    def pairs(self) -> int:
        """The size of a model of the whole problem: VMs that run in the result, times hosts."""
        return int((self.arrays.target == RUNNING).sum()) * len(self.arrays.nodes)

    @property
    def has_capacity(self) -> bool:
        """Whether the total capacity covers the total demand. If not, searching is pointless."""
        needed = self.arrays.need[self.arrays.runs].sum(axis=0)
        return bool((needed <= usable_amounts(self.arrays).sum(axis=0)).all())

    @property
    def proved(self) -> bool:
        """The best plan reaches the bound of every objective."""
        return self.best is not None and self.best.direct and self.reaches(self.bounds)

    def reaches(self, least: list[float]) -> bool:
        """Whether each objective value of the best plan is at most its entry in `least`."""
        assert self.best is not None
        return all(v <= b + CLOSE for v, b in zip(self.best.values, least, strict=True))

    @property
    def placed_well(self) -> bool:
        """Whether the placement meets its bounds. Any remaining gap is waiting time in the schedule."""
        if self.best is None:
            return False
        for objective, value, bound in zip(self.objectives, self.best.values, self.bounds, strict=True):
            if objective is Objective.SUM_OF_ENDS:
                value = shown(objective, self.arrays, busy_ticks(self.arrays, self.best.target.place))
            if value > bound + CLOSE and objective is not Objective.MAKESPAN:
                return False
        return True

    @property
    def finished(self) -> bool:
        """Whether the search should stop: no improvement is expected, or the budget is spent."""
        rests = self.braked and self.best is not None and not self.best.plan.actions
        return self.meter.over or self.proved or self.placed_well or rests

    @property
    def braked(self) -> bool:
        """Whether only balance can improve on a large cluster, where few migrations beat perfect balance."""
        if self.best is None or self.pairs <= JOINT_MAX:
            return False
        open_ = (
            objective
            for objective, value, bound in zip(self.objectives, self.best.values, self.bounds, strict=True)
            if value > bound + CLOSE
        )
        return next(open_, None) is Objective.BALANCE

    def raise_bounds(self, values: Sequence[int], bounds: Sequence[int]) -> None:
        """Tighten the bounds from a model's result. Each bound assumes that earlier objectives are optimal.

        The model's values ignore waiting times, so bounds after a time objective are not used.
        """
        for i, (objective, value, bound) in enumerate(zip(self.objectives, values, bounds, strict=False)):
            self.bounds[i] = max(self.bounds[i], shown(objective, self.arrays, bound))
            if bound < value or objective in (Objective.SUM_OF_ENDS, Objective.MAKESPAN):
                break

    def offer(self, target: Target, plan: Plan | None = None, *, sure: bool = False) -> bool:
        """Schedule a result (unless its plan is given), check it, and keep it when it is the best.

        `sure`: it is the proved optimum, and replaces what may be better only because a VM acts twice.
        """
        if self.moves_max is not None and moves_of(self.arrays, target.place) > self.moves_max:
            return False
        key = target.place.tobytes() + target.online.tobytes()
        if plan is None and key in self._seen:
            self.deadlock = self._seen[key]
            return False
        at_s = now_s()
        if plan is None:
            add_reasons(self.start, target)
            most = SCHEDULING if self.meter.work is None else min(SCHEDULING, self.meter.work)
            made = schedule(self.arrays, target, work=most, seed=self.meter.seed)
            self.stats["plan_s"] += now_s() - at_s
            self.deadlock = self._seen[key] = made if isinstance(made, Deadlock) else None
            if isinstance(made, Deadlock):
                return False
            plan = made
        values = tuple(
            float(value_of(o, self.arrays, plan, target.place, target.online)) for o in self.objectives
        )
        found = Incumbent(plan, target, values)
        if self.best is not None and not (sure or found.beats(self.best)):
            return False
        self._check(plan)
        self.best = found
        if not self.stats["first_plan_s"]:
            self.stats["first_plan_s"] = now_s() - self.began_s
        if self._on_progress is not None:
            self._on_progress("plan", self.solution(Status.FEASIBLE))
        return True

    def _check(self, plan: Plan) -> None:
        """A plan that the checker refuses is a defect of the solver: raise, and do not return it."""
        at_s = now_s()
        faults = check(self.problem, plan)
        if len(plan.actions) + len(self.problem.ongoing) > 1:
            # One action alone has one order.
            faults += check_orders(self.problem, plan)
        self.stats["check_s"] += now_s() - at_s
        if faults:
            raise OperationFailed(
                f"the solver made a plan that does not hold: {faults[0]}",
                hint="this is a defect of luc; please report it with the instance",
            )

    def solution(self, status: Status) -> Solution:
        assert self.best is not None
        values = self.best.values
        # A plan in which a VM acts twice may beat the bounds, which apply only to direct plans.
        bounds = tuple(min(v, float(b)) for v, b in zip(values, self.bounds, strict=True))
        bounds = values if status is Status.OPTIMAL else bounds
        return Solution(status, self.best.plan, values, bounds, stats=dict(self.stats))
