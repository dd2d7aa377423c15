"""The agent of one host: wires its actors to the real adapters."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

import lucos
from lucos.access.messages import WEB
from lucos.actors import Message, World
from lucos.actors.jobs import JOBS
from lucos.actors.policy import POLICY
from lucos.actors.ports import HYPERVISOR, LINKS, REGISTRY, SOLVER
from lucos.actors.real import GrpcTransport, RealRuntime, SealedDatagrams, Secrets, SolverProcess
from lucos.actors.real.policy import PolicyPort
from lucos.actors.real.tunnel import Tunnel
from lucos.agent import direct_calls
from lucos.agent.api_server import Api
from lucos.agent.core import Agent
from lucos.agent.guests.batch_jobs import STEP_S, Jobs
from lucos.agent.guests.console import open_line
from lucos.agent.guests.port_forward import CALL, answer_call
from lucos.agent.guests.uplinks import UplinkSync
from lucos.agent.host_settings import host_settings
from lucos.agent.member_sync import MemberSync
from lucos.agent.peers import Peers
from lucos.agent.standby_images import StandbyImages
from lucos.agent.status import StatusPort
from lucos.api.answers import Finding
from lucos.backups.control.messages import BACKUPS
from lucos.backups.control.site_targets import SiteTargets
from lucos.cluster.disk_service import LEAVES_TAG, DiskService, hypervisor_settings, open_images
from lucos.cluster.etcd.connection import open_registry
from lucos.cluster.file_permissions import keep_private
from lucos.cluster.join.protocol import JOINING_OFFSET
from lucos.cluster.join.revocation import Exclusion
from lucos.cluster.join.server import JoinServer
from lucos.cluster.key_exchange import KeyExchange
from lucos.cluster.pki import read_keyring
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.renewer import Renewer
from lucos.cluster.upgrade.installer import Installer
from lucos.cluster.upgrade.messages import INSTALLER
from lucos.common.clock import now_s
from lucos.common.errors import LucError, UnknownObject, Unreachable
from lucos.common.streams import pump
from lucos.control.calls import call, sending_as
from lucos.control.config import AgentConfig
from lucos.control.controller import Controller
from lucos.control.event_log import COPIED, EVENTS, EventLog
from lucos.control.guest_commands import run_in_guest
from lucos.control.journal import JOURNAL
from lucos.control.outdated_hosts import ReleaseWatcher
from lucos.control.queries.description import AGENT
from lucos.control.queries.examination import DOCTOR
from lucos.environments.cluster_rules.sync import RulesWatcher
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.near.tracker import NearTracker
from lucos.environments.publishing.publisher import Publisher
from lucos.environments.reconciler import RECONCILER, Reconciler
from lucos.environments.tracker import Environments
from lucos.hostnet.firewall.host_rules import HOST_PORTS
from lucos.hostnet.links import LinuxLinks
from lucos.hostnet.qos import Queues
from lucos.hosts import calls
from lucos.hosts.address_change import AddressWatcher, await_addresses
from lucos.hosts.devices import DeviceMonitor
from lucos.hosts.lans.sync import LanSync
from lucos.hosts.pools import PoolMonitor
from lucos.hypervisors.adapters import Hypervisor, check_platform, open_hypervisor
from lucos.model import Detail, Event
from lucos.model.events import EventKind
from lucos.model.host_port import is_address
from lucos.monitoring.alerts.courier import Courier
from lucos.monitoring.alerts.messages import COURIER
from lucos.monitoring.doctor.connectivity import Doctor
from lucos.monitoring.doctor.probes import HealthProbes
from lucos.monitoring.energy.meter import EnergyMeter, Rapl
from lucos.monitoring.ganglia import GangliaReader
from lucos.monitoring.overview.recorder import Recorder
from lucos.networks.messages import NETWORKS, PORTS
from lucos.networks.traffic import NEAR
from lucos.overlay import MEMBERSHIP, Leave, Member
from lucos.overlay.messages import SetTags
from lucos.power.bmc.switches import BmcSwitches, read_watts
from lucos.power.machine import LinuxMachine
from lucos.resources.host.actor import Host
from lucos.resources.host.symptoms import Probed
from lucos.resources.messages import HOST, RULES, SCHEDULER, VOLUME_MANAGER, StepAside
from lucos.resources.schedulers.strategies import make_scheduler
from lucos.sites.admission import Admissions
from lucos.sites.copies.boot_gate import BootGate
from lucos.sites.crossing import link_crossings
from lucos.sites.networks.controller import SiteNetworks
from lucos.sites.reachability import examine_relays
from lucos.sites.split.controller import Splitter
from lucos.sites.split.services import seeds_of
from lucos.storage import protocol
from lucos.storage.jobfiles import JobFiles
from lucos.volumes.manager import VolumeManager

log = logging.getLogger("lucos.agent")

LEAVE_TIMEOUT_S = 2.0
LONG_LEASE_TIMEOUT_S = 6.0


def _host_ports(config: AgentConfig) -> set[int]:
    """The ports on which hosts listen, if all are configured like this one."""
    me = config.agent
    return {
        *HOST_PORTS,
        me.transport_port,
        me.membership_port,
        me.transport_port + JOINING_OFFSET,
        config.images.port,
    }


class Daemon(Agent):
    """`await start()`, wait for `stopped`, `await close()`; `start` raises classes of lucos.common.errors."""

    runtime: RealRuntime
    transport: GrpcTransport
    hypervisor: Hypervisor

    def __init__(self, config: AgentConfig) -> None:
        self.stopped = asyncio.Event()
        self.failure: BaseException | None = None
        self.refusal: LucError | None = None
        node, state_dir = config.agent.node, Path(config.agent.state_dir)
        keep_private(config)
        secrets = KeyFiles(config.security).secrets()
        self._peers = Peers(self)
        transport = GrpcTransport(
            node,
            secrets,
            self._peers.resolve,
            log,
            on_tunnel=self._tunnel,
            objection=lambda certificate: self.exclusion.objection(certificate),
            on_objection=lambda *objection: self.exclusion.told(*objection),
            find=self._peers.find,
            on_exchange=self._exchange,
        )
        keyring = read_keyring(Path(config.security.keyring))
        self._datagrams = SealedDatagrams(
            node, keyring, self._peers.resolve_datagram, log, state_dir / "datagrams"
        )
        self._datagrams.on_plain = self._hear_plain
        runtime = RealRuntime(
            node,
            state_dir=state_dir,
            transport=transport,
            datagrams=self._datagrams,
            on_event=self._on_event,
            on_fatal=self._on_fatal,
            spare_dir=Path(f"{config.agent.socket}.state"),
            log=log,
        )
        super().__init__(
            config,
            runtime=runtime,
            transport=transport,
            events=EventLog(node, state_dir / "events.jsonl", sending_as(self, EVENTS), runtime.loop.time),
            hypervisor=open_hypervisor(hypervisor_settings(config), sending_as(self, HYPERVISOR)),
            switches=BmcSwitches(self),
            machine=LinuxMachine(self),
        )
        self._add_cluster_services(secrets.certificate)
        self._add_host_services()
        self._add_monitoring()
        self._api = Api(self, Path(config.agent.socket))

    def _add_cluster_services(self, certificate: bytes) -> None:
        config, roster, add = self.config, self.roster, self.services.add
        me = config.agent
        self.disk_service = add(DiskService(config))
        self.join_server = add(
            JoinServer(config, roster, self.members, self.note, Admissions(self, self.sites))
        )
        self.exclusion: Exclusion = add(
            Exclusion(
                me.node, me.listen, certificate, roster, self.refuse, self.note, self._inquire, self.present
            )
        )
        self.renewer = add(Renewer(self, self.registry_supervisor, self._use_keys, self.note))
        self.splitter = Splitter(self)
        self._registry = open_registry(
            config,
            self.registry_supervisor.endpoints,
            lambda to, message: self.runtime.deliver(to, self.splitter.checked(to, message), REGISTRY),
        )
        self._installer = Installer(self)

    def _add_host_services(self) -> None:
        config, scheduler = self.config, self.config.scheduler
        self.hypervisor.disks.locate = self._peers.locate
        link_crossings(self, self.sites, self.hypervisor)
        complain = partial(self.note, EventKind.NETWORK_FAILED)
        self._encryption = KeyExchange(
            config, self.transport.exchange, self._peers.partners, self.exclusion.voided, complain
        )
        self._links = LinuxLinks(
            sending_as(self, LINKS),
            lambda: {*_host_ports(config), *self.sites.ports},
            Queues(config.network.link_mbps, complain),
            self._encryption.cover,
        )
        self._devices = DeviceMonitor(self, self.hypervisor)
        self._lans = LanSync(self, complain, self._links.close_to_routing)
        self._site_networks = SiteNetworks(self, self.sites, self._encryption)
        self._solver = SolverProcess(sending_as(self, SOLVER))
        self._policy = PolicyPort(scheduler.own_policy, scheduler.policy, sending_as(self, POLICY))
        self.jobs = Jobs(
            lambda vm, line, data: run_in_guest(self, vm, self.node, line, STEP_S, data),
            self.services.add(JobFiles(partial(open_images, config), Path(config.security.ca))),
            sending_as(self, JOBS),
        )

    def _add_monitoring(self) -> None:
        config = self.config
        self._status = StatusPort(self, self._facts)

        def findings() -> list[Finding]:
            return [*self.controllers.findings(), *examine_relays(self, self.sites)]

        self.doctor = Doctor(self, self._encryption, findings, self._site_networks, self._lans, self._devices)
        self.services.add(self.doctor)
        loads = Path(config.agent.state_dir, "loads.msgpack")
        self._recorder = Recorder(self, loads, lambda: self.web.configured or self.sites.federated)
        self._meter = EnergyMeter(
            self, self.node, config.energy, partial(read_watts, self, self.node), Rapl()
        )

    async def start(self) -> None:
        """Bring up ports first, then trackers, then the local API, so that nothing is asked too early."""
        me = self.config.agent
        # First of all, as the host's own address may move to a bridge.
        await self._lans.restore()
        await self._encryption.reach_relay()
        await await_addresses(self.config, self.stopped)
        await asyncio.to_thread(self.disk_service.start)
        await self.hypervisor.start()
        check_platform(self.config.hypervisor.driver, self.hypervisor.platform)
        await self.transport.start(me.listen, me.transport_port, self.runtime.arrive)
        await self._datagrams.start(me.listen, me.membership_port, self.runtime.arrive)
        runtime = self.runtime
        # Other hosts cannot reach private ports. They ask the trackers, which check each request.
        runtime.register_port(HYPERVISOR, lambda m, s: self.hypervisor.receive(m, s), private=True)
        runtime.register_port(REGISTRY, self._ask_registry, private=True)
        runtime.register_port(SOLVER, self._solver.receive)
        runtime.register_port(LINKS, self._links.receive, private=True)
        runtime.register_port(POLICY, self._policy.receive, private=True)
        runtime.register_port(COURIER, Courier(self.node, sending_as(self, COURIER)).receive, private=True)
        runtime.register_port(EVENTS, self.events.receive)
        runtime.register_port(JOBS, self.jobs.receive)
        runtime.register_port(AGENT, self._status.receive)
        runtime.register_port(DOCTOR, self.doctor.receive)
        runtime.register_port(INSTALLER, self._installer.receive)
        runtime.register_port(BACKUPS, self.backups.receive)
        runtime.register_port(JOURNAL, self.journal.receive)
        runtime.register_port(WEB, self.web.receive)
        if self._encryption.enabled:
            self.controllers.start(self._encryption)
        self.controllers.start(self.registry_supervisor, self.exclusion)
        await self.exclusion.check_this_host()
        uplinks = UplinkSync(self, self._links)
        await uplinks.restore()
        self.controllers.start(uplinks)
        runtime.spawn(MEMBERSHIP, lambda world: self._peers.make_membership(world, self._encryption))
        runtime.spawn(NETWORKS, self._peers.make_networks)
        runtime.spawn(PORTS, lambda world: Publisher(world, self.config.lease, witness=me.witness))
        runtime.spawn(VOLUME_MANAGER, VolumeManager)
        runtime.spawn(RULES, lambda world: RulesWatcher(world, me.site))
        runtime.spawn(HOST, self._make_host)
        runtime.spawn(SCHEDULER, lambda world: make_scheduler(world, self.config.scheduler))
        self.controllers.start(gate := BootGate(self))
        runtime.spawn(ENVIRONMENTS, lambda world: Environments(world, self.config.volumes, gate.hold))
        runtime.spawn(NEAR, NearTracker)
        runtime.spawn(RECONCILER, partial(Reconciler, in_turn=True, clock=time.time))
        self.controllers.start(*self._host_controllers())
        await self._api.start()
        self.controllers.start(self.web)
        self.note(EventKind.AGENT_STARTED, f"luc {lucos.__version__}")
        self._policy.start(partial(self.note, EventKind.POLICY_FAILED))
        self.join_server.start()
        self.controllers.start(
            *self.cluster_controllers(self.web.serves), ReleaseWatcher(self), SiteTargets(self)
        )
        if self._installer.enabled:
            self.controllers.start(self._installer)

    def _host_controllers(self) -> Iterator[Controller]:
        config = self.config
        yield MemberSync(self, self._links)
        yield self._lans
        yield self.power
        yield self._devices
        yield PoolMonitor(self)
        if self._encryption.enabled:
            yield self._site_networks
        yield self._recorder
        yield self._meter
        yield AddressWatcher(config)
        if config.registry.managed:
            yield self.splitter
        yield HealthProbes(config, lambda: self._datagrams.heard.ahead_s(now_s()), self.members, self._probed)
        if config.ganglia.address:
            yield GangliaReader(config.ganglia, partial(self.runtime.deliver, HOST, sender=AGENT))
        if not config.agent.witness and any(url.startswith("luc://") for url in config.images.stores):
            yield StandbyImages(self, self.disk_service)

    def _ask_registry(self, message: Message, sender: str) -> None:
        if refusal := self.splitter.refusal(message, sender):
            self.runtime.deliver(sender, refusal, REGISTRY)
        else:
            self._registry.receive(message, sender)

    def _probed(self, probed: Probed) -> None:
        self._status.drives = probed.drives
        self.runtime.deliver(HOST, probed, AGENT)
        if not probed.unwritable:
            self.runtime.store.catch_up()

    def _use_keys(self, secrets: Secrets, keyring: list[bytes]) -> None:
        self.transport.renew(secrets)
        self._datagrams.renew(keyring)
        self.join_server.load_certificate()
        self.web.keys_changed()

    def _inquire(self, question: bytes, addresses: Sequence[str]) -> None:
        """Send a removal inquiry (see `Exclusion`), by default to the voters and the seed hosts."""
        me = self.config.agent
        urls = (*self.registry_supervisor.endpoints, *(f"//{seed}" for seed in seeds_of(self.config)))
        for host in filter(is_address, addresses or [urlsplit(url).hostname or "" for url in urls]):
            self._datagrams.send_plain(question, (host, me.membership_port))

    def _hear_plain(self, datagram: bytes, source: tuple[str, int]) -> None:
        if answer := self.exclusion.hear(datagram, source[0], self.config.security.ca):
            self._datagrams.send_plain(answer, source)

    def mark_leaving(self, leaving: bool) -> None:
        self.runtime.deliver(MEMBERSHIP, SetTags({LEAVES_TAG: "1" if leaving else ""}), AGENT)

    def stop_soon(self) -> None:
        self.stopped.set()

    def refuse(self, error: LucError) -> None:
        """Stop the agent because this host cannot be a cluster member. `refusal` holds the reason."""
        self.refusal = error
        self.stopped.set()

    async def close(self) -> None:
        """Leave the membership and stop. The guests keep running."""
        self.backups.cancel()
        await self.web.close()
        await self._api.close()
        await self.overview.close()
        await asyncio.gather(self._recorder.close(), self._meter.close())
        self.jobs.close()
        self._installer.cancel()
        self.join_server.close()
        self.exclusion.cancel()
        await self.renewer.close()
        self.controllers.close(keep=(self.registry_supervisor, self._encryption))
        await self.sites.close()
        if self.failure is None:
            # A refused host does not own its VMs, so it takes no long lease.
            self.note(EventKind.AGENT_STOPPED, str(self.refusal or await self._take_long_lease()))
            farewell = asyncio.Event()
            self.runtime.register_port("farewell", lambda _m, _s: farewell.set())
            self.runtime.deliver(MEMBERSHIP, Leave(), "farewell")
            try:
                await asyncio.wait_for(farewell.wait(), LEAVE_TIMEOUT_S)
            except TimeoutError:
                log.warning("timed out announcing the shutdown to other hosts")
        await self.registry_supervisor.close()
        await self._encryption.close()
        self.runtime.close()
        self._datagrams.close()
        await self.transport.close()
        await self.hypervisor.close()
        self.disk_service.close()
        await self._links.close()
        await self._lans.close()
        await self._registry.close()
        await self._solver.close()
        await self._policy.close()

    async def _take_long_lease(self) -> str:
        """Prepare the guests to run without an agent. Returns the text of the event."""
        try:
            lease = await call(self, HOST, StepAside, LONG_LEASE_TIMEOUT_S)
        except Unreachable as error:
            return f"guests run on; those that may be restarted soon start on other hosts: {error.message}"
        if not lease.leased:
            return "guests run on"
        lasts_s = lease.lasts_s
        time = f"{lasts_s / 60:.0f} minutes" if lasts_s > 90 else f"{lasts_s:.0f} s"
        text = f"guests run on; after {time} without an agent other hosts start {lease.leased} of them"
        return f"{text} ({lease.error})" if lease.error else text

    # --- used by API operations -------------------------------------------------------------------------

    def members(self) -> list[Member]:
        return self._peers.members()

    @property
    def whole(self) -> bool:
        return self._peers.whole

    async def check_image(self, name: str) -> dict[str, str]:
        return await asyncio.to_thread(self.hypervisor.disks.ask, protocol.Describe(name))

    async def image_sizes(self, images: list[str]) -> dict[str, int]:
        return await asyncio.to_thread(self.hypervisor.disks.ask, protocol.Sizes(images))

    async def image_usage(self, images: list[str]) -> dict[str, int]:
        return await asyncio.to_thread(self.hypervisor.disks.ask, protocol.Room(images))

    # --- wiring -----------------------------------------------------------------------------------------

    def _make_host(self, world: World) -> Host:
        platform = msgspec.structs.replace(self.hypervisor.platform, lans=self._lans.ready)
        return Host(world, host_settings(self.config, platform))

    def _on_event(self, event: Event) -> None:
        log.info("%s %s: %s", event.kind, event.subject, event.text)
        self.events.record(event)
        if event.kind.startswith(COPIED):
            self.events.copy(event, self.present())

    def _on_fatal(self, actor: str, error: BaseException) -> None:
        log.critical("actor %s failed permanently: %r", actor, error)
        self.failure = error
        self.stopped.set()

    async def _exchange(self, node: str, question: bytes) -> bytes:
        if question.startswith(calls.PREFIX):
            return await direct_calls.answer(self, node, question)
        return await self._encryption.answer(node, question)

    async def _tunnel(self, kind: str, argument: str, tunnel: Tunnel) -> None:
        if kind == CALL:
            await answer_call(self, argument, tunnel)
        elif kind in ("console", "screen"):
            await pump(tunnel, await open_line(self, kind, argument))
        else:
            raise UnknownObject(f"no tunnel of kind {kind}")

    def _facts(self) -> dict[str, Detail]:
        rss_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
        facts: dict[str, Detail] = {"pid": os.getpid(), "rss_mib": rss_mib, **self.hypervisor.describe()}
        if self._lans.ready:
            facts["lans"] = list(self._lans.ready)
        return facts
