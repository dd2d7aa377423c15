"""What `solve` answers, told as stories: known failures of others, swaps on full nodes, reasons, budgets."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
import pytest

from lucos.common.errors import InputError
from lucos.model import (
    Boot,
    BootNode,
    Constraint,
    Migrate,
    Plan,
    PlannedAction,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    VmState,
)
from lucos.placement.cluster import Cluster, Link, Network, Node, Switch, Vm
from lucos.placement.durations import Durations, Linear
from lucos.placement.objectives import values_of
from lucos.placement.problem import Budget, Capacity, Objective, Problem, Solution, Status
from lucos.placement.solver.solve import solve
from lucos.placement.verification.checker import check, check_orders

SMALL = Budget(work=2.0)


def problem(
    nodes: dict[str, float],
    vms: dict[str, tuple[float, str | None]],
    *rules: Constraint,
    objective: Iterable[Objective] = (Objective.SUM_OF_ENDS,),
) -> Problem:
    """Nodes by capacity, VMs by demand and node (None: ready), of one resource."""
    state = {None: VmState.READY}
    cluster = Cluster.of(
        [Node(name, {"cpu": amount}) for name, amount in nodes.items()],
        [Vm(v, {"cpu": need}, on, state.get(on, VmState.RUNNING)) for v, (need, on) in vms.items()],
    )
    return Problem(cluster, rules, tuple(objective))


def running(*vms: str) -> Constraint:
    return Constraint("running", vms, continuous=False)


def moves(solution: Solution) -> list[str]:
    """`V1: N1 -> N2` and `V5 boots on N1`, in order of their start."""
    texts = []
    for step in sorted(solution.plan.actions, key=lambda step: (step.start_s, step.action.vm)):
        match step.action:
            case Migrate(vm=vm, source=source, destination=destination):
                texts.append(f"{vm}: {source} -> {destination}")
            case Boot(vm=vm, node=node):
                texts.append(f"{vm} boots on {node}")
            case other:
                texts.append(f"{type(other).__name__} {other.vm}")
    return texts


def holds(asked: Problem, solution: Solution) -> bool:
    """Accepted by both judges, and worth what the solution says."""
    assert values_of(asked, solution.plan) == pytest.approx(solution.values)
    return not check(asked, solution.plan) and not check_orders(asked, solution.plan)


def test_a_satisfied_cluster_is_left_alone() -> None:
    asked = problem({"N1": 4, "N2": 4}, {"A": (2, "N1"), "B": (2, "N1")}, Constraint("ban", ("A",), ("N2",)))
    solution = solve(asked)
    assert (solution.status, solution.plan, solution.values) == (Status.OPTIMAL, Plan(), (0.0,))


def test_an_overload_is_relieved_by_one_move_and_says_why() -> None:
    asked = problem(
        {"N1": 10, "N2": 10, "N3": 10},
        {"A": (6, "N1"), "B": (5, "N1"), "C": (1, "N1"), "D": (3, "N2"), "E": (7, "N3")},
        Constraint("fence", ("A", "B", "C"), ("N1", "N2"), label="f3"),
    )
    solution = solve(asked)
    assert solution.status is Status.OPTIMAL
    assert moves(solution) == ["B: N1 -> N2"] or moves(solution) == ["A: N1 -> N2"]
    (step,) = solution.plan.actions
    assert step.reason == "N1 lacked 2 cpu; N2 is the only node allowed by fence f3"
    assert holds(asked, solution)


def test_room_for_a_newcomer_is_made_by_a_move() -> None:
    """BtrPlace's case 362: V5 must run on N1, which has room for it only when a small VM goes to N2."""
    asked = problem(
        {"N1": 10, "N2": 10},
        {"V1": (2, "N1"), "V2": (2, "N1"), "V3": (2, "N1"), "V4": (5, "N2"), "V5": (5, None)},
        running("V5"),
        Constraint("fence", ("V5",), ("N1",)),
    )
    solution = solve(asked)
    assert solution.status is Status.OPTIMAL
    assert sorted(moves(solution))[-1] == "V5 boots on N1"
    assert len(moves(solution)) == 2
    assert holds(asked, solution)


