"""The agent's local API for a simulated cluster: the real operations, on an asyncio loop in virtual time."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import count
from random import Random
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.actors import Actor, Message, UnderWay, World
from lucos.actors.ports import REGISTRY
from lucos.actors.real import Secrets
from lucos.actors.simulated import Simulation
from lucos.agent import catalog
from lucos.agent.controller_list import cluster_controllers
from lucos.api.requests import Request
from lucos.backups.control.messages import BACKUPS
from lucos.backups.control.runner import BackupRunner
from lucos.cluster.disk_service import DiskService
from lucos.cluster.etcd.health import probe
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.join.revocation import Exclusion
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.clock import VirtualLoop, now_s, unix_s
from lucos.common.errors import LucError, Unreachable
from lucos.control.agent import RegistryProbe
from lucos.control.components import Services
from lucos.control.config import AgentConfig, Host, Identity, RegistryConfig, Security
from lucos.control.context import Caller, Context
from lucos.control.event_log import EVENTS_KEPT, EventLog
from lucos.control.federation.service import Sites
from lucos.control.journal import Journal
from lucos.control.roster import Roster
from lucos.control.supervisor import ControllerSupervisor
from lucos.model import Detail, Event
from lucos.model.events import EventKind
from lucos.monitoring.overview.service import OverviewService
from lucos.overlay import Member
from lucos.power.port import PowerControl
from lucos.power.service import PowerService
from lucos.registry.client import TIMEOUT_S
from lucos.simulator.adapters import NoKeys, SimulatedActorStore, SimulatedDiskService
from lucos.simulator.cells import MEMBERSHIP_PORT
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.sleep.bmcs import SimulatedBmcs, SimulatedMachine
from lucos.sites.tls_link import TlsLink

EPOCH_S = 1_800_000_000.0
"""The Unix time at which every simulation starts."""
_SLICE_S = 10.0
T = TypeVar("T")


class _Selector(selectors.SelectSelector):
    """Runs the simulation where a real loop would sleep, until the time is over or an answer has come."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__()
        self.simulation = simulation
        self.answered = False

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout != 0:
            self.answered = False
            until_s = self.simulation.now_s + min(timeout or _SLICE_S, _SLICE_S)
            self.simulation.run(until_s, stop=lambda: self.answered)
        return []


