"""Sums that reach a limit to the last digit: on paper they fit, so solver and checkers say that they do."""

from __future__ import annotations

from fractions import Fraction
from random import Random

import pytest

from lucos.model import Constraint
from lucos.placement import Budget, Cluster, Node, Objective, Problem, Status, Vm, check, solve
from lucos.placement.verification.checker import check_orders

# Each draws an amount, with its least possible difference to another one.
PARTS = {
    "whole": (1, 1000),
    "fractions of two": (128, 1000),
    "thirds": (3, 30),
    "twelfths": (12, 100),
    "tenths": (10, 100),
    "four decimals": (10_000, 20_000),
    "bytes": (1, 10**12),
    "large with decimals": (100, 10**10),
}


def drawn(random: Random) -> tuple[list[Fraction], Fraction]:
    """Some amounts, and what they are all multiples of."""
    part, most = random.choice(list(PARTS.values()))
    return [Fraction(random.randint(1, most), part) for _ in range(random.randint(2, 9))], Fraction(1, part)


def full_node(amounts: list[Fraction], room: Fraction, *rules: Constraint) -> Problem:
    vms = [Vm(f"v{i}", {"size": float(amount)}, "n") for i, amount in enumerate(amounts)]
    return Problem(Cluster.of([Node("n", {"size": float(room)})], vms), rules)


def agrees(problem: Problem, *, fits: bool) -> None:
    """Whether the cluster may stay as it is, for solver and checkers."""
    solution = solve(problem, Budget(work=1.0, workers=1))
    assert solution.status is (Status.OPTIMAL if fits else Status.INFEASIBLE), problem
    assert solution.plan.actions == ()
    assert (check(problem, solution.plan) == []) is fits, problem
    assert (check_orders(problem, solution.plan) == []) is fits, problem


@pytest.mark.parametrize("seed", range(120))
def test_a_node_holds_what_adds_up_to_its_capacity_and_no_more(seed: int) -> None:
    amounts, least = drawn(Random(seed))
    agrees(full_node(amounts, sum(amounts)), fits=True)
    agrees(full_node(amounts, sum(amounts) - least), fits=False)


@pytest.mark.parametrize("seed", range(60))
def test_limits_that_rules_set_are_reached_exactly(seed: int) -> None:
    random = Random(seed)
    amounts, least = drawn(random)
    total = sum(amounts)
    for limit, fits in ((total, True), (total - least, False)):
        capped = Constraint("resourceCapacity", nodes=("n",), resource="size", amount=float(limit))
        agrees(full_node(amounts, 2 * total, capped), fits=fits)
        ratio = random.choice((Fraction(3), Fraction(5, 4), Fraction(29, 10)))
        sold = Constraint("overbook", nodes=("n",), resource="size", amount=float(ratio))
        agrees(full_node(amounts, limit / ratio, sold), fits=fits)


def test_nothing_fits_but_for_a_byte_of_a_petabyte() -> None:
    agrees(full_node([Fraction(10**15), Fraction(1)], Fraction(10**15 + 1)), fits=True)
    agrees(full_node([Fraction(10**15), Fraction(1)], Fraction(10**15)), fits=False)


def test_measured_amounts_without_a_common_unit_still_add_up() -> None:
    random = Random(5)
    for _ in range(40):
        parts = [random.random() * 10 for _ in range(6)]
        vms = [Vm(f"v{i}", {"size": part}, "n") for i, part in enumerate(parts)]
        problem = Problem(Cluster.of([Node("n", {"size": sum(parts)})], vms))
        assert solve(problem).status is Status.OPTIMAL
        assert check(problem, solve(problem).plan) == []


def test_a_share_kept_free_is_one_of_what_is_sold() -> None:
    """10 % of three times 0.7 cores leave 1.89: exactly what three VMs take."""
    nodes = [Node("old", {"cpu": 4}), Node("new", {"cpu": 0.7})]
    vms = [Vm("a", {"cpu": 0.63}, "old"), Vm("b", {"cpu": 0.63}, "new"), Vm("c", {"cpu": 0.63}, "new")]
    rules = (
        Constraint("drain", nodes=("old",), continuous=False),
        Constraint("overbook", nodes=("new",), resource="cpu", amount=3),
        Constraint("headroom", nodes=("new",), resource="cpu", amount=0.1, continuous=False),
    )
    problem = Problem(Cluster.of(nodes, vms), rules)
    solution = solve(problem)
    assert [step.action.vm for step in solution.plan.actions] == ["a"]
    assert check(problem, solution.plan) == []


def test_balance_is_the_same_in_mebibytes_and_in_bytes() -> None:
    def value(unit: int) -> tuple[float, ...]:
        nodes = [Node(f"n{i}", {"memory": 64.0 * unit}) for i in range(3)]
        vms = [Vm(f"v{i}", {"memory": 8.0 * unit}, "n0") for i in range(4)]
        return solve(Problem(Cluster.of(nodes, vms), objective=(Objective.BALANCE,))).values

    assert value(2**10) == pytest.approx(value(2**30), rel=1e-3)
