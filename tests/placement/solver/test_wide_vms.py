"""Overbooking lets VMs share a node, and gives none of them more than the node has."""

from __future__ import annotations

import json

import pytest

from lucos.common.errors import InputError
from lucos.model import Constraint, Migrate, Plan, PlannedAction
from lucos.placement import Cluster, Node, Problem, Status, Vm, check, load, solve

SHARED = Constraint("overbook", nodes=("old", "tiny", "busy"), resource="cpu", amount=8)


def problem(*drained: str) -> Problem:
    nodes = [Node("old", {"cpu": 4}), Node("tiny", {"cpu": 2}), Node("busy", {"cpu": 8})]
    vms = [Vm("wide", {"cpu": 6}, "old"), *(Vm(f"v{n}", {"cpu": 1}, "busy") for n in range(40))]
    drains = [Constraint("drain", nodes=drained, continuous=False)] * bool(drained)
    return Problem(Cluster.of(nodes, vms), (SHARED, *drains))


def test_a_vm_enters_no_node_that_is_narrower_and_may_stay_on_one() -> None:
    assert not solve(problem()).plan.actions
    assert [step.action for step in solve(problem("old")).plan.actions] == [Migrate("wide", "old", "busy")]


def test_the_checker_and_the_proof_name_the_narrow_node() -> None:
    move = PlannedAction(number=0, action=Migrate("wide", "old", "tiny"), start_s=0, end_s=1)
    assert [fault.text for fault in check(problem(), Plan((move,)))] == [
        "wide needs 6 cpu, and tiny has 2 in all"
    ]
    nodes = [Node("old", {"cpu": 8}), Node("tiny", {"cpu": 2}), Node("busy", {"cpu": 4})]
    solution = solve(Problem(Cluster.of(nodes, [Vm("wide", {"cpu": 6}, "old")]), problem("old").constraints))
    assert solution.status is Status.INFEASIBLE
    assert "wide of 6 cpu must run, and tiny, busy have 4 cpu at most" in solution.reasons[0]


@pytest.mark.parametrize(
    ("change", "values"),
    [
        ({"vms": [{"name": "v", "demand": {}, "state": "on"}]}, "running"),
        ({"objective": ["cheap"]}, "makespan"),
        ({"vms": [{"name": "v", "demand": {}, "node": "elsewhere"}]}, "n1"),
        ({"vms": [{"name": "v", "demand": {"cores": 1}, "node": "n1"}]}, "cpu"),
        ({"ongoing": [{"number": 0, "action": {"type": "fly"}, "start_s": 0, "end_s": 1}]}, "migrate"),
    ],
)
def test_an_error_about_a_value_lists_those_that_there_are(change: dict[str, object], values: str) -> None:
    value = {"nodes": [{"name": "n1", "capacity": {"cpu": 1}}], "vms": []} | change
    with pytest.raises(InputError) as caught:
        load(json.dumps({"lucos": 1, "type": "PlacementProblem", "value": value}).encode())
    assert values in f"{caught.value.message} {caught.value.hint}".partition("there are")[2]
