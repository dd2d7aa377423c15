"""Overloads that end by direct moves: the independent checker accepts these plans, which need no solver."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from lucos.model import Constraint, Instance, Migrate, Node, Plan, Platform, Resources, VmSpec, VmState
from lucos.placement.verification.checker import check
from lucos.resources.messages import Snapshot, VmView
from lucos.resources.repair_problem import POLICY, repair_problem
from lucos.resources.schedulers.dvms.direct import direct_moves


def host(name: str, *loads_pct: float, **spec: Any) -> Snapshot:
    """One core and memory for six VMs."""
    specs = [VmSpec(f"{name}.v{n}", name, "mini", memory_mib=100, **spec) for n in range(len(loads_pct))]
    vms = tuple(
        VmView(Instance(vm, name, VmState.RUNNING, Resources(load_pct, 100.0)), load_pct, "")
        for vm, load_pct in zip(specs, loads_pct, strict=True)
    )
    violation = "overloaded" if sum(loads_pct) > 100 else ""
    return Snapshot(0, Node(name, Resources(100.0, 600.0)), vms, Resources(), 0, violation)


def moves(*hosts: Snapshot) -> tuple[list[object], float] | None:
    direct = direct_moves({one.node.name: one for one in hosts}, POLICY, "a")
    return None if direct is None else ([step.action for step in direct.plan.actions], direct.needed_pct)


def test_one_vm_moves_to_where_both_hosts_are_least_uneven() -> None:
    assert moves(host("a", 60, 40, 5), host("b", 45), host("c", 30)) == ([Migrate("a.v1", "a", "c")], 0.0)


def test_a_host_that_cannot_be_relieved_leaves_the_room_to_others() -> None:
    found = moves(host("a", 60, 55, 10), host("b", 85, 20), host("c", 70))
    assert found == ([Migrate("b.v1", "b", "c")], 55.0)


def test_where_room_is_scarce_a_part_of_an_overload_moves_but_no_crumbs() -> None:
    direct = direct_moves({"a": host("a", 60, 55, 10, 2), "b": host("b", 70)}, POLICY, "a", partly=True)
    assert direct is not None
    assert [step.action for step in direct.plan.actions] == [Migrate("a.v2", "a", "b")]


def test_vms_stay_off_hosts_without_their_memory_or_their_cpu_model() -> None:
    old = replace(host("c"), node=replace(host("c").node, platform=Platform(machine="pc-q35-7.2")))
    assert moves(host("a", 60, 50, cpu_model="EPYC"), host("b", *[1] * 6), old) == ([], 50.0)


@pytest.mark.parametrize(
    "other",
    [
        host("b", 1, constraints=(Constraint("lonely", ("b.v0",)),)),
        replace(host("b", 1, constraints=(Constraint("ban", ("b.v0",), ("b",)),)), violation="banned"),
        host("b", 95, 95),
        host("b", *[1] * 7),
        replace(host("b"), node=replace(host("b").node, draining=True)),
        replace(host("b"), node=replace(host("b").node, online=False)),
    ],
    ids=[
        "a rule about others",
        "a broken rule",
        "VMs too large for any host",
        "too little memory",
        "draining",
        "standby",
    ],
)
def test_all_else_is_left_to_the_solver(other: Snapshot) -> None:
    assert moves(host("a", 60, 50), other) is None


def with_rules(one: Snapshot, rules: list[Constraint]) -> Snapshot:
    def bound(vm: Instance) -> Instance:
        own = tuple(rule for rule in rules if vm.spec.id in rule.vms)
        return replace(vm, spec=replace(vm.spec, constraints=own))

    return replace(one, vms=tuple(replace(view, instance=bound(view.instance)) for view in one.vms))


def test_the_checker_accepts_random_plans() -> None:
    random, sizes = Random(1), set()
    rules = [
        Constraint("spread", ("a.v0", "b.v0", "c.v0")),
        Constraint("fence", ("a.v1",), ("a", "b")),
        Constraint("ban", ("a.v2",), ("c",)),
        Constraint("gather", ("d.v0", "d.v1")),
    ]
    for _ in range(200):
        loads = {n: [random.randint(1, 500) / 10 for _ in range(random.randint(0, 6))] for n in "abcd"}
        hosts = {name: with_rules(host(name, *loads[name]), rules) for name in loads}
        direct = direct_moves(hosts, POLICY, "a")
        assert direct is not None
        sources = {step.action.vm[0] for step in direct.plan.actions}
        well = {name: one for name, one in hosts.items() if name in sources or not one.violation}
        assert ("a" in well) == (direct.needed_pct == 0.0)
        timed = Plan(tuple(replace(step, end_s=3.0) for step in direct.plan.actions))
        assert not well or check(repair_problem(well), timed) == []
        sizes.add(len(timed.actions))
    assert sizes >= {0, 1, 2, 3}
