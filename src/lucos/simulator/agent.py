"""The agent of a simulated host: the real operations and controllers on simulated adapters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.actors.real import Secrets
from lucos.agent import catalog
from lucos.agent.core import Agent
from lucos.api.requests import Request
from lucos.backups.control.messages import BACKUPS
from lucos.cluster import pki
from lucos.cluster.disk_service import DiskService
from lucos.cluster.join.revocation import Exclusion
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.clock import now_s
from lucos.common.errors import LucError, OperationFailed
from lucos.control.config import AgentConfig, Host, Identity, RegistryConfig, Security
from lucos.control.context import Caller, Context
from lucos.control.event_log import EVENTS_KEPT, EventLog
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.overlay import Member
from lucos.simulator.adapters import NoGuests, NoKeys, SimulatedDiskService
from lucos.simulator.cells import MEMBERSHIP_PORT
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.pin_store import SimulatedPinStore
from lucos.simulator.runtime import SimulatedRuntime
from lucos.simulator.sleep.bmcs import SimulatedBmcs, SimulatedMachine
from lucos.sites.copies.pin_store import PinStore

T = TypeVar("T")


def config_of(cluster: SimulatedCluster, node: str) -> AgentConfig:
    cpus = cluster.fleet.host(node).capacity.cpu_pct / 100
    # Its registry is in memory, so no path may lead to a file of this machine.
    me, registry = Identity(node, "192.0.2.1"), RegistryConfig(path="")
    return AgentConfig(me, host=Host(cpus), registry=registry, scheduler=cluster.scheduler)


def with_files(config: AgentConfig, folder: Path, security: Security, **identity: str) -> AgentConfig:
    """For an agent with its state and socket in `folder`. `identity` sets more fields of `Identity`."""
    me = replace(config.agent, state_dir=str(folder), socket=str(folder / "agent.sock"), **identity)
    return replace(config, agent=me, security=security)


def create_keys(folder: Path, name: str, address: str) -> Security:
    """Create a CA and a host certificate in `folder`."""
    authority = pki.create_authority(folder)[0]
    certificate, key = pki.issue_certificate(folder, name, [address])
    return Security(str(authority), str(certificate), str(key), str(folder / "keyring"))


class SimulatedAgent(Agent):
    """The agent of one host. Coroutines given to `run` may `call` it, sleep and time out in virtual time."""

    runtime: SimulatedRuntime
    runtime_class = SimulatedRuntime
    whole = True
    strict = False
    """Whether a controller's failure fails the simulation."""

    def __init__(
        self,
        luc: SimulatedCluster,
        node: str,
        bmcs: SimulatedBmcs | None = None,
        config: AgentConfig | None = None,
    ) -> None:
        self.luc, self.cell = luc, luc.cell_of[node]
        bmcs = bmcs or SimulatedBmcs(luc)
        super().__init__(
            config or config_of(luc, node),
            runtime=self.runtime_class(luc.simulation, node, self._on_event),
            transport=NoGuests(),
            hypervisor=NoGuests(),
            events=EventLog(node, None, lambda *_: None, now_s),
            switches=bmcs,
            machine=SimulatedMachine(bmcs, node),
            simulated=True,
        )
        self.services.add(SimulatedDiskService(self.cell.storage.store.forget_host), DiskService)
        self.services.add(NoKeys(), Exclusion)
        self.services.add(NoKeys(), Renewer)
        self.services.add(SimulatedPinStore(self.cell.pins, self.sites), PinStore)

    def _on_event(self, event: Event) -> None:
        self.events.record(event)
        if self.strict and event.kind is EventKind.ACTOR_RESTART:
            self.luc.simulation.failures.append((self.node, event.subject, OperationFailed(event.text)))

    @property
    def recorded(self) -> list[Event]:
        return self.events.since(0.0, EVENTS_KEPT)

    def use_key_files(self, security: Security, on_change: Callable[[Secrets, list[bytes]], None]) -> None:
        """Renew these keys and track host removals, as a real host does. Call before `run_controllers`."""
        self.config = replace(self.config, security=security)
        listen, certificate = self.config.agent.listen, KeyFiles(security).secrets().certificate
        self.services.add(Exclusion(self.node, listen, certificate, self.roster, self.refuse, self.note))
        self.services.add(Renewer(self, self.registry_supervisor, on_change, self.note))

    def refuse(self, error: LucError) -> None:
        self.note(EventKind.AGENT_STOPPED, error.message)
        self.stop_soon()

    def stop_soon(self) -> None:
        self.controllers.close()
        self.luc.simulation.nodes[self.node].crash()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        with self.runtime.runner() as runner:
            return runner.run(work)

    def start_cluster_controllers(self) -> None:
        self.runtime.register_port(BACKUPS, self.backups.receive)
        self.controllers.start(*self.cluster_controllers(lambda: True))

    async def run_controllers(self) -> None:
        """Run the controllers of the cluster, of etcd members and of host removals until cancelled."""
        self.controllers.start(self.registry_supervisor, self.services[Exclusion])
        self.start_cluster_controllers()
        try:
            await asyncio.Event().wait()
        finally:
            self.controllers.close()

    async def call(self, request: Request[T], on_event: Callable[[Event], None] | None = None) -> T:
        """As `Client.call`, by root."""

        async def emit(event: Event) -> None:
            if on_event:
                on_event(event)

        return await catalog.answer(Context(self, Caller.local(0), emit), request)

    def mark_leaving(self, leaving: bool) -> None:
        disks = self.cell.storage.disks
        disks.leaving = disks.leaving | {self.node} if leaving else disks.leaving - {self.node}
        disks.poll()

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

    image_usage = image_sizes
