"""Runs the power service on every host of a simulated cluster."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from lucos import __version__
from lucos.actors.ports import Record
from lucos.actors.simulated import SimulatedNode
from lucos.control.power_states import POWER, HostPower
from lucos.control.roster import NAMES, Named
from lucos.overlay import MEMBERSHIP, Member, Membership
from lucos.power.departure import own_snapshot
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.power import shutdown_violations
from lucos.simulator.sleep.bmcs import SimulatedBmcs


class LiveAgent(SimulatedAgent):
    """An agent that sees hosts come and go."""

    strict = True

    def members(self) -> list[Member]:
        if oracle := self.cell.oracle:
            absent = oracle.absent(self.node)
            return [replace(m, status=absent[n]) if n in absent else m for n, m in oracle.members.items()]
        actor = self.luc.simulation.nodes[self.node].actor(MEMBERSHIP)
        return [*actor.members.values()] if isinstance(actor, Membership) else []

    def present(self) -> list[str]:
        return sorted(member.node for member in self.members() if member.present)


class SimulatedPower(SimulatedBmcs):
    """Gives each host a BMC. `agents` has the running agents, and the `on_start` hooks get each new one."""

    def __init__(self, cluster: SimulatedCluster, boot_s: float = 300.0) -> None:
        super().__init__(cluster, boot_s)
        self.settings = dict.fromkeys(cluster.names, "simulated")
        self.agents: dict[str, LiveAgent] = {}
        self.on_start: list[Callable[[LiveAgent], None]] = []
        self.violations: list[str] = []
        self.on_shutdown.append(lambda host: self.violations.extend(shutdown_violations(self, host)))

    def start(self, loop_owner: SimulatedAgent) -> None:
        """Call inside `loop_owner.run`."""
        for name in self.cluster.names:
            key, named = NAMES.key(name), msgspec.json.encode(Named("", name, release=__version__))
            self.cluster.cell_of[name].registry.records.setdefault(key, Record(key, named, 1))
            node = self.cluster.simulation.nodes[name]
            node.on_change = partial(self._follow, loop_owner, node)
            node.on_change()

    def _follow(self, loop_owner: SimulatedAgent, node: SimulatedNode) -> None:
        if ended := self.agents.pop(node.name, None):
            ended.controllers.close()
        if node.up:
            agent = self.agents[node.name] = LiveAgent(self.cluster, node.name, self)
            agent.runtime.share_loop(loop_owner.runtime)
            agent.controllers.start(agent.power)
            for hook in self.on_start:
                hook(agent)
        loop_owner.runtime.interrupt()

    async def prove_all(self) -> None:
        """Record that each host has woken before."""
        for host, agent in self.agents.items():
            node = (await own_snapshot(agent)).node
            await POWER.put(agent, host, HostPower(node, proof=self.settings[host], wake_s=self.boot_s))
