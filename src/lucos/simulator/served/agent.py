"""The agent of a simulation that runs by the wall clock. It has the ports that simulated hosts lack."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from lucos.access.messages import WEB, AskAudit, AskWeb, WebTold
from lucos.actors import Message, address
from lucos.agent.core import Agent
from lucos.agent.status import StatusPort
from lucos.common.errors import Unreachable
from lucos.control.calls import sending_as, serve
from lucos.control.config import EnergyConfig
from lucos.control.event_log import EVENTS, EventLog, EventsPushed
from lucos.control.queries.description import AGENT
from lucos.hosts.devices import DEVICES, DeviceMonitor
from lucos.hosts.lans.records import LAN_SYNC, AskLans, EndLanTrial, HostLans, LanTried, TryLan
from lucos.hosts.pools import POOLS, AskPools, HostPools
from lucos.model import Event
from lucos.monitoring.energy.meter import EnergyMeter
from lucos.monitoring.overview.answers import HISTORIES_MAX
from lucos.monitoring.overview.history import History
from lucos.monitoring.overview.messages import LOADS, AskLoads, Loads
from lucos.monitoring.overview.recorder import SAMPLE_S, sample_of
from lucos.overlay import MEMBERSHIP, Member, Membership
from lucos.simulator.agent import SimulatedAgent, config_of, create_keys, with_files
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.oracle import OracleMembership
from lucos.simulator.runtime import SimulatedRuntime

LOOPBACK = "127.0.0.1"
EVENTS_KEPT = 500_000
"""Maximum number of events kept, for all hosts together."""


class _ServedRuntime(SimulatedRuntime):
    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message:
        node = to.rpartition("/")[0] or self.node
        if self._direct_port(to) and not self.simulation.nodes[node].up:
            raise Unreachable(f"{node} does not answer")
        return await super().ask(to, question, timeout_s)


class ServedAgent(SimulatedAgent):
    """A simulated agent that serves the web UI. All its files are in `folder`."""

    runtime_class = _ServedRuntime

    def __init__(self, cluster: SimulatedCluster, folder: Path) -> None:
        node, security = cluster.names[0], create_keys(folder, "simulation", LOOPBACK)
        config = with_files(config_of(cluster, node), folder, security, listen=LOOPBACK)
        super().__init__(cluster, node, config=config)
        self.whole = len(self.members()) == len(cluster.names)
        kept, send = (
            min(2000, EVENTS_KEPT // len(cluster.names)),
            partial(self.runtime.deliver, sender=EVENTS),
        )
        self._logs = {name: EventLog(name, None, send, time.monotonic, kept) for name in cluster.names}
        self._histories = {name: History() for name in cluster.names[:HISTORIES_MAX]}
        add_host_ports(self)
        ports = self.runtime.direct_ports
        ports[address(node, WEB)] = self.web.receive
        for name, log in self._logs.items():
            ports[address(name, EVENTS)] = log.receive
            ports[address(name, LOADS)] = serve(
                sending_as(self, LOADS), {AskLoads: partial(self._loads, name)}
            )
        self.events.record = self._record  # type: ignore[method-assign]
        cluster.simulation.listeners.append(self._record)

    def stay_alive(self) -> None:
        """Attach to another host if the scenario has stopped the current one."""
        nodes, ports = self.luc.simulation.nodes, self.runtime.direct_ports
        if not self.runtime.alive and (node := next((name for name in nodes if nodes[name].up), "")):
            ports[address(node, WEB)] = ports.pop(address(self.node, WEB))
            self.node = node
            self.runtime.attach(node)

    def members(self) -> list[Member]:
        overlay = self.luc.simulation.nodes[self.node].actor(MEMBERSHIP)
        return list(overlay.members.values()) if isinstance(overlay, Membership | OracleMembership) else []

    present = Agent.present

    async def record_loads(self) -> None:
        async def record(node: str, history: History) -> None:
            if self.luc.simulation.nodes[node].up and (sample := await sample_of(self, node)):
                history.add_sample(time.time(), sample)

        for host in self.luc.platform.hosts[:HISTORIES_MAX]:
            model = EnergyConfig(host.watts, host.standby_watts)
            self.controllers.start(EnergyMeter(self, host.name, model))
        while True:
            await asyncio.gather(
                asyncio.sleep(SAMPLE_S), *(record(*each) for each in self._histories.items())
            )

    def _record(self, event: Event) -> None:
        event = replace(event, time_s=time.time())
        if log := self._logs.get(event.node):
            log.record(event)
        self.events.receive(EventsPushed((event,)), EVENTS)

    def _loads(self, node: str, asked: AskLoads, _sender: str) -> Loads:
        # In a large cluster, only the most recently viewed hosts record a load history.
        history = self._histories[node] = self._histories.pop(node, History())
        if len(self._histories) > HISTORIES_MAX:
            del self._histories[next(iter(self._histories))]
        steps = history.read(asked.vm, asked.span, asked.until_s)
        return Loads(asked.call_id, steps)


def add_host_ports(agent: SimulatedAgent) -> None:
    """Let `agent` answer its own calls to the ports that simulated hosts lack."""

    def stand_in(asked: Message, sender: str) -> None:
        if answer := _empty_answer(asked):
            agent.runtime.deliver(sender, answer, AGENT)

    ports = agent.runtime.direct_ports
    ports[AGENT] = StatusPort(agent, lambda: {"hypervisor": "simulated"}).receive
    ports[DEVICES] = DeviceMonitor(agent, agent.hypervisor).receive
    ports[LAN_SYNC] = ports[POOLS] = ports[WEB] = stand_in


def _empty_answer(asked: Message) -> Message | None:
    """The real ports would use this machine's interfaces, drives and files."""
    match asked:
        case AskLans():
            return HostLans(asked.call_id)
        case TryLan() | EndLanTrial():
            return LanTried(asked.call_id, error="a simulated host has no interfaces")
        case AskPools():
            return HostPools(asked.call_id, error="a simulated host has no drives" if asked.change else "")
        case AskAudit():
            return WebTold(asked.call_id, b"[]")
        case AskWeb():
            return WebTold(asked.call_id, error="is simulated")
        case _:
            return None
