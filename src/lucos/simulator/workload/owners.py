"""Simulated VE owners: each starts, changes, suspends, resumes, stops and restarts one VE.

Owners run on a separate machine and call any host's agent, as `luc` does. They retry a refused or unanswered
request on a random host until it succeeds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec

from lucos.actors import Actor, Calls, Message, Reminder, Reply, World, address, perform
from lucos.environments.context import LOST
from lucos.environments.messages import (
    ENVIRONMENTS,
    ApplyVe,
    Managed,
    ManageVms,
    Planned,
    PlanVe,
    RunVe,
    SwitchVe,
)
from lucos.environments.records.ves import VES
from lucos.model import (
    Constraint,
    Network,
    Reliability,
    Restart,
    VeState,
    VirtualEnvironment,
    VmSpec,
    from_json,
)
from lucos.model.events import EventKind
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.scenario import Scenario, ve_sizes

NODE = "owners"
# Request timeout. The loss of the called host is detected sooner.
ANSWER_S = 900.0
POLL_S = 2.0
RETRY_S = 10.0
# The largest share by which an owner shrinks a VE.
_LESS = 0.25
# The weights of an owner's requests while the VE runs.
_CHOICES = {"change": 8, "suspend": 1, "stop": 1}


class Wish(msgspec.Struct, frozen=True):
    """What the owner of a VE last asked for. `ve` has all its VMs, whatever its state is to be."""

    what: str
    ve: VirtualEnvironment
    state: VeState


class OwnersPoll(Reminder, frozen=True):
    """Timer: check whether the agents with pending requests are still up."""


class Owners(Actor):
    """Simulates all owners. `wishes` has each VE's last request. `counts` counts requests and retries.

    The callbacks in `wishing` run after each new request. `cell_of` has the cell of each VE.
    """

    def __init__(self, world: World, cluster: SimulatedCluster, scenario: Scenario, seed: int) -> None:
        super().__init__(world)
        self.wishes: dict[str, Wish] = {}
        self.counts: Counter[str] = Counter()
        self.wishing: list[Callable[[], None]] = []
        self._cluster = cluster
        self._scenario = scenario
        self._calls = Calls(world)
        self._asked: dict[int, tuple[str, int]] = {}  # by call: the host, and its agent's generation
        world.after(POLL_S, OwnersPoll())
        sizes, hosts = ve_sizes(scenario), cluster.names
        self.cell_of = {
            ve: cluster.cell_of[hosts[n * len(hosts) // len(sizes)]] for n, ve in enumerate(sizes)
        }
        for ve, size in sizes.items():
            perform(self._own(ve, size, Random(f"{seed}/owners/{ve}")))

    def wants(self, vm: str) -> bool:
        """Whether the VM should run."""
        wish = self.wishes.get(vm.partition(".")[0])
        return wish is not None and wish.state is VeState.RUNNING and any(one.id == vm for one in wish.ve.vms)

    def receive(self, message: Message, _sender: str) -> None:
        if isinstance(message, OwnersPoll):
            self.world.after(POLL_S, OwnersPoll())
            for call_id, (node, life) in [*self._asked.items()]:
                if not self._is_alive(node, life):
                    self._calls.give_up(call_id)
        else:
            self._calls.settle(message)

    def _is_alive(self, node: str, life: int) -> bool:
        agent = self._cluster.simulation.nodes[node]
        return agent.up and agent.generation == life

    # --- What owners want -------------------------------------------------------------------------------

    async def _own(self, name: str, size: int, random: Random) -> None:
        interval_s = self._scenario.owners.interval_s
        await self._calls.pause(random.uniform(0.0, interval_s))
        wish = Wish("start", self._described(name, size, random), VeState.RUNNING)
        while True:
            self.wishes[name] = wish
            self.counts[wish.what] += 1
            for hear in self.wishing:
                hear()
            await self._have(wish, random)
            await self._calls.pause(random.expovariate(1.0 / interval_s))
            wish = self._next(wish, size, random)

    def _next(self, wish: Wish, size: int, random: Random) -> Wish:
        if wish.state is VeState.SLEEPING:
            return Wish("resume", wish.ve, VeState.RUNNING)
        if wish.state is VeState.TERMINATED:
            return Wish("start", self._described(wish.ve.name, size, random), VeState.RUNNING)
        (what,) = random.choices([*_CHOICES], [*_CHOICES.values()])
        if what == "suspend":
            return Wish(what, wish.ve, VeState.SLEEPING)
        if what == "stop":
            return Wish(what, wish.ve, VeState.TERMINATED)
        return Wish(what, self._described(wish.ve.name, size, random), VeState.RUNNING)

    def _described(self, name: str, size: int, random: Random) -> VirtualEnvironment:
        """A random VE definition: near its maximum size, and sometimes with a `spread` rule."""
        table = self._scenario.vms
        count = size - random.randint(0, int(_LESS * size))
        vms = tuple(f"{name}.vm{n + 1}" for n in range(count))
        rules = (Constraint("spread", vms[:2]),) if count > 1 and random.random() < 0.5 else ()
        cpu_pct = max(1, round(self._scenario.load.mean_pct))
        durability = REPLICATED if self._scenario.owners.replicated else HOST
        specs = (
            VmSpec(
                vm,
                name,
                "mini",
                table.cpu,
                table.memory_mib,
                f"cpu:{cpu_pct}",
                leased=True,
                durability=durability,
            )
            for vm in vms
        )
        reliability = Reliability(Restart.ON_FAILURE)
        return VirtualEnvironment(name, tuple(specs), rules, reliability=reliability, network=Network())

    # --- How they ask for it ----------------------------------------------------------------------------

    async def _have(self, wish: Wish, random: Random) -> None:
        """Retry a request until it succeeds, or is in the registry, from where the agents complete it."""
        done = await self._ask(wish, self._some_host(wish, random))
        while not done:
            await self._calls.pause(RETRY_S)
            self.counts["again"] += 1
            done = self._recorded(wish) or await self._ask(wish, self._some_host(wish, random), again=True)

    def _recorded(self, wish: Wish) -> bool:
        record = self.cell_of[wish.ve.name].registry.records.get(VES.key(wish.ve.name))
        if wish.state is VeState.TERMINATED or record is None:
            return wish.state is VeState.TERMINATED and record is None
        suspends = wish.what in ("suspend", "resume")
        return suspends and from_json(record.value, VirtualEnvironment).state is wish.state

    def _some_host(self, wish: Wish, random: Random) -> str:
        nodes, hosts = self._cluster.simulation.nodes, self.cell_of[wish.ve.name].names
        return random.choice([name for name in hosts if nodes[name].up] or hosts)

    async def _ask(self, wish: Wish, node: str, *, again: bool = False) -> bool:
        """Send the owner's request to `node`. Return whether it succeeded."""
        name = wish.ve.name
        question: Callable[[int], Message]
        match wish.what:
            case "start" if not again:
                question = partial(RunVe, ve=wish.ve)
            case "start" | "change":
                planned = await self._answer(node, partial(PlanVe, ve=wish.ve))
                if planned is None or planned.proposal is None:
                    return self._refused(wish, planned)
                question = partial(ApplyVe, ve=wish.ve, plan=planned.proposal.plan)
            case "stop":
                question = partial(ManageVms, verb="remove", target=name)
            case _:
                question = partial(SwitchVe, ve=name, event=wish.what)
        answer: Managed | None = await self._answer(node, question)
        if answer is None or answer.error:
            return self._refused(wish, answer)
        return all(outcome.ok or outcome.state == LOST for outcome in answer.outcomes)

    def _refused(self, wish: Wish, answer: Managed | Planned | None) -> bool:
        why = answer.error if answer else "no answer"
        self.world.emit(EventKind.OWNER_REFUSED, wish.ve.name, f"{wish.what}: {why}")
        return False

    def _answer(self, node: str, question: Callable[[int], Message]) -> Reply[Any]:
        """The reply of the agent of `node`, or None as soon as that agent is down."""
        life = self._cluster.simulation.nodes[node].generation

        def begin(then: Callable[[Any], None]) -> None:
            def answered(answer: Any) -> None:
                del self._asked[call_id]
                then(answer)

            call_id = self._calls.ask(address(node, ENVIRONMENTS), question, ANSWER_S, answered)
            self._asked[call_id] = node, life

        return Reply(begin)


def add_owners(cluster: SimulatedCluster, scenario: Scenario, seed: int) -> Owners:
    """Add the owners of `scenario` to the simulation."""
    owners: list[Owners] = []

    def employ(world: World) -> Owners:
        owners.append(Owners(world, cluster, scenario, seed))
        return owners[-1]

    cluster.simulation.add_node(NODE, lambda node: node.spawn(NODE, employ)).start()
    return owners[0]