def test_a_full_cluster_is_proved_full() -> None:
    """BtrPlace's case 307: four nodes exactly full of 100 VMs of 2 GB, and one more VM."""
    vms = {f"V{i}": (2.0, f"N{i % 4}") for i in range(100)}
    asked = problem({f"N{i}": 50 for i in range(4)}, {**vms, "V100": (2.0, None)}, running("V100"))
    solution = solve(asked)
    assert solution.status is Status.INFEASIBLE
    assert solution.core is not None
    assert solution.core.constraints == (running("V100"),)
    assert sorted(solution.core.capacities, key=str) == [Capacity(f"N{i}", "cpu") for i in range(4)]
    assert "V100" in solution.reasons[0]


SWAP = {"A": (4.0, "N1"), "B": (4.0, "N2")}
CROSS = (
    Constraint("ban", ("A",), ("N1",), continuous=False),
    Constraint("ban", ("B",), ("N2",), continuous=False),
)


def test_a_swap_on_full_nodes_goes_over_a_pivot() -> None:
    asked = problem(
        {"N1": 4, "N2": 4, "N3": 4}, SWAP, *CROSS, Constraint("fence", ("A", "B"), ("N1", "N2"), False)
    )
    solution = solve(asked, SMALL)
    assert solution.status is Status.FEASIBLE
    assert len(solution.plan.actions) == 3
    assert holds(asked, solution)


def swap_beside_a_spare(rule: str, *, online: bool) -> Problem:
    """Two VMs that may not be suspended swap their full hosts, and `rule` switches a third host."""
    nodes = [Node("N1", {"cpu": 2}), Node("N2", {"cpu": 2}), Node("spare", {"cpu": 2}, online)]
    vms = [Vm(name, {"cpu": 2}, host, never_suspended=True) for name, host in (("A", "N1"), ("B", "N2"))]
    rules = (
        Constraint("fence", ("A",), ("N2",), continuous=False),
        Constraint("fence", ("B",), ("N1",), continuous=False),
        Constraint(rule, nodes=("spare",), continuous=False),
    )
    return Problem(Cluster.of(nodes, vms), rules)


@pytest.mark.parametrize(("rule", "online"), [("offline", True), ("online", False)])
def test_a_host_that_the_plan_switches_is_a_pivot_while_it_is_on(rule: str, online: bool) -> None:
    asked = swap_beside_a_spare(rule, online=online)
    solution = solve(asked, SMALL)
    assert solution.solved
    assert holds(asked, solution)
    assert sum("spare" in move for move in moves(solution)) == 2


@pytest.mark.parametrize("objective", [Objective.MIGRATIONS, Objective.SUM_OF_ENDS, Objective.MAKESPAN])
@pytest.mark.parametrize(
    ("state", "action"),
    [
        (VmState.RUNNING, Migrate("W", "spare", "N3")),
        (VmState.RUNNING, Shutdown("W", "spare")),
        (VmState.SLEEPING, Resume("W", "N3", "spare")),
    ],
)
def test_a_host_shuts_down_after_the_action_that_is_emptying_it(state, action, objective) -> None:
    nodes = [Node("N3", {"cpu": 2}), Node("spare", {"cpu": 2})]
    asked = Problem(
        Cluster.of(nodes, [Vm("W", {"cpu": 1}, "spare", state)]),
        (Constraint("offline", nodes=("spare",), continuous=False),),
        (objective,),
        ongoing=(PlannedAction(0, action, end_s=40.0),),
    )
    solution = solve(asked, SMALL)
    assert holds(asked, solution)
    assert [(step.action, step.start_s) for step in solution.plan.actions] == [
        (ShutdownNode(node="spare"), 40.0)
    ]
    assert not solution.stats.get("refused_plans")


@pytest.mark.parametrize("objective", [Objective.MIGRATIONS, Objective.SUM_OF_ENDS])
@pytest.mark.parametrize("order", ["serialize", "precedence"])
def test_an_ordered_action_waits_for_the_ongoing_one(order, objective) -> None:
    rules = (Constraint("ban", ("A", "B"), ("N1",), continuous=False), Constraint(order, ("A", "B")))
    asked = problem({"N1": 2, "N2": 2}, {"A": (1, "N1"), "B": (1, "N1")}, *rules, objective=(objective,))
    asked = msgspec.structs.replace(asked, ongoing=(PlannedAction(0, Migrate("A", "N1", "N2"), end_s=40.0),))
    solution = solve(asked, SMALL)
    assert holds(asked, solution)
    assert [(step.action.vm, step.start_s) for step in solution.plan.actions] == [("B", 40.0)]


