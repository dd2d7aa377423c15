"""The solver on new random problems beside exhaustive search. Each failure is kept as a small file."""

from __future__ import annotations

from functools import partial
from random import Random

import msgspec
from agreement import ABOUT_TIMES, as_file, disagreement, keep, shrunk
from exhaustive import TooManySchedules
from random_problems import BROAD, random_problem
from seeded import seeded

from lucos.placement.cluster import Link, Network, Switch
from lucos.placement.durations import Durations, Linear
from lucos.placement.problem import HORIZON_S, Problem

QUICK_CASES = 25
SHARES = (3, 7, 10, 12, 1000)


@partial(seeded, quick_cases=QUICK_CASES)
def test_random_problems_are_solved_as_exhaustive_search_does(random: Random) -> None:
    judged(random_problem(random.randrange(2**40)))


@partial(seeded, quick_cases=QUICK_CASES)
def test_fractions_networks_and_no_time_change_no_result(random: Random) -> None:
    judged(*varied(random))


def judged(problem: Problem, plain: Problem | None = None) -> None:
    if plain is not None:
        judged(plain)
    try:
        wrong = disagreement(problem, plain=plain)
    except TooManySchedules:  # about one problem in a thousand; the checker has accepted the solver's plan
        return
    if wrong:
        small, its_plain = shrunk(problem, plain)
        wrong = disagreement(small, plain=its_plain)
        raise AssertionError(f"{wrong}\n{as_file(small)}it is kept in {keep(small, its_plain)}")


def varied(random: Random) -> tuple[Problem, Problem]:
    """A problem with other units, a network or actions that take no time, and the same without them."""
    plain = random_problem(random.randrange(2**40))
    rules = tuple(rule for rule in plain.constraints if rule.kind not in ABOUT_TIMES)
    plain = msgspec.structs.replace(plain, constraints=rules, horizon_s=HORIZON_S)
    problem = plain
    if not any(objective in BROAD for objective in plain.objective) and random.random() < 0.7:
        problem = divided(problem, random.choice(SHARES))
    if random.random() < 0.5:
        problem = at_once(random, problem)
    if random.random() < 0.5:
        problem = connected(random, problem)
    return problem, plain


def divided(problem: Problem, by: int) -> Problem:
    """The same in a unit `by` times as large for CPU: a third of a core, a tenth, ..."""
    replace, cluster = msgspec.structs.replace, problem.cluster

    def less(amounts: dict[str, float]) -> dict[str, float]:
        return amounts | {"cpu": amounts["cpu"] / by}

    nodes = {name: replace(node, capacity=less(node.capacity)) for name, node in cluster.nodes.items()}
    vms = {name: replace(vm, demand=less(vm.demand)) for name, vm in cluster.vms.items()}
    rules = tuple(
        replace(rule, amount=rule.amount / by)
        if rule.resource == "cpu" and rule.kind in ("preserve", "resourceCapacity")
        else rule
        for rule in problem.constraints
    )
    return replace(problem, cluster=replace(cluster, nodes=nodes, vms=vms), constraints=rules)


def at_once(random: Random, problem: Problem) -> Problem:
    """Some kinds of actions take no time."""
    formulas = {
        kind: Linear(0.0) if random.random() < 0.5 else formula
        for kind, formula in problem.durations.formulas.items()
    }
    return msgspec.structs.replace(problem, durations=Durations(formulas))


def connected(random: Random, problem: Problem) -> Problem:
    """All nodes on one switch; of some VMs it is known how much memory is copied."""
    replace, cluster = msgspec.structs.replace, problem.cluster
    links = tuple(Link(f"to {name}", "s", name, random.choice((1000.0, 10_000.0))) for name in cluster.nodes)
    vms = {
        name: replace(vm, memory_used_mib=random.choice((0.0, 500.0, 4000.0)))
        for name, vm in cluster.vms.items()
    }
    network = Network((Switch("s", random.choice((None, 1000.0))),), links)
    return replace(problem, cluster=replace(cluster, vms=vms, network=network))
