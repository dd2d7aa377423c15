"""Which hosts can be lost, held against a search of all placements that knows nothing of the solver."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import product
from random import Random

import pytest

from lucos.common.errors import InputError
from lucos.model import Constraint, VmState
from lucos.model.vm.exposure import Exposure
from lucos.placement import Cluster, Node, Problem, Vm, write_problem
from lucos.placement.losses.live import live_losses
from lucos.placement.losses.survival import Move, cases_of, losses

Places = dict[str, str]
ADVISED = 25


def holds(problem: Problem, places: Places) -> bool:
    """Whether the VMs that have a place have room, and keep their rules."""
    cluster = problem.cluster
    for name, node in cluster.nodes.items():
        guests = [cluster.vms[vm].demand for vm, at in places.items() if at == name]
        for resource, has in node.capacity.items():
            shared = (r.amount for r in problem.constraints if (r.kind, r.resource) == ("overbook", resource))
            amounts = [demand[resource] for demand in guests]
            if sum(amounts) > has * min(shared, default=1) or max(amounts, default=0) > has:
                return False
    return all(keeps(rule, places) for rule in problem.constraints)


def keeps(rule: Constraint, places: Places) -> bool:
    used = [places[vm] for vm in rule.vms if vm in places]
    return {
        "spread": len(set(used)) == len(used),
        "gather": len(set(used)) <= 1,
        "fence": set(used) <= set(rule.nodes),
        "ban": not set(used) & set(rule.nodes),
        "among": any(set(used) <= set(group) for group in rule.groups),
        "lonely": not any(at in used for vm, at in places.items() if vm not in rule.vms),
        "runningCapacity": sum(at in rule.nodes for at in places.values()) <= rule.amount,
        "overbook": True,
    }[rule.kind]


def drawn(seed: int) -> tuple[Problem, Places]:
    """A cluster in which everything holds."""
    random = Random(seed)
    names = [f"h{n}" for n in range(random.randint(2, 4))]
    nodes = [
        Node(name, {"cpu": random.choice((4, 6, 8)), "memory": random.choice((8, 10, 12))}) for name in names
    ]
    rules = [Constraint("overbook", nodes=tuple(names), resource="cpu", amount=2)] * (seed % 3 == 0)
    vms, places = list[Vm](), Places()
    for n in range(random.randint(3, 8)):
        vm = Vm(f"v{n}", {"cpu": random.randint(1, 5), "memory": random.randint(1, 6)}, random.choice(names))
        if holds(Problem(Cluster.of(nodes, [*vms, vm]), tuple(rules)), places | {vm.name: vm.node or ""}):
            vms.append(vm)
            places[vm.name] = vm.node or ""
    for _ in range(random.randint(0, 6) if len(vms) > 1 else 0):
        some, hosts = tuple(random.sample([*places], 2)), tuple(random.sample(names, random.randint(1, 2)))
        rule = random.choice(
            (
                *(Constraint(kind, some, continuous=False) for kind in ("spread", "gather", "lonely")),
                *(Constraint(kind, some[:1], hosts) for kind in ("fence", "ban")),
                Constraint("among", some, groups=(tuple(names[:1]), tuple(names[1:]))),
                Constraint("runningCapacity", nodes=hosts, amount=3, continuous=False),
            )
        )
        rules += [rule] * keeps(rule, places)
    return Problem(Cluster.of(nodes, vms), tuple(rules)), places


def results(problem: Problem, fixed: Places, free: list[str], hosts: list[str]) -> Iterator[Places]:
    """Every way in which the `free` VMs go to `hosts`; "" is none."""
    for chosen in product(hosts, repeat=len(free)):
        places = fixed | {vm: host for vm, host in zip(free, chosen, strict=True) if host}
        if holds(problem, places):
            yield places


def fewest_stranded(problem: Problem, places: Places, lost: str) -> int:
    others = [name for name in problem.cluster.nodes if name != lost]
    fixed = {vm: at for vm, at in places.items() if at != lost}
    return len(places) - max(map(len, results(problem, fixed, [*places.keys() - fixed], [*others, ""])))


def test_losing_one_host_agrees_with_exhaustive_search(request: pytest.FixtureRequest) -> None:
    verdicts = Counter[bool]()
    for seed in range(request.config.getoption("--loss-clusters", 150)):
        problem, places = drawn(seed)
        for loss in losses(problem, cases_of(problem.cluster, "1"), advised=0):
            assert (len(loss.stranded), loss.proved) == (fewest_stranded(problem, places, loss.name), True), (
                seed
            )
            verdicts[bool(loss.stranded)] += 1
    print(f"{verdicts[False]} losses can be borne, {verdicts[True]} cannot")
    assert min(verdicts[True], verdicts[False]) > verdicts.total() / 5


def test_the_moves_are_the_fewest_that_help(request: pytest.FixtureRequest) -> None:
    helped = 0
    for seed in range(request.config.getoption("--loss-clusters", 150) // 30 + ADVISED):
        problem, places = drawn(seed)
        for loss in losses(problem, cases_of(problem.cluster, "1")):
            others = [name for name in problem.cluster.nodes if name != loss.name]
            ends = results(problem, {}, [*places], others) if loss.stranded else ()
            needed = [sum(at not in (loss.name, end[vm]) for vm, at in places.items()) for end in ends]
            if not loss.moves:
                assert not needed or min(needed) > 1 or "among" in str(problem.constraints), seed
                continue
            moved = dict(places)
            for move in loss.moves:
                moved[move.vm] = move.destination
            assert fewest_stranded(problem, moved, loss.name) == 0, seed
            assert len(loss.moves) == min(needed), seed
            helped += 1
    assert helped


def small(*rules: Constraint, down: str = "", **vms: tuple[str, float]) -> Problem:
    nodes = [Node(name, {"memory": 10}, name != down, name[0]) for name in ("a1", "a2", "b1")]
    guests = [Vm(name, {"memory": memory}, node) for name, (node, memory) in vms.items()]
    return Problem(Cluster.of(nodes, guests), rules)


def stranded(problem: Problem, what: str) -> dict[str, list[str]]:
    return {
        loss.name: [*loss.stranded] for loss in losses(problem, cases_of(problem.cluster, what), advised=0)
    }


def test_a_large_vm_fits_after_one_move() -> None:
    problem = small(big=("a1", 8), x=("a2", 4), y=("b1", 3))
    (loss,) = losses(problem, cases_of(problem.cluster, "a1"))
    assert loss.stranded == {"big": "it needs 8 memory, and b1 has the most left, 7"}
    assert loss.moves in ((Move("x", "a2", "b1"),), (Move("y", "b1", "a2"),))
    assert (loss.fewest, loss.remark) == (True, "")


def test_pairs_and_sites_are_lost_together() -> None:
    problem = small(Constraint("fence", ("x",), ("a1", "a2")), x=("a1", 2), y=("b1", 3))
    assert stranded(problem, "2") == {"a1 and a2": ["x"], "a1 and b1": [], "a2 and b1": []}
    assert stranded(problem, "site") == {"site a": ["x"], "site b": []}
    with pytest.raises(InputError, match="there is no host or site 'c'") as caught:
        cases_of(problem.cluster, "a1,c")
    assert "a1, a2, b1, a, b" in caught.value.hint


def test_the_vms_of_a_host_that_is_down_need_room_too() -> None:
    assert stranded(small(down="b1", x=("b1", 6), y=("a1", 5)), "1") == {"a1": ["y"], "a2": ["x"]}


def test_a_running_luc_needs_data_and_its_registry() -> None:
    cluster = write_problem(small(alone=("a1", 1), safe=("a1", 1), plain=("b1", 1))).decode()
    copies = {"alone": (("a1", "a2"), ("a1",)), "safe": (("a1", "a2"),)}
    exposure = Exposure(cluster, waiting=("plain",), copies=copies, keepers=("a1", "a2", "b1"))
    found = {loss.name: [*loss.stranded] for loss in live_losses(exposure, "1")}
    assert found == {"a1": ["alone"], "a2": [], "b1": ["plain"]}
    assert not next(live_losses(exposure, "b1", all_vms=False)).stranded
    assert "loses its quorum" in next(live_losses(exposure, "a2,b1")).stranded["safe"]


@pytest.mark.parametrize(
    ("memory", "why"), [(5, {}), (7, {"x": "it needs 7 memory, and b has the most left, 6"})]
)
def test_a_paused_vm_restarts_and_keeps_its_room(memory: int, why: dict[str, str]) -> None:
    nodes = [Node(name, {"memory": 10}) for name in "ab"]
    vms = [Vm("x", {"memory": memory}, "a", VmState.PAUSED), Vm("y", {"memory": 4}, "b", VmState.PAUSED)]
    problem = Problem(Cluster.of(nodes, vms))
    (loss,) = losses(problem, cases_of(problem.cluster, "a"), advised=0)
    assert loss.stranded == why


def test_a_fence_that_leaves_no_host_is_blamed_alone() -> None:
    rules = Constraint("spread", ("x", "y")), Constraint("fence", ("x",), ("a1",))
    problem = small(*rules, x=("a1", 1), y=("a2", 1))
    (loss,) = losses(problem, cases_of(problem.cluster, "a1"), advised=0)
    assert "fence" in loss.stranded["x"]
    assert "spread" not in loss.stranded["x"]