class _Loop(VirtualLoop):
    epoch_s = EPOCH_S

    def __init__(self, selector: _Selector) -> None:
        super().__init__(selector)
        self._simulation = selector.simulation
        self.random = Random(f"{self._simulation.seed}/agents/{self.time()}")

    def time(self) -> float:
        return self._simulation.now_s

    def run_in_executor(self, _executor: Any, work: Callable[..., T], *arguments: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """At once: virtual time would run away from a thread."""
        done = self.create_future()
        done.set_result(work(*arguments))
        return done


class _Receiver(Actor):
    def __init__(self, world: World, received: Callable[[Message, str], None]) -> None:
        super().__init__(world)
        self._received = received

    def receive(self, message: Message, sender: str) -> None:
        self._received(message, sender)


class SimulatedAgent:
    """The agent of one host. Coroutines given to `run` may `call` it, sleep and time out in virtual time."""

    whole = True

    def __init__(self, luc: SimulatedCluster, node: str, bmcs: SimulatedBmcs | None = None) -> None:
        self.luc, self.node, self.runtime = luc, node, self
        self.cell = luc.cell_of[node]
        cpus = luc.fleet.host(node).capacity.cpu_pct / 100
        # Its registry is in memory, so no path may lead to a file of this machine.
        me, registry = Identity(node, "192.0.2.1"), RegistryConfig(path="")
        self.config = AgentConfig(me, host=Host(cpus), registry=registry, scheduler=luc.scheduler)
        self.roster = Roster(partial(self.ask, REGISTRY, timeout_s=TIMEOUT_S))
        self.keeper = RegistrySupervisor(self, self.note)  # type: ignore[arg-type]
        self.exclusion: Exclusion | NoKeys = NoKeys()
        self.renewer: Renewer | NoKeys = NoKeys()
        durable = luc.simulation.nodes[node].durable
        self.store = SimulatedActorStore(durable.get, durable.__setitem__)
        self.disk_service = SimulatedDiskService(self.cell.storage.store.forget_host)
        self.events = EventLog(node, None, lambda *_: None, now_s)
        self.controllers = ControllerSupervisor(self, self.note)  # type: ignore[arg-type]
        self.sites = Sites(self, TlsLink)  # type: ignore[arg-type]
        bmcs = bmcs or SimulatedBmcs(luc)
        self.power = PowerService(self, bmcs, SimulatedMachine(bmcs, node))  # type: ignore[arg-type]
        self.journal = Journal(self)  # type: ignore[arg-type]
        self.overview = OverviewService(self, simulated=True)  # type: ignore[arg-type]
        self._selector = _Selector(luc.simulation)
        self._calls = count(1)
        self.more_services: dict[type, object] = {}
        self._waiting: dict[int, asyncio.Future[Message]] = {}
        self._heard_s: dict[int, float] = {}
        self._attach(node)

    def _attach(self, node: str) -> None:
        cluster, self.node = self.luc, node
        self._generation = cluster.simulation.nodes[node].generation
        self._actor = f"api-{cluster.simulation.events_processed}"
        cluster.simulation.nodes[node].spawn(self._actor, lambda world: _Receiver(world, self._received))

    @property
    def recorded(self) -> list[Event]:
        return self.events.since(0.0, EVENTS_KEPT)

    def use_key_files(self, security: Security, on_change: Callable[[Secrets, list[bytes]], None]) -> None:
        """Renew these keys and track host removals, as a real host does. Call before `run_controllers`."""
        self.config = replace(self.config, security=security)
        listen, certificate = self.config.agent.listen, KeyFiles(security).secrets().certificate
        self.exclusion = Exclusion(self.node, listen, certificate, self.roster, self.refuse, self.note)
        self.renewer = Renewer(self, self.keeper, on_change, lambda: True, self.note)  # type: ignore[arg-type]

    def refuse(self, error: LucError) -> None:
        self.note(EventKind.AGENT_STOPPED, error.message)
        self.controllers.close()
        self.luc.simulation.nodes[self.node].crash()

    def runner(self) -> asyncio.Runner:
        return asyncio.Runner(loop_factory=lambda: _Loop(self._selector))

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        with self.runner() as runner:
            return runner.run(work)

    def share_loop(self, other: SimulatedAgent) -> None:
        """Let this agent work inside `other.run`."""
        self._selector = other._selector

    def interrupt(self) -> None:
        """Let the loop run before the next simulated event."""
        self._selector.answered = True

    def start_cluster_controllers(self) -> None:
        backups = BackupRunner(self)  # type: ignore[arg-type]
        self.register_port(BACKUPS, backups.receive)
        self.controllers.start(*cluster_controllers(self, backups, lambda: True))  # type: ignore[arg-type]

    async def run_controllers(self) -> None:
        """Run the controllers of the cluster, of etcd members and of host removals until cancelled."""
        self.controllers.start(self.keeper, self.exclusion)
        self.start_cluster_controllers()
        try:
            await asyncio.Event().wait()
        finally:
            self.controllers.close()

    def register_port(self, name: str, handler: Callable[[Message, str], None]) -> None:
        def received(message: Message, sender: str) -> None:
            handler(message, sender)
            self._selector.answered = True

        self.luc.simulation.nodes[self.node].spawn(name, lambda world: _Receiver(world, received))

    def note(self, kind: EventKind, text: str, subject: str = "") -> None:
        self.emit(kind, subject or self.node, text, {})

    def emit(self, kind: EventKind, subject: str, text: str, data: dict[str, Detail]) -> None:
        self.events.record(Event(unix_s(), self.node, kind, subject, text, data))

    async def call(self, request: Request[T], on_event: Callable[[Event], None] | None = None) -> T:
        """As `Client.call`, by root."""

        async def emit(event: Event) -> None:
            if on_event:
                on_event(event)

        return await catalog.answer(Context(self, Caller.local(0), emit), request)  # type: ignore[arg-type]

    def _received(self, message: Message, _sender: str = "") -> None:
        call = getattr(message, "call_id", 0)
        if (answer := self._waiting.get(call)) is None or answer.done():
            return
        if isinstance(message, UnderWay):
            self._heard_s[call] = self.luc.simulation.now_s
        else:
            answer.set_result(message)
            self._selector.answered = True

    # --- What operations ask ------------------------------------------------------------------------------

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message:
        call = next(self._calls)
        self._waiting[call] = asyncio.get_running_loop().create_future()
        simulation = self.luc.simulation
        self._heard_s[call] = simulation.now_s
        try:
            self._check_alive()
            simulation.transmit(self.node, self._actor, to, question(call))
            while (left_s := self._heard_s[call] + timeout_s - simulation.now_s) > 1e-6:
                if (await asyncio.wait([self._waiting[call]], timeout=min(_SLICE_S, left_s)))[0]:
                    return self._waiting[call].result()
                self._check_alive()
            raise Unreachable(f"{to} did not answer within {timeout_s:g} s")
        finally:
            del self._waiting[call], self._heard_s[call]

    def _is_alive(self) -> bool:
        node = self.luc.simulation.nodes[self.node]
        return node.up and node.generation == self._generation

    def _check_alive(self) -> None:
        if (failures := self.luc.simulation.failures) or not self._is_alive():
            raise Unreachable(f"the simulated agent has ended: {failures or self.node}")

    def deliver(self, to: str, message: Message, sender: str) -> None:
        self.luc.simulation.transmit(self.node, sender, to, message)

    def mark_leaving(self, leaving: bool) -> None:
        disks = self.cell.storage.disks
        disks.leaving = disks.leaving | {self.node} if leaving else disks.leaving - {self.node}
        disks.poll()

    @property
    def services(self) -> Services:
        return Services(
            {
                DiskService: self.disk_service,
                Exclusion: self.exclusion,
                RegistrySupervisor: self.keeper,
                Renewer: self.renewer,
                OverviewService: self.overview,
                PowerControl: self.power,
                **self.more_services,
            }
        )

    async def probe_registry(self, timeout_s: float) -> RegistryProbe:
        return await asyncio.to_thread(probe, self.config, timeout_s)

    def members(self) -> list[Member]:
        return [Member(h.name, h.name, 7410, MEMBERSHIP_PORT, h.site) for h in self.cell.hosts]

    def present(self) -> list[str]:
        return self.cell.names

    async def check_image(self, name: str) -> dict[str, str]:
        if "@" in name:
            self.cell.storage.checkpoints.check(name)
        return {"memory_min_mib": "1"}  # simulated guests are small, whatever their image

    async def image_sizes(self, _images: list[str]) -> dict[str, int]:
        return {}  # simulated images have no size

    image_room = image_sizes
