"""The agent of a simulation that runs by the wall clock. It has the ports that simulated hosts lack."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

import lucos
from lucos.access.messages import WEB, AskAudit, AskWeb, WebTold
from lucos.actors import Message
from lucos.agent.web.service import WebService
from lucos.cluster import pki
from lucos.common.errors import Unreachable
from lucos.control.config import EnergyConfig, Security
from lucos.control.event_log import EVENTS, Events, EventsPushed, QueryEvents
from lucos.control.queries.data_at_risk import AskRisk, Risk
from lucos.control.queries.description import Describe, Description
from lucos.hosts.devices import AskDevices, DevicesFound
from lucos.hosts.lans.records import AskLans, EndLanTrial, HostLans, LanTried, TryLan
from lucos.hosts.pools import AskPools, HostPools
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS
from lucos.monitoring.energy.meter import EnergyMeter
from lucos.monitoring.migration_progress import AskProgress, Progress
from lucos.monitoring.overview.answers import HISTORIES_MAX
from lucos.monitoring.overview.history import History
from lucos.monitoring.overview.messages import AskLoads, Loads
from lucos.monitoring.overview.recorder import SAMPLE_S, sample_of
from lucos.overlay import MEMBERSHIP, Member, Membership
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.oracle import OracleMembership

LOOPBACK = "127.0.0.1"
EVENTS_KEPT = 500_000
"""Maximum number of events kept, for all hosts together."""
_ASKER = "asker"


class ServedAgent(SimulatedAgent):
    """A simulated agent that serves the web UI. All its files are in `folder`."""

    def __init__(self, cluster: SimulatedCluster, folder: Path) -> None:
        super().__init__(cluster, cluster.names[0])
        authority = pki.create_authority(folder)[0]
        certificate, key = pki.issue_certificate(folder, "simulation", [LOOPBACK])
        me = replace(self.config.agent, listen=LOOPBACK, state_dir=str(folder), socket=str(folder / "agent"))
        security = Security(str(authority), str(certificate), str(key), str(folder / "keyring"))
        self.config = replace(self.config, agent=me, security=security)
        self.whole = len(self.members()) == len(cluster.names)
        self.web = WebService(self)  # type: ignore[arg-type]
        self.events.record = self._record  # type: ignore[method-assign]
        kept = min(2000, EVENTS_KEPT // len(cluster.names))
        self._logs = defaultdict[str, deque[Event]](lambda: deque(maxlen=kept))
        self._histories = {name: History() for name in cluster.names[:HISTORIES_MAX]}
        cluster.simulation.listeners.append(self._record)

    def stay_alive(self) -> None:
        """Attach to another host if the scenario has stopped the current one."""
        nodes = self.luc.simulation.nodes
        if not self._is_alive() and (node := next((name for name in nodes if nodes[name].up), "")):
            self._attach(node)

    def members(self) -> list[Member]:
        overlay = self.luc.simulation.nodes[self.node].actor(MEMBERSHIP)
        return list(overlay.members.values()) if isinstance(overlay, Membership | OracleMembership) else []

    def present(self) -> list[str]:
        return sorted({self.node, *(member.node for member in self.members() if member.present)})

    async def record_loads(self) -> None:
        async def record(node: str, history: History) -> None:
            if self.luc.simulation.nodes[node].up and (sample := await sample_of(self, node)):  # type: ignore[arg-type]
                history.add_sample(time.time(), sample)

        for host in self.luc.platform.hosts[:HISTORIES_MAX]:
            model = EnergyConfig(host.watts, host.standby_watts)
            self.controllers.start(EnergyMeter(self, host.name, model))  # type: ignore[arg-type]
        while True:
            await asyncio.gather(
                asyncio.sleep(SAMPLE_S), *(record(*each) for each in self._histories.items())
            )

    def _record(self, event: Event) -> None:
        event = replace(event, time_s=time.time())
        if event.kind not in PROGRESS_KINDS:
            self._logs[event.node].append(event)
        self.events.receive(EventsPushed((event,)), EVENTS)

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message:
        node, call = to.rpartition("/")[0] or self.node, next(self._calls)
        if to.rpartition("/")[2] == WEB and node == self.node:
            self._waiting[call] = asyncio.get_running_loop().create_future()
            self.web.receive(question(call), _ASKER)
            try:
                return await self._waiting[call]
            finally:
                del self._waiting[call]
        if (answer := self._stand_in(node, question(call))) is None:
            return await super().ask(to, question, timeout_s)
        if not self.luc.simulation.nodes[node].up:
            raise Unreachable(f"{node} does not answer")
        return answer

    def deliver(self, to: str, message: Message, sender: str) -> None:
        if to == _ASKER:
            self._received(message)
        else:
            super().deliver(to, message, sender)

    def _stand_in(self, node: str, asked: Message) -> Message | None:
        answer: Message | None = None
        match asked:
            case QueryEvents():
                events = [event for event in self._logs[node] if event.time_s >= asked.since_s]
                answer = Events(asked.call_id, tuple(events[-asked.limit :]))
            case AskLoads():
                # In a large cluster, only the most recently viewed hosts record a load history.
                history = self._histories[node] = self._histories.pop(node, History())
                if len(self._histories) > HISTORIES_MAX:
                    del self._histories[next(iter(self._histories))]
                answer = Loads(asked.call_id, history.read(asked.vm, asked.span, asked.until_s))
            case _:
                answer = empty_answer(asked)
        return answer


def empty_answer(asked: Message) -> Message | None:
    """The answer of a port that simulated hosts lack. None for a message to any other port."""
    answer: Message | None = None
    match asked:
        case Describe():
            answer = Description(asked.call_id, {"luc": lucos.__version__, "hypervisor": "simulated"})
        case AskLans():
            answer = HostLans(asked.call_id)
        case TryLan() | EndLanTrial():
            answer = LanTried(asked.call_id, "a simulated host has no interfaces")
        case AskDevices():
            answer = DevicesFound(asked.call_id)
        case AskPools():
            answer = HostPools(asked.call_id, error="a simulated host has no drives" * bool(asked.change))
        case AskRisk():
            answer = Risk(asked.call_id)
        case AskProgress():
            answer = Progress(asked.call_id)
        case AskAudit():
            answer = WebTold(asked.call_id, b"[]")
        case AskWeb():
            answer = WebTold(asked.call_id, b"", "is simulated")
        case _:
            pass
    return answer
