"""Each action says the rule for which it is there, whatever its kind, and no other."""

from __future__ import annotations

import msgspec
import pytest

from lucos.model import Constraint, VmState
from lucos.placement import Cluster, Node, Objective, Problem, Vm, solve

HOSTS = ("n1", "n2", "n3", "n4")
RTT_MS = {"n1": {"n2": 9.0, "n3": 1.0, "n4": 9.0}, "n2": {"n3": 9.0, "n4": 9.0}, "n3": {"n4": 9.0}}
PAIRS = (("n1", "n3"), ("n2", "n4"))


def told(*rules: Constraint, objective: Objective = Objective.SUM_OF_ENDS, **places: str) -> list[str]:
    """Why each VM moves, of those at these places."""
    cluster = Cluster.of(
        [Node(n, {"mem": 8}) for n in HOSTS], [Vm(v, {"mem": 2}, n) for v, n in places.items()]
    )
    cluster = msgspec.structs.replace(cluster, rtt_ms=RTT_MS)
    plan = solve(Problem(cluster, rules, (objective,))).plan
    return [step.reason.split(";")[0] for step in plan.actions if step.action.vm]


def discrete(kind: str, vms: str = "", nodes: str = "", **more: object) -> Constraint:
    return Constraint(kind, tuple(vms.split()), tuple(nodes.split()), continuous=False, **more)  # type: ignore[arg-type]


BROKEN = [
    (discrete("spread", "a b"), {"a": "n1", "b": "n1"}),
    (discrete("split", sets=(("a",), ("b",))), {"a": "n1", "b": "n1"}),
    (discrete("splitAmong", sets=(("a",), ("b",)), groups=PAIRS), {"a": "n1", "b": "n3"}),
    (discrete("lonely", "a"), {"a": "n1", "b": "n1"}),
    (discrete("gather", "a b"), {"a": "n1", "b": "n2"}),
    (discrete("among", "a b", groups=PAIRS), {"a": "n1", "b": "n2"}),
    (discrete("latency", "a b", groups=PAIRS), {"a": "n1", "b": "n2"}),
    (discrete("latency", "a b", amount=5), {"a": "n1", "b": "n2"}),
    (discrete("ban", "a", "n1"), {"a": "n1"}),
    (discrete("fence", "a", "n2 n3"), {"a": "n1"}),
    (discrete("drain", "", "n1"), {"a": "n1"}),
    (discrete("offline", "", "n1"), {"a": "n1"}),
    (discrete("maxOnline", "", "n1 n2 n3 n4", amount=1), {"a": "n1", "b": "n2"}),
    (discrete("runningCapacity", "", "n1", amount=1), {"a": "n1", "b": "n1"}),
    (discrete("runningCapacity", "", "n1 n2", amount=1), {"a": "n1", "b": "n2"}),
    (discrete("resourceCapacity", "", "n1", resource="mem", amount=3), {"a": "n1", "b": "n1"}),
    (discrete("resourceCapacity", "", "n1 n2", resource="mem", amount=3), {"a": "n1", "b": "n2"}),
    (discrete("preserve", "a", resource="mem", amount=7), {"a": "n1", "b": "n1"}),
    (discrete("gather", "a b", weight=3), {"a": "n1", "b": "n2"}),
    (discrete("spread", "a b", weight=3), {"a": "n1", "b": "n1"}),
]


@pytest.mark.parametrize(("rule", "places"), BROKEN, ids=[str(rule) for rule, _ in BROKEN])
def test_a_rule_that_moves_a_vm_is_named_and_one_beside_it_is_not(
    rule: Constraint, places: dict[str, str]
) -> None:
    wide = discrete("fence", "a", " ".join(HOSTS))
    reasons = told(wide, rule, **places)
    assert reasons
    for reason in reasons:
        assert str(rule) in reason
        assert str(wide) not in reason


HOLDING = [
    (discrete("spread", "a c"), {"c": "n2"}),
    (discrete("split", sets=(("a",), ("c",))), {"c": "n2"}),
    (discrete("splitAmong", sets=(("a",), ("c",)), groups=PAIRS), {"c": "n2"}),
    (discrete("lonely", "a"), {}),
    (discrete("gather", "b c"), {"b": "n2", "c": "n2"}),
    (discrete("among", "a c", groups=(HOSTS,)), {"c": "n2"}),
    (discrete("latency", "a c", amount=10), {"c": "n2"}),
    (discrete("fence", "a", "n1 n2 n3"), {}),
    (discrete("drain", "", "n4"), {}),
    (discrete("maxOnline", "", "n1 n2 n3 n4", amount=4), {}),
    (discrete("runningCapacity", "", "n1 n2", amount=2), {"c": "n2"}),
    (discrete("resourceCapacity", "", "n1", resource="mem", amount=3), {}),
    (discrete("preserve", "a", resource="mem", amount=1), {}),
]


@pytest.mark.parametrize(("rule", "others"), HOLDING, ids=[str(rule) for rule, _ in HOLDING])
def test_a_rule_that_would_hold_anyway_is_no_reason(rule: Constraint, others: dict[str, str]) -> None:
    (reason,) = told(rule, discrete("ban", "a", "n1"), a="n1", **others)
    assert reason == "n1 is not allowed by >> ban({a}, {n1})"


SOLD = Constraint("overbook", (), HOSTS, resource="mem", amount=3)
LATE = Constraint("deadline", ("a",), amount=0.5)
CORES = [
    ((discrete("running", "a b"), discrete("sleeping", "a")), "a cannot be running and sleeping"),
    ((discrete("online", "", "n1 n2"), discrete("offline", "", "n1")), "n1 cannot be online and offline"),
    ((discrete("running", "gone"),), "gone is killed, and no action leads from there to running"),
    ((discrete("offline", "", "n4"),), "nap sleeps on n4, which keeps its memory and so stays on"),
    (
        (SOLD, discrete("preserve", "a", resource="mem", amount=25)),
        "a of 25 mem must run, and n1..n4 have 24 mem at most",
    ),
    ((LATE, discrete("ban", "a", "n1")), "too late for deadline({a}, 0.5)"),
]


@pytest.mark.parametrize(("rules", "why"), CORES, ids=[why for _, why in CORES])
def test_what_cannot_be_is_told(rules: tuple[Constraint, ...], why: str) -> None:
    vms = [Vm("a", {"mem": 2}, "n1"), Vm("b", {"mem": 2}, "n1")]
    vms += [Vm("gone", {"mem": 2}, None, VmState.KILLED), Vm("nap", {"mem": 2}, "n4", VmState.SLEEPING)]
    solution = solve(Problem(Cluster.of([Node(name, {"mem": 8}) for name in HOSTS], vms), rules))
    assert why in solution.reasons[0]


def test_without_a_rule_the_objective_is_the_reason_where_moves_can_better_it() -> None:
    (reason,) = told(objective=Objective.NODES_USED, a="n1", b="n2")
    assert reason == "for a lower nodes used"


def test_the_ban_of_an_unfit_host_reads_as_a_sentence() -> None:
    cluster = Cluster.of([Node(n, {"mem": 8}) for n in ("n1", "n2", "w")], [Vm("a", {"mem": 2}, "n1")])
    rules = (discrete("offline", "", "n1"), discrete("ban", "a", "w", label="w is a witness"))
    (reason,) = (step.reason for step in solve(Problem(cluster, rules)).plan.actions if step.action.vm)
    assert reason.endswith("n2 is the only node allowed, as w is a witness")
