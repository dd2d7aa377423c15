"""Rules of one VE about nodes count and move its own VMs; those of other VEs come and go as they like."""

from __future__ import annotations

import pytest

from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Configuration, Constraint, Instance, Node, Resources, VmSpec, VmState
from lucos.placement.live import moment_of, problem_of
from lucos.placement.solver.solve import solve
from lucos.placement.verification.instants import broken

VE = """
[ve]
name = "shop"
image = "mini"
[[vm]]
name = "web"
count = 3
[constraints]
plasma = '''
{rules}
'''
"""


def rules_of(rules: str, *, for_all: bool = False) -> tuple[Constraint, ...]:
    return parse_ve(VE.format(rules=rules), reading=ReadOptions(for_all=for_all)).constraints


def world(**places: str | None) -> Configuration:
    """h1 and h2 of 400 % and 4096 MiB; web1 is of the VE shop, all others are of blog."""
    nodes = {name: Node(name, Resources(400.0, 4096.0)) for name in ("h1", "h2")}
    instances = {}
    for name, node in places.items():
        vm = f"shop.{name}" if name.startswith("web") else f"blog.{name}"
        spec = VmSpec(vm, vm.partition(".")[0], "mini", memory_mib=512)
        state = VmState.RUNNING if node else VmState.READY
        instances[vm] = Instance(spec, node, state, Resources(10.0, 512.0))
    return Configuration(nodes, instances)


def settled(rules: tuple[Constraint, ...], **places: str | None) -> dict[str, str]:
    """Where VMs are after the solver had its way, those that moved or were begun."""
    solution = solve(problem_of(world(**places), rules))
    assert solution.plan is not None, solution
    return {
        step.action.vm: getattr(step.action, "destination", "") or getattr(step.action, "node", "")
        for step in solution.plan.actions
    }


@pytest.mark.parametrize(
    ("rules", "moves"),
    [
        ("runningCapacity(@h1, 2);", set()),
        ("runningCapacity(@h1, 1);", {"h2"}),
        ("runningCapacity({@h1, @h2}, 3);", set()),
        ("resourceCapacity(@h1, memory_mib, 1024);", set()),
        ("resourceCapacity(@h1, memory_mib, 600);", {"h2"}),
        ("drain(@h1);", {"h2"}),
        ("headroom(@h1, memory_mib, 0.5);", set()),
        ("quarantine(@h1);", set()),
        ("lonely(web1);", {"h2"}),
        ("lonely({web1, web2});", set()),
        ("overbook(@h1, memory_mib, 1);", set()),
    ],
)
def test_a_rule_moves_only_vms_of_its_ve(rules: str, moves: set[str]) -> None:
    """Four VMs of another VE are on the host, too."""
    after = settled(rules_of(rules), a="h1", b="h1", c="h1", d="h1", web1="h1", web2="h1")
    assert set(after.values()) == moves
    assert not [vm for vm in after if vm.startswith("blog.")]


@pytest.mark.parametrize(
    "rules",
    [
        "runningCapacity(@h1, 1);",
        "resourceCapacity(@h1, memory_mib, 600);",
        "drain(@h1);",
        "quarantine(@h1);",
        "lonely(web1);",
        "headroom(@h1, memory_mib, 0.9);",
    ],
)
def test_a_rule_keeps_no_vm_of_another_ve_away(rules: str) -> None:
    """By what hosts judge when one is to come, and in plans: the other host has no room."""
    before, after = moment_of(world(web3="h1")), moment_of(world(web3="h1", new="h1"))
    after.start = before
    own = rules_of(rules.replace("web1", "web3"))
    assert [broken(rule, after) for rule in own if rule.kind not in ("ban", "headroom")] in ([], [""])
    fence = Constraint("fence", ("blog.new",), ("h1",))
    assert settled((*own, fence), new=None, a="h1")["blog.new"] == "h1"


def test_quarantine_holds_the_vms_of_its_ve() -> None:
    (rule,) = rules_of("quarantine(@h1);")
    before = moment_of(world(web1="h1", web2="h2"))
    for places, why in (
        ({"web1": "h2", "web2": "h2"}, "left h1"),
        ({"web1": "h1", "web2": "h1"}, "entered h1"),
    ):
        after = moment_of(world(**places))
        after.start = before
        assert why in broken(rule, after)
    kinds = [str(r) for r in problem_of(world(web1="h1", web2="h2", a="h1"), [rule]).constraints]
    assert kinds == ["root({shop.web1})", "ban({shop.web2}, {h1})"]


def test_headroom_is_left_by_those_who_come() -> None:
    """web1 would leave less than half of h1 free, so it begins on h2; a VM of another VE may begin there."""
    rules = rules_of("headroom(@h1, memory_mib, 0.5);")
    full = dict.fromkeys("abcd", "h1")
    assert settled(rules, web1=None, **full, **dict.fromkeys("efghij", "h2"))["shop.web1"] == "h2"


def test_the_administrator_can_have_rules_bind_all() -> None:
    (rule,) = rules_of("runningCapacity(@h1, 2);", for_all=True)
    assert not rule.vms
    assert "4 VMs run there" in broken(rule, moment_of(world(a="h1", b="h1", c="h1", web1="h1")))
    assert len(settled((rule,), a="h1", b="h1", c="h1", web1="h1")) == 2


def test_rules_that_would_only_bind_others_are_told() -> None:
    reading = ReadOptions()
    parse_ve(VE.format(rules="overbook(@h1, memory_mib, 2);\nlonely($me);"), file="shop.luc", reading=reading)
    assert reading.notes == [
        "overbook({h1}, memory_mib, 2) (shop.luc:10) has no effect: it is about VMs of other VEs",
        "lonely({shop.web1, shop.web2, shop.web3}) (shop.luc:11) has no effect: it is about VMs of other VEs",
    ]
