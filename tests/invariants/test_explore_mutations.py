"""Mutation tests: the model checker finds, reports and replays each bug injected into production code."""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections.abc import Callable
from typing import Any

import pytest

from lucos.overlay import Membership
from lucos.overlay.ring_lookup import Finder
from lucos.overlay.swim.identity import Identity
from lucos.resources.schedulers.dvms import Dvms
from lucos.resources.schedulers.dvms.leader import Leader
from lucos.simulator.explore.case import Bounds, Case
from lucos.simulator.explore.dvms import DvmsCase
from lucos.simulator.explore.explorer import Explorer
from lucos.simulator.explore.ring import RingCase
from lucos.simulator.explore.swim import SwimCase
from lucos.simulator.explore.transcript import decode, story, tell


def mutate(monkeypatch: pytest.MonkeyPatch, owner: type, name: str, old: str, new: str) -> None:
    """Replace `old` in the source of a method."""
    method = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(method))
    assert old in source, f"{owner.__name__}.{name} no longer says {old!r}: choose another fault"
    scope: dict[str, Any] = {}
    code = f"from __future__ import annotations\n{source.replace(old, new)}"
    exec(compile(code, name, "exec"), vars(sys.modules[owner.__module__]), scope)
    monkeypatch.setattr(owner, name, scope[name])


def cross() -> Case:
    """Two hosts that must both be emptied, each into the other: there is no solution, only an end."""
    drained = ("h1", "h2")
    return DvmsCase(
        "cross", capacities=(1, 1), vms=(1, 1), drained=drained, bounds=Bounds(passes=12), solvable=False
    )


def two() -> Case:
    bounds = Bounds(crashes=1, passes=4)
    return DvmsCase("two", capacities=(1, 1), vms=(1, 0), drained=("h1",), bounds=bounds)


def rivals() -> Case:
    return DvmsCase("rivals", capacities=(1, 1, 2), vms=(1, 1, 0), drained=("h1", "h2"))


def late() -> Case:
    bounds = Bounds(overtakes=1, passes=6)
    return DvmsCase("late", capacities=(1, 1, 1), vms=(1, 1, 0), drained=("h1",), bounds=bounds)


def returning() -> Case:
    return SwimCase("returning", ("n1", "n2", "n3"), bounds=Bounds(crashes=1, passes=6))


def mending() -> Case:
    return RingCase("mending", bounds=Bounds(crashes=1, passes=8), exchanges=False)


def asking() -> Case:
    bounds = Bounds(returns=1, waits=8, passes=8)
    return RingCase("asking", bounds=bounds, newcomers=("o",), asks=("i", "k3"))


def restarted() -> Case:
    return RingCase("restarted", bounds=Bounds(crashes=1, returns=1, passes=2), asks=("i", "k3"))


# A fault is a case, the invariant that it violates, and the mutation: (class, method, old text, new text).
Change = tuple[type, str, str, str]
FAULTS: dict[str, tuple[Callable[[], Case], str, tuple[Change, ...]]] = {
    "grants are stolen": (rivals, "invariant 1", ((Dvms, "_free", "self.grant is None", "True"),)),
    "both absorb": (
        cross,
        "absorb each other",
        ((Leader, "on_blocked", "self.isp < message.isp", "False"),),
    ),
    "leases end during moves": (two, "invariant 1", ((Dvms, "_expire", "self._moving(grant.isp)", "False"),)),
    "any version is obeyed": (
        late,
        "invariant 1",
        (
            (Dvms, "_joined", "message.version > grant.version", "True"),
            (Dvms, "_stale", "version <", "False and version <"),
        ),
    ),
    "incarnations are forgotten": (
        returning,
        "false death",
        ((Identity, "_save", "self._world.save", "len"),),
    ),
    "upkeep learns nothing": (
        mending,
        "never comes to rest",
        ((Finder, "_merge_neighbours", "self._beliefs.hear(member)", "pass"),),
    ),
    "lookups ask no predecessor": (
        asking,
        "lookups",
        ((Finder, "_next_hop", "(before, after):", "(after,):"),),
    ),
    "who has met nobody answers": (
        restarted,
        "lookups",
        ((Membership, "_look_up", "self._seeds and", "False and"),),
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.sample(2)
def test_fault_is_found(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    make, law, changes = FAULTS[fault]
    for change in changes:
        mutate(monkeypatch, *change)
    explorer = Explorer(make())
    report = explorer.explore(states_max=30_000)
    print(report._replace(finding=None))
    assert report.finding is not None, report
    told = tell(explorer, report.finding)
    print(told)
    assert law in report.finding.invariant
    again = Explorer(make())
    path = decode(again, told.rpartition("--explore-path ")[2].partition(" ")[0])
    assert story(again, path, len(path)) in told