@pytest.mark.parametrize(("rule", "action"), [("offline", BootNode), ("online", ShutdownNode)])
def test_a_rule_against_an_ongoing_power_action_is_refused_by_name(rule, action) -> None:
    ongoing = (PlannedAction(0, action(node="spare"), end_s=4.0),)
    asked = msgspec.structs.replace(swap_beside_a_spare(rule, online=action is ShutdownNode), ongoing=ongoing)
    with pytest.raises(InputError, match=f"{rule} spare: the node is .*; solve again"):
        solve(asked, SMALL)


def test_a_host_that_is_already_shutting_down_is_no_pivot() -> None:
    ongoing = (PlannedAction(0, ShutdownNode(node="spare"), end_s=600.0),)
    asked = msgspec.structs.replace(swap_beside_a_spare("offline", online=True), ongoing=ongoing)
    solution = solve(asked, SMALL)
    assert not solution.solved
    assert not solution.stats.get("refused_plans")


def test_a_swap_with_no_room_anywhere_suspends_one() -> None:
    asked = problem({"N1": 4, "N2": 4}, SWAP, *CROSS)
    solution = solve(asked, SMALL)
    assert solution.status is Status.FEASIBLE
    assert {type(step.action).__name__ for step in solution.plan.actions} == {"Suspend", "Resume", "Migrate"}
    assert holds(asked, solution)


def network(*nodes: str) -> Network:
    """All on one switch, by links of 1 Gbit/s."""
    return Network((Switch("S"),), tuple(Link(f"to {n}", "S", n, 1000.0) for n in nodes))


def changed(asked: Problem, durations: Durations, memory_used_mib: float, wires: Network | None) -> Problem:
    """The problem with other durations, memory to copy in each VM, and a network."""
    replace, cluster = msgspec.structs.replace, asked.cluster
    vms = {name: replace(vm, memory_used_mib=memory_used_mib) for name, vm in cluster.vms.items()}
    return replace(asked, cluster=replace(cluster, vms=vms, network=wires), durations=durations)


@pytest.mark.parametrize("migrate_s", [0.0, 0.0001, 1.0])
@pytest.mark.parametrize("memory_used_mib", [0.0, 1000.0])
@pytest.mark.parametrize("wires", [None, network("N1", "N2")])
def test_a_swap_is_the_same_whatever_migrations_take(
    migrate_s: float, memory_used_mib: float, wires: Network | None
) -> None:
    durations = Durations({"migrate": Linear(migrate_s)})
    asked = changed(problem({"N1": 4, "N2": 4}, SWAP, *CROSS), durations, memory_used_mib, wires)
    solution = solve(asked, SMALL)
    assert [type(step.action) for step in solution.plan.actions] == [Suspend, Migrate, Resume]
    assert holds(asked, solution)
    assert solution.bounds <= solution.values


def test_what_the_network_cannot_tell_the_formula_does() -> None:
    empty = Constraint("drain", nodes=("N1",), continuous=False)
    plain = problem({"N1": 4, "N2": 4}, {"A": (4, "N1")}, empty)
    asked = changed(plain, Durations({"migrate": Linear(7.0)}), 0.0, network("N1", "N2"))
    assert solve(asked).plan.makespan_s == 7


def test_a_plan_lasts_as_long_as_it_needs_or_says_which_limit_it_misses() -> None:
    empty = Constraint("drain", nodes=("N1",), continuous=False)
    plain = problem({"N1": 4, "N2": 4}, {"A": (4, "N1")}, empty)
    asked = msgspec.structs.replace(plain, durations=Durations({"migrate": Linear(90_000.0)}))
    assert solve(asked).plan.makespan_s == 90_000
    (reason,) = solve(msgspec.structs.replace(asked, horizon_s=3600.0)).reasons
    assert "A would be done at 90000 s, after horizon_s, 3600 s" in reason


@pytest.mark.parametrize("mode", [True, False])
def test_a_swap_against_anti_affinity_never_puts_them_together(mode: bool) -> None:
    asked = problem(
        {"N1": 9, "N2": 9, "N3": 9}, SWAP, *CROSS, Constraint("spread", ("A", "B"), continuous=mode)
    )
    solution = solve(asked, SMALL)
    assert solution.solved
    assert holds(asked, solution)


