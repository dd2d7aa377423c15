"""An order whose answer was lost is sent again, is not carried out twice, and ends soon."""

from __future__ import annotations

from lucos.actors import Calls, Message, World
from lucos.actors.world import Actor
from lucos.model import AnyAction, Boot, Migrate, Plan, PlannedAction, Resources, VmSpec
from lucos.resources.host.settings import HostSettings
from lucos.resources.plan_execution import RESEND_S, Execution
from lucos.simulator import SimulatedCluster

SPEC = VmSpec("shop.a", "shop", "mini", memory_mib=256)


class Leader(Actor):
    """Carries out a plan at once; no answer may take longer than five minutes."""

    def __init__(self, world: World, failures: list[dict[str, str]], *actions: AnyAction) -> None:
        super().__init__(world)
        self._calls = Calls(world)
        order = enumerate(actions or [Boot("shop.a", "h2")])
        plan = Plan(tuple(PlannedAction(n, action, depends_on=tuple(range(n))) for n, action in order))
        Execution(plan, "", self._calls, 300.0, failures.append, {"shop.a": SPEC}).start()

    def receive(self, message: Message, _sender: str) -> None:
        self._calls.settle(message)


def test_a_lost_answer_is_asked_for_again() -> None:
    luc = SimulatedCluster.small(1, 2)
    luc.settle()
    simulation, failures = luc.simulation, list[dict[str, str]]()
    simulation.nodes["h1"].spawn("leader", lambda world: Leader(world, failures))
    began_s = simulation.now_s
    assert simulation.run(began_s + 5.0, stop=lambda: luc.host("h2").__dict__["_flights"])
    simulation.network.cut(["h2"], ["h1"], oneway=True)
    simulation.run(simulation.now_s + simulation.network.hold_s + 2.0)
    simulation.network.heal()
    assert not failures
    assert simulation.run(began_s + 2 * RESEND_S, stop=lambda: bool(failures))
    assert failures == [{}]
    assert [e.kind for e in simulation.events if e.subject == "shop.a"] == ["vm.boot"]


def test_a_migration_may_take_longer_than_any_answer() -> None:
    """256 MiB at 0.2 MiB/s: more than 20 minutes."""
    luc = SimulatedCluster.small(1, 2, host=HostSettings(Resources(), bandwidth_mibps=0.2))
    luc.settle()
    simulation, failures = luc.simulation, list[dict[str, str]]()
    actions = Boot("shop.a", "h2"), Migrate("shop.a", "h2", "h1")
    simulation.nodes["h1"].spawn("leader", lambda world: Leader(world, failures, *actions))
    began_s = simulation.now_s
    assert simulation.run(began_s + 3600.0, stop=lambda: bool(failures))
    assert failures == [{}]
    assert simulation.now_s - began_s > 600.0
    assert [e.kind for e in simulation.events if e.subject == "shop.a"][-2:] == [
        "migration.start",
        "migration.end",
    ]
