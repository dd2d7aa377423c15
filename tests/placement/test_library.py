"""The library as a script uses it: with files, texts and a cluster of which some VMs are off."""

from __future__ import annotations

import inspect
from pathlib import Path

import pytest

import lucos.placement
from lucos.common.errors import InputError
from lucos.model import Constraint, VmState, to_json
from lucos.placement import (
    Cluster,
    Node,
    Objective,
    Problem,
    Status,
    Vm,
    check,
    load,
    load_plan,
    solve,
    with_rules,
    write_plan,
    write_problem,
)

NODES = [Node("h1", {"memory": 10}), Node("h2", {"memory": 10})]


def test_a_cron_job_plans_from_files(tmp_path: Path) -> None:
    file, rules = tmp_path / "cluster.json", tmp_path / "site.plasma"
    file.write_bytes(write_problem(Problem(Cluster.of(NODES, [Vm("a", {"memory": 4}, "h1")]))))
    rules.write_text(">> drain({@h1});\n")
    problem = with_rules(load(str(file)), str(rules))
    solution = solve(problem)
    assert [step.action.vm for step in solution.plan.actions] == ["a"]
    for written in (to_json(solution.plan), write_plan(solution.plan, problem, solution)):
        assert load_plan(written, problem) == solution.plan


def test_texts_mean_what_they_mean_in_json() -> None:
    vms = [Vm("a", {"memory": 8}, "h1", "running"), Vm("b", {"memory": 8}, "h1", "running")]  # type: ignore[arg-type]
    problem = Problem(Cluster.of(NODES, vms), objective="migrations")  # type: ignore[arg-type]
    assert problem.objective == (Objective.MIGRATIONS,)
    solution = solve(problem)
    assert (solution.status, solution.values) == (Status.OPTIMAL, (1.0,))
    with pytest.raises(InputError, match="VM c: state is 'runing'") as error:
        Vm("c", {}, "h1", "runing")  # type: ignore[arg-type]
    assert "'running'" in error.value.hint
    with pytest.raises(InputError, match="objective is 'moves'"):
        Problem(Cluster(), objective=("moves",))  # type: ignore[arg-type]


def test_vms_that_are_off_hold_nothing_where_they_were() -> None:
    """Their host may even be full, or drained; one that is to run may start on another."""
    off = [Vm(name, {"memory": 9}, "h1", VmState.READY) for name in ("template", "old")]
    cluster = Cluster.of(NODES, [Vm("a", {"memory": 9}, "h1"), *off])
    assert check(Problem(cluster), solve(Problem(cluster)).plan) == []
    drain = Constraint("drain", nodes=("h1",), continuous=False)
    run = Constraint("running", ("old",), continuous=False)
    assert len(solve(Problem(cluster, (drain,))).plan.actions) == 1
    (boot,) = solve(Problem(cluster, (run,))).plan.actions
    assert getattr(boot.action, "node", "") == "h2"


def test_help_lists_what_the_library_offers() -> None:
    shown = {name for name, _ in inspect.getmembers(lucos.placement)}
    assert shown >= set(lucos.placement.__all__)
