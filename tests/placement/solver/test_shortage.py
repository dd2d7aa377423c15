"""Plans that may overload nodes: they spread the shortage, and keep memory and rules."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec.structs import replace
from random_problems import random_problem

from lucos.common.errors import InputError
from lucos.model import Configuration, Constraint, Instance, Node, Resources, VmSpec, VmState
from lucos.placement.live import CPU, problem_of
from lucos.placement.preparation import overload
from lucos.placement.preparation.overload import loads_after
from lucos.placement.problem import Budget, Objective, Problem
from lucos.placement.solver.solve import solve
from lucos.placement.verification.checker import check

FIRST_TRY = Budget(work=0.0)


def starting(
    hosts: dict[str, tuple[float, float]], cpu_pct: list[float], rules: Iterable[Constraint] = ()
) -> Problem:
    """VMs v0.. of 100 MiB are to start on hosts with so much CPU and memory."""
    nodes = {name: Node(name, Resources(*has)) for name, has in hosts.items()}
    vms = {
        f"v{n}": Instance(VmSpec(f"v{n}", "ve", "mini"), None, VmState.READY, Resources(wants, 100.0))
        for n, wants in enumerate(cpu_pct)
    }
    return problem_of(Configuration(nodes, vms), rules, overload=True)


def loads(problem: Problem) -> list[float]:
    solution = solve(problem, FIRST_TRY)
    assert solution.solved
    return list(loads_after(problem.cluster, solution.plan, CPU).values())


def test_hosts_bear_the_shortage_by_their_cpu_whatever_their_memory() -> None:
    assert loads(starting({"a": (100, 9000), "b": (300, 1000)}, [100] * 8)) == [200, 600]


def test_one_large_vm_does_not_excuse_an_uneven_rest() -> None:
    hosts = {"a": (100, 9000), "b": (100, 500), "c": (100, 500)}
    assert sorted(loads(starting(hosts, [800, 100, 100, 100, 100]))) == [200, 200, 800]


def test_memory_comes_first() -> None:
    assert loads(starting({"a": (100, 9000), "b": (300, 200)}, [100] * 8)) == [600, 200]


def test_too_many_preserved_vms_still_get_what_they_are_promised(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts, rule = (
        dict.fromkeys("ab", (100, 1000)),
        Constraint("preserve", ("v0", "v1"), resource=CPU, amount=50),
    )
    assert sorted(loads(starting(hosts, [50] * 5, [rule]))) == [100, 150]
    monkeypatch.setattr(overload, "FREE_MAX", 1)
    assert loads(starting(hosts, [50] * 4, [rule])) == [100, 100]
    assert not solve(starting(hosts, [50] * 5, [rule]), FIRST_TRY).solved


def test_nominal_amounts_name_nodes_that_have_the_resource() -> None:
    problem = replace(starting({"a": (100, 1000)}, [50]), nominal={CPU: {"z": 1.0}})
    with pytest.raises(InputError, match="no node z"):
        solve(problem)


def test_spreading_breaks_no_rule_and_costs_no_move() -> None:
    changed = 0
    for seed in range(150):
        problem = replace(random_problem(seed), objective=(Objective.MIGRATIONS,))
        nodes = problem.cluster.nodes
        resource = min(next(iter(nodes.values())).capacity)
        short = replace(problem, nominal={resource: {name: 1.0 + n % 3 for n, name in enumerate(nodes)}})
        plain, spread = solve(problem, FIRST_TRY), solve(short, FIRST_TRY)
        assert spread.solved == plain.solved, seed
        if spread.solved:
            assert not check(problem, spread.plan), seed
            assert spread.values <= plain.values, seed
            changed += spread.plan != plain.plan
    assert changed >= 3
