"""Builds an agent from adapters. The daemon passes real ones, and the simulator simulated ones."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from lucos.agent.guests.health_checks import probe_guest
from lucos.agent.operations.rules import enforce_script
from lucos.agent.tables import TABLES
from lucos.agent.web.service import DeviceGranter, UsageMeter, WebService
from lucos.agent.web.site_gateway import SiteGateway
from lucos.backups.control.health import troubles_of
from lucos.backups.control.runner import BackupRunner
from lucos.cluster.etcd.health import probe
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.renewal.renewer import Renewer
from lucos.control.agent import RegistryProbe, Runtime
from lucos.control.components import AgentComponents, Services, TunnelTransport
from lucos.control.config import AgentConfig
from lucos.control.controller import Controller
from lucos.control.event_log import EventLog
from lucos.control.federation.service import DirectoryWatcher, Sites
from lucos.control.journal import Journal
from lucos.control.roster import Roster
from lucos.control.supervisor import ControllerSupervisor
from lucos.hypervisors.adapters import Guests
from lucos.model.events import EventKind
from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.alerts.deputies import ReceiverSync
from lucos.monitoring.operations.metrics import serve_metrics
from lucos.monitoring.overview.service import OverviewService
from lucos.power.port import Machine, PowerControl, Switches
from lucos.power.saving.controller import PowerSaver
from lucos.power.service import PowerService
from lucos.power.upkeep_waker import UpkeepWaker
from lucos.sites.copies.controller import SiteCopies
from lucos.sites.copies.distribution import ImageDistribution
from lucos.sites.copies.pin_store import PinStore, WorkerPinStore
from lucos.sites.exchange import SiteExchange
from lucos.sites.handover.controller import SiteHandover
from lucos.sites.outage_watch import OutageWatch
from lucos.sites.replacement.controller import SiteReplacement
from lucos.sites.rollouts.controller import RolloutController
from lucos.sites.shared.controller import SettingsSync
from lucos.sites.shared.store import CopyCache
from lucos.sites.tls_link import TlsLink
from lucos.sites.trials.controller import Trials
from lucos.sites.verdicts import Verdicts


class Agent(AgentComponents):
    """What every agent has. A subclass adds its membership, images and keys, and starts the controllers."""

    def __init__(
        self,
        config: AgentConfig,
        *,
        runtime: Runtime,
        transport: TunnelTransport,
        hypervisor: Guests,
        events: EventLog,
        switches: Switches,
        machine: Machine,
        simulated: bool = False,
    ) -> None:
        self.config, self.node = config, config.agent.node
        self.runtime, self.transport, self.hypervisor, self.events = runtime, transport, hypervisor, events
        self.tables = TABLES
        self.roster = Roster(self, TABLES)
        self.controllers = ControllerSupervisor(self, self.note)
        self.sites = Sites(self, TlsLink)
        self.journal = Journal(self)
        self.backups = BackupRunner(self)
        self.web = WebService(self)
        self.services = Services()
        self.services.add(CopyCache(self))
        self.services.add(WorkerPinStore(self), PinStore)
        self.registry_supervisor = self.services.add(RegistrySupervisor(self, self.note))
        self.power = self.services.add(PowerService(self, switches, machine), PowerControl)
        self.overview = self.services.add(OverviewService(self, simulated=simulated))

    def cluster_controllers(self, serves_web: Callable[[], bool]) -> list[Controller]:
        """In start order. The daemon adds the controllers that need a real host's devices and services."""
        serve_metrics(self)
        return [
            alerter := Alerter(self),
            UsageMeter(self, lambda: serves_web() or self.sites.federated),
            DeviceGranter(self),
            self.backups,
            self.services[Renewer],
            UpkeepWaker(self),
            SiteGateway(self),
            SiteCopies(self),
            ImageDistribution(self),
            SiteReplacement(self),
            DirectoryWatcher(self, self.sites),
            SiteExchange(self, self.sites, alerter.faults, troubles_of),
            verdicts := Verdicts(self),
            SettingsSync(self, enforce_script, verdicts.exchange),
            OutageWatch(self),
            ReceiverSync(self),
            SiteHandover(self),
            Trials(self, probe_guest),
            self.services.add(RolloutController(self)),
            PowerSaver(self),
        ]

    def note(self, kind: EventKind, text: str, subject: str = "") -> None:
        self.runtime.emit(kind, subject or self.node, text, {})

    def present(self) -> list[str]:
        """Names of the members that are alive or only suspect, this host included."""
        return sorted({self.node, *(m.node for m in self.members() if m.present)})

    async def probe_registry(self, timeout_s: float) -> RegistryProbe:
        return await asyncio.to_thread(probe, self.config, timeout_s)
