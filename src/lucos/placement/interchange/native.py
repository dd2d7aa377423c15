"""The native JSON: `{"lucos": 1, "type": "PlacementProblem", "value": {...}}`, and `PlacementPlan` for plans.

`docs/instance.schema.json` is the JSON schema of problems. Unlike in a live cluster's records (model.wire),
an unknown field is an error, so that typos in hand-written instances are reported.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from types import UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import msgspec

from lucos.model import Constraint, Plan, PlannedAction
from lucos.placement.cluster import Cluster, Network, Node, Vm
from lucos.placement.durations import Durations
from lucos.placement.interchange.json_reader import AMOUNT_MAX, decoded, fault, refuse_repeated_keys, unpacked
from lucos.placement.problem import HORIZON_S, Core, Limits, Objective, Problem, Solution, Status

T = TypeVar("T", bound=msgspec.Struct)
_BESIDE_CLUSTER = [name for name in Problem.__struct_fields__ if name != "cluster"]


class PlacementProblem(msgspec.Struct, frozen=True, omit_defaults=True):
    """A cluster, what must hold in it, and what to minimise; see `Problem`."""

    nodes: tuple[Node, ...]
    vms: tuple[Vm, ...]
    constraints: tuple[Constraint, ...] = ()
    objective: tuple[Objective, ...] = (Objective.SUM_OF_ENDS,)
    durations: Durations = Durations()
    limits: Limits = Limits()
    horizon_s: float = HORIZON_S
    ongoing: tuple[PlannedAction, ...] = ()
    network: Network | None = None
    rtt_ms: dict[str, dict[str, float]] = {}
    nominal: dict[str, dict[str, float]] = {}


class PlacementPlan(msgspec.Struct, frozen=True, omit_defaults=True):
    """A plan, and what its solver claims of it: `values` and `bounds` are those of the `objective`."""

    actions: tuple[PlannedAction, ...]
    status: Status | None = None
    objective: tuple[Objective, ...] = ()
    values: tuple[float, ...] = ()
    bounds: tuple[float, ...] = ()
    reasons: tuple[str, ...] = ()
    core: Core | None = None


class ProblemDocument(msgspec.Struct, frozen=True):
    lucos: Literal[1]
    type: Literal["PlacementProblem"]
    value: PlacementProblem


class PlanDocument(msgspec.Struct, frozen=True):
    """A plan file. The type `Plan`, which `lucos.model.to_json` writes, has no solver results."""

    lucos: Literal[1]
    type: Literal["PlacementPlan", "Plan"]
    value: PlacementPlan


def read_problem(data: bytes) -> Problem:
    """The problem of a document, gzipped or not; `InputError` with the path of what is wrong."""
    value = _read(data, ProblemDocument).value
    cluster = Cluster(_by_name(value.nodes, "nodes"), _by_name(value.vms, "vms"), value.network, value.rtt_ms)
    return Problem(cluster, **{name: getattr(value, name) for name in _BESIDE_CLUSTER})


def write_problem(problem: Problem) -> bytes:
    cluster = problem.cluster
    nodes, vms = tuple(cluster.nodes.values()), tuple(cluster.vms.values())
    rest = {name: getattr(problem, name) for name in _BESIDE_CLUSTER}
    value = PlacementProblem(nodes, vms, network=cluster.network, rtt_ms=cluster.rtt_ms, **rest)
    return msgspec.json.encode(ProblemDocument(1, "PlacementProblem", value))


def read_plan(data: bytes) -> PlacementPlan:
    return _read(data, PlanDocument).value


def write_plan(plan: Plan, problem: Problem, solution: Solution | None = None) -> bytes:
    """Encode a plan, with the status, values and bounds of `solution` if given."""
    value = PlacementPlan(plan.actions)
    if solution is not None:
        value = PlacementPlan(
            plan.actions,
            solution.status,
            problem.objective,
            solution.values,
            solution.bounds,
            solution.reasons,
            solution.core,
        )
    return msgspec.json.encode(PlanDocument(1, "PlacementPlan", value))


def schema() -> dict[str, Any]:
    """The JSON schema of problem documents."""
    made = msgspec.json.encode(msgspec.json.schema(_strict(ProblemDocument)))
    return msgspec.json.decode(made, type=dict[str, Any])


def _read(data: bytes, kind: type[T]) -> T:
    raw = unpacked(data)
    decoded(raw, _strict(kind))
    refuse_repeated_keys(raw)
    try:
        return msgspec.json.decode(raw, type=kind)
    except msgspec.ValidationError:
        with suppress(msgspec.ValidationError):
            return _with_any_names(msgspec.json.decode(raw), kind)
        return decoded(raw, kind)  # raises the precise error


def _with_any_names(document: Any, kind: type[T]) -> T:
    """Decode actions with arbitrary VM names. Only real hosts forbid `/`, as they name files after VMs."""
    field = "ongoing" if kind is ProblemDocument else "actions"
    actions = [step["action"] for step in document["value"].get(field, ())]
    names = [action.get("vm", "") for action in actions]
    for action in actions:
        action["vm"] = ""
    made: Any = msgspec.convert(document, kind)
    replace = msgspec.structs.replace
    steps = tuple(
        replace(step, action=replace(step.action, vm=name))
        for step, name in zip(getattr(made.value, field), names, strict=True)
    )
    return cast(T, replace(made, value=replace(made.value, **{field: steps})))


N = TypeVar("N", Node, Vm)


def _by_name(things: tuple[N, ...], field: str) -> dict[str, N]:
    named = {thing.name: thing for thing in things}
    if len(named) < len(things):
        names = [thing.name for thing in things]
        i = next(i for i, name in enumerate(names) if name in names[:i])
        raise fault(f"$.value.{field}[{i}]", f"{names[i]!r} is declared twice")
    return named


_BOUNDED: dict[Any, Any] = {
    float: Annotated[float, msgspec.Meta(ge=-AMOUNT_MAX, le=AMOUNT_MAX)],
    int: Annotated[int, msgspec.Meta(ge=-(2**31), le=2**31 - 1)],
}


@cache
def _strict(kind: Any) -> Any:
    """A strict variant of a type, which rejects unknown fields and implausibly large numbers."""
    if kind in _BOUNDED:
        return _BOUNDED[kind]
    if get_origin(kind) in (Union, UnionType):
        return Union[tuple(_strict(part) for part in get_args(kind))]  # noqa: UP007 (made from a tuple)
    if get_origin(kind) in (tuple, dict, list):
        return get_origin(kind)[tuple(_strict(part) for part in get_args(kind))]
    if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
        return kind
    hints = get_type_hints(kind)
    fields = [
        (
            f.name,
            _strict(hints[f.name]),
            msgspec.field(default=f.default, default_factory=f.default_factory),  # type: ignore[call-overload]
        )
        for f in msgspec.structs.fields(kind)
    ]
    config = kind.__struct_config__
    return msgspec.defstruct(
        kind.__name__, fields, tag=config.tag, forbid_unknown_fields=True, frozen=True, kw_only=True
    )