def test_two_arrivals_wait_for_the_leaver() -> None:
    """Each of them fits beside the leaver, both do not."""
    asked = problem(
        {"N1": 4, "N2": 4, "N3": 4, "N4": 4},
        {"L": (2.0, "N1"), "A": (2.0, "N2"), "B": (2.0, "N3")},
        Constraint("fence", ("A", "B"), ("N1",), continuous=False),
    )
    solution = solve(asked, SMALL)
    assert solution.status is Status.OPTIMAL
    ends = {step.action.vm: step.start_s for step in solution.plan.actions}
    assert set(ends) == {"L", "A", "B"}
    assert max(ends["A"], ends["B"]) >= 1.0
    assert holds(asked, solution)


def test_contradicting_rules_are_the_core() -> None:
    asked = problem(
        {"N1": 9, "N2": 9},
        {"A": (1, "N1"), "B": (1, "N2"), "C": (1, "N2")},
        Constraint("gather", ("A", "B"), continuous=False),
        Constraint("spread", ("A", "B"), continuous=False),
        Constraint("ban", ("C",), ("N1",)),
    )
    solution = solve(asked)
    assert solution.status is Status.INFEASIBLE
    assert solution.core is not None
    assert [rule.kind for rule in solution.core.constraints] == ["gather", "spread"]
    assert solution.core.capacities == ()


def test_a_soft_rule_gives_way_and_costs_its_weight() -> None:
    rules = (Constraint("gather", ("A", "B"), continuous=False), Constraint("spread", ("A", "B"), weight=5))
    asked = problem({"N1": 9, "N2": 9}, {"A": (1, "N1"), "B": (1, "N2")}, *rules)
    solution = solve(asked)
    assert solution.status is Status.OPTIMAL
    assert solution.values == (5.0, 1.0)
    soft_first = solve(msgspec.structs.replace(asked, constraints=rules[1:]))
    assert soft_first.values == (0.0, 0.0)


def test_consolidation_uses_the_fewest_nodes() -> None:
    vms = {f"V{i}": (2.0, f"N{i}") for i in range(6)}
    objective = (Objective.NODES_USED, Objective.MIGRATIONS)
    solution = solve(problem({f"N{i}": 6 for i in range(6)}, vms, objective=objective))
    assert solution.status is Status.OPTIMAL
    assert solution.values == (2.0, 4.0)


def test_the_same_work_and_seed_give_the_same_plan() -> None:
    nodes = {f"N{i}": 10.0 for i in range(12)}
    vms = {f"V{i}": (1.0 + i % 4, f"N{i % 5}") for i in range(40)}
    asked = problem(nodes, vms, objective=(Objective.BALANCE, Objective.MIGRATIONS))
    one, two = (solve(asked, Budget(work=0.15, seed=7)) for _ in range(2))
    assert (one.plan, one.values, one.bounds, one.status) == (two.plan, two.values, two.bounds, two.status)
    assert holds(asked, one)


def test_the_budget_ends_with_the_best_plan_so_far() -> None:
    nodes = {f"N{i}": 100.0 for i in range(40)}
    vms = {f"V{i}": (7.0 + i * 13 % 23, f"N{i % 20}") for i in range(120)}
    asked = problem(nodes, vms, objective=(Objective.BALANCE,))
    short = solve(asked, Budget(work=0.01))
    long = solve(asked, Budget(work=0.3))
    assert short.solved
    assert long.values <= short.values
    assert short.bounds <= long.values


def test_bad_problems_are_input_errors() -> None:
    with pytest.raises(InputError, match="N9"):
        solve(problem({"N1": 1}, {"A": (1, "N1")}, Constraint("ban", ("A",), ("N9",))))


def test_repair_alone_gives_each_replica_a_rack() -> None:
    nodes = {f"N{number}": 4.0 for number in range(1, 7)}
    racks = (("N1", "N2"), ("N3", "N4"), ("N5", "N6"))
    replicas = Constraint("splitAmong", sets=(("A1", "A2"), ("B1", "B2")), groups=racks, continuous=False)
    vms = {"A1": "N1", "A2": "N3", "B1": "N2", "B2": "N4"}
    asked = problem(nodes, {vm: (1.0, node) for vm, node in vms.items()}, replicas)
    assert holds(asked, solve(asked, Budget(work=0.0)))
