"""The solver's input and output: `Problem`, `Budget` and `Solution`."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.model import Constraint, Plan, PlannedAction
from lucos.placement.cluster import Cluster, member
from lucos.placement.durations import Durations

HORIZON_S = 1e9
"""The default limit on a plan's duration: thirty years, so effectively none."""
UNNAMED = "unnamed"
"""The label of internal rules that only encode the request. Explanations do not name these rules."""


class Objective(StrEnum):
    """What a plan minimises; a problem names one or several, the first weighing most (lexicographic)."""

    SUM_OF_ENDS = "sum_of_ends"  # seconds: the sum of the actions' end times (BtrPlace's MinMTTR)
    MIGRATIONS = "migrations"  # how many VMs are migrated
    MIGRATED_MEMORY = "migrated_memory"  # memory and `disk` of the VMs that are migrated
    MAKESPAN = "makespan"  # seconds until the last action ends
    NODES_USED = "nodes_used"  # hosts that hold running VMs in the result
    BALANCE = "balance"  # deviation from an even load, in thousandths of the total capacity
    ENERGY = "energy"  # watts in the result
    PENALTY = "penalty"  # weights of the soft constraints that the result breaks


class Limits(msgspec.Struct, frozen=True):
    """Limits on concurrent migrations: in total, per source host and per destination. None: unlimited."""

    migrations: int | None = None
    out_per_node: int | None = None
    in_per_node: int | None = None


class Budget(msgspec.Struct, frozen=True):
    """The solver's budget: seconds, or units of deterministic work (about seconds of one core).

    With `work` alone, the same problem and seed give the same plan on every machine. With `time_s`, the
    result is the best plan found in that time. With `work` 0 only repair is tried, which takes milliseconds.
    `moves` limits the migrations made for the objectives. If rules and capacities require more, only the
    required migrations are made.
    """

    time_s: float | None = None
    work: float | None = None
    seed: int = 0
    workers: int = 2
    moves: int | None = None


class _ByKeyword(msgspec.Struct, frozen=True, kw_only=True):
    """Keyword-only fields of `Problem`, so that the fields of its subclasses keep their positions."""

    nominal: dict[str, dict[str, float]] = {}


class Problem(_ByKeyword, frozen=True):
    """Bring `cluster` to satisfy `constraints`, at the least `objective`.

    VMs and hosts keep their state unless a constraint asks for another. Soft constraints put `penalty`
    first among the objectives unless it is named. `ongoing` are actions that are already under way (times
    from now): their VMs are left alone until they end. Plans last as long as they need, up to `horizon_s`.

    `nominal[resource][node]` is what a host really has where its capacity says more. The VMs that the best
    plan moves or starts are then spread, so that hosts exceed these amounts as evenly as possible.
    """

    cluster: Cluster
    constraints: tuple[Constraint, ...] = ()
    objective: tuple[Objective, ...] = (Objective.SUM_OF_ENDS,)
    durations: Durations = Durations()
    limits: Limits = Limits()
    horizon_s: float = HORIZON_S
    ongoing: tuple[PlannedAction, ...] = ()

    def __post_init__(self) -> None:
        given = (self.objective,) if isinstance(self.objective, str) else self.objective
        if given is not self.objective or any(type(one) is not Objective for one in given):
            named = tuple(member(Objective, one, "objective") for one in given)
            msgspec.structs.force_setattr(self, "objective", named)


class Status(StrEnum):
    OPTIMAL = "optimal"
    FEASIBLE = "feasible"
    INFEASIBLE = "infeasible"
    UNKNOWN = "unknown"


OUT_OF_BUDGET = "no plan was found within the budget"
"""The failure reason when a larger budget might find a plan."""


class Capacity(msgspec.Struct, frozen=True):
    """A host's capacity in one resource, as part of a conflict."""

    node: str
    resource: str


class Core(msgspec.Struct, frozen=True):
    """A minimal set of rules and capacities that cannot hold together: without any one of them, they can."""

    constraints: tuple[Constraint, ...] = ()
    capacities: tuple[Capacity, ...] = ()


class Solution(msgspec.Struct, frozen=True):
    """The solver's result. If the status is optimal or feasible, the independent checker accepted `plan`.

    `values` and their lower `bounds` follow the order of the problem's objectives. `core` is set if the
    problem is infeasible. `reasons` explain why there is no plan, or what was given up.
    """

    status: Status
    plan: Plan = Plan()
    values: tuple[float, ...] = ()
    bounds: tuple[float, ...] = ()
    core: Core | None = None
    reasons: tuple[str, ...] = ()
    stats: dict[str, float] = {}
    """Where the time went: `repair_s`, `improve_s`, `plan_s`, `check_s`, `first_plan_s`."""

    @property
    def solved(self) -> bool:
        return self.status in (Status.OPTIMAL, Status.FEASIBLE)
