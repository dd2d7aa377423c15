"""The agent of one host: wires its actors to the real adapters."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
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
from lucos.actors.real import (
    GrpcTransport,
    RealRuntime,
    SealedDatagrams,
    Secrets,
    SolverProcess,
)
from lucos.actors.real.policy import PolicyPort
from lucos.actors.real.tunnel import Tunnel
from lucos.agent import direct_calls
from lucos.agent.api_server import Api
from lucos.agent.capacity import capacity, machine
from lucos.agent.controller_list import cluster_controllers
from lucos.agent.guests.batch_jobs import STEP_S, Jobs
from lucos.agent.guests.console import open_line
from lucos.agent.guests.port_forward import CALL, answer_call
from lucos.agent.guests.uplinks import UplinkSync
from lucos.agent.member_sync import MemberSync
from lucos.agent.standby_images import StandbyImages
from lucos.agent.web.service import WebService
from lucos.backups.control.messages import BACKUPS
from lucos.backups.control.runner import BackupRunner
from lucos.cluster.disk_service import (
    LEAVES_TAG,
    STORAGE_TAG,
    DiskService,
    hypervisor_settings,
    open_images,
    storage_address,
)
from lucos.cluster.etcd.connection import open_registry
from lucos.cluster.etcd.health import probe
from lucos.cluster.etcd.releases import ETCD_TAG, installed_release
from lucos.cluster.etcd.supervisor import RegistrySupervisor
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
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, UnknownObject, Unreachable
from lucos.control.agent import RegistryProbe
from lucos.control.components import Services
from lucos.control.config import AgentConfig
from lucos.control.controller import Controller
from lucos.control.event_log import COPIED, EVENTS, EventLog
from lucos.control.federation.service import Sites
from lucos.control.guest_commands import run_in_guest
from lucos.control.journal import JOURNAL, Journal
from lucos.control.queries.data_at_risk import AskRisk, risk_of
from lucos.control.queries.description import AGENT, AskDrives, Describe, Description, Drives
from lucos.control.queries.examination import DOCTOR
from lucos.control.queries.trackers import LOOKUP_S, member_of
from lucos.control.roster import Roster
from lucos.control.streams import pump
from lucos.control.supervisor import ControllerSupervisor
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
from lucos.hypervisors.adapters import check_platform, open_hypervisor
from lucos.model import Detail, Event
from lucos.model.events import EventKind
from lucos.model.host_port import at_port, is_address
from lucos.monitoring.alerts.courier import Courier
from lucos.monitoring.alerts.messages import COURIER
from lucos.monitoring.doctor.connectivity import Doctor
from lucos.monitoring.doctor.probes import HealthProbes
from lucos.monitoring.energy.meter import EnergyMeter, Rapl
from lucos.monitoring.ganglia import GangliaReader
from lucos.monitoring.migration_progress import AskProgress, progress_of
from lucos.monitoring.overview.recorder import Recorder
from lucos.monitoring.overview.service import OverviewService
from lucos.networks.messages import NETWORKS, PORTS
from lucos.networks.tracker import Networks
from lucos.networks.traffic import NEAR
from lucos.networks.underlay import MTU_TAG, MTU_USUAL
from lucos.overlay import MEMBERSHIP, Leave, Lookup, Member, Membership, MembershipSettings
from lucos.overlay.members import WITNESS_TAG
from lucos.overlay.messages import SetTags
from lucos.power.bmc.switches import BmcSwitches, read_watts
from lucos.power.machine import LinuxMachine
from lucos.power.port import PowerControl
from lucos.power.service import PowerService
from lucos.registry.client import TIMEOUT_S
from lucos.resources.host.actor import Host
from lucos.resources.host.boots import at_once_for
from lucos.resources.host.settings import HostSettings
from lucos.resources.host.symptoms import Probed, Space
from lucos.resources.messages import HOST, KEEPER, RULES, SCHEDULER, StepAside, SteppedAside
from lucos.resources.schedulers.strategies import make_scheduler
from lucos.sites.admission import Admissions
from lucos.sites.copies.boot_gate import BootGate
from lucos.sites.crossing import link_crossings
from lucos.sites.networks.controller import SiteNetworks
from lucos.sites.split.controller import Splitter
from lucos.sites.split.services import seeds_of
from lucos.sites.tls_link import TlsLink
from lucos.storage.jobfiles import JobFiles
from lucos.volumes.manager import VOLUMES_FORMAT, VOLUMES_TAG, VolumeManager

log = logging.getLogger("lucos.agent")

LEAVE_TIMEOUT_S = 2.0
FIND_TIMEOUT_S = 3.0
STEP_ASIDE_TIMEOUT_S = 6.0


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


class Agent:
    """`await start()`, wait for `stopped`, `await close()`; `start` raises classes of lucos.common.errors."""

    def __init__(self, config: AgentConfig) -> None:
        self.config = config
        self._drives: tuple[Space, ...] = ()
        self.node = config.agent.node
        self.stopped = asyncio.Event()
        self.failure: BaseException | None = None
        self.refusal: LucError | None = None
        self._membership: Membership | None = None
        self._networks: Networks | None = None
        state_dir = Path(config.agent.state_dir)
        keep_private(config)
        self.disk_service = DiskService(config)
        security = config.security
        secrets = KeyFiles(security).secrets()
        self.roster = Roster(lambda question: self.runtime.ask(REGISTRY, question, TIMEOUT_S))
        self.sites = Sites(self, TlsLink)
        self.join_server = JoinServer(
            config, self.roster, self.members, self._note, Admissions(self, self.sites)
        )
        self.exclusion = Exclusion(
            self.node,
            config.agent.listen,
            secrets.certificate,
            self.roster,
            self.refuse,
            self._note,
            self._inquire,
            self.present,
        )
        self.transport = GrpcTransport(
            self.node,
            secrets,
            self._resolve,
            log,
            on_tunnel=self._tunnel,
            objection=self.exclusion.objection,
            on_objection=self.exclusion.told,
            find=self._find,
            on_exchange=self._exchange,
        )
        self._datagrams = SealedDatagrams(
            self.node,
            read_keyring(Path(security.keyring)),
            self._resolve_datagram,
            log,
            state_dir / "datagrams",
        )
        self._datagrams.on_plain = self._hear_plain
        self.runtime: RealRuntime = RealRuntime(
            self.node,
            state_dir=state_dir,
            transport=self.transport,
            datagrams=self._datagrams,
            on_event=self._on_event,
            on_fatal=self._on_fatal,
            spare_dir=Path(f"{config.agent.socket}.state"),
            log=log,
        )
        self.events = EventLog(
            self.node,
            state_dir / "events.jsonl",
            lambda to, message: self.runtime.deliver(to, message, EVENTS),
            self.runtime.loop.time,
        )
        self.hypervisor = open_hypervisor(
            hypervisor_settings(config),
            lambda to, message: self.runtime.deliver(to, message, HYPERVISOR),
        )
        self.hypervisor.disks.locate = self._locate
        link_crossings(self, self.sites, self.hypervisor)
        complain = partial(self._note, EventKind.NETWORK_FAILED)
        self._encryption: KeyExchange = KeyExchange(
            config, self.transport.exchange, self._partners, self.exclusion.voided, complain
        )
        self._links = LinuxLinks(
            lambda to, message: self.runtime.deliver(to, message, LINKS),
            lambda: {*_host_ports(config), *self.sites.ports},
            Queues(config.network.link_mbps, complain),
            self._encryption.cover,
        )
        self._devices = DeviceMonitor(self, self.hypervisor)
        self._lans = LanSync(self, complain, self._links.close_to_routing)
        self.keeper = RegistrySupervisor(self, self._note)
        self.renewer = Renewer(self, self.keeper, self._use_keys, self.disk_service.reloads, self._note)
        self.splitter: Splitter = Splitter(self)
        self._registry = open_registry(
            config,
            self.keeper.endpoints,
            lambda to, message: self.runtime.deliver(to, self.splitter.checked(to, message), REGISTRY),
        )
        self._solver = SolverProcess(lambda to, message: self.runtime.deliver(to, message, SOLVER))
        self._policy = PolicyPort(
            config.scheduler.own_policy,
            config.scheduler.policy,
            lambda to, message: self.runtime.deliver(to, message, POLICY),
        )
        self.jobs = Jobs(
            lambda vm, line, data: run_in_guest(self, vm, self.node, line, STEP_S, data),
            JobFiles(partial(open_images, config), Path(security.ca)),
            lambda to, message: self.runtime.deliver(to, message, JOBS),
        )
        self._controllers = ControllerSupervisor(self, self._note)
        self._site_networks = SiteNetworks(self, self.sites, self._encryption)
        self.doctor = Doctor(
            self, self._encryption, self._controllers.findings, self._site_networks, self._lans, self._devices
        )
        self.journal = Journal(self)
        self._installer = Installer(self)
        self.power: PowerService = PowerService(self, BmcSwitches(self), LinuxMachine(self))
        self._backups = BackupRunner(self)
        self._web = WebService(self)
        self._recorder = Recorder(
            self, state_dir / "loads.msgpack", lambda: self._web.configured or self.sites.federated
        )
        self._meter = EnergyMeter(
            self, self.node, config.energy, partial(read_watts, self, self.node), Rapl()
        )
        self.overview = OverviewService(self)
        self._api = Api(self, Path(config.agent.socket))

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
        courier = Courier(self.node, lambda to, message: runtime.deliver(to, message, COURIER))
        runtime.register_port(COURIER, courier.receive, private=True)
        runtime.register_port(EVENTS, self.events.receive)
        runtime.register_port(JOBS, self.jobs.receive)
        runtime.register_port(AGENT, self._describe)
        runtime.register_port(DOCTOR, self.doctor.receive)
        runtime.register_port(INSTALLER, self._installer.receive)
        runtime.register_port(BACKUPS, self._backups.receive)
        runtime.register_port(JOURNAL, self.journal.receive)
        runtime.register_port(WEB, self._web.receive)
        if self._encryption.enabled:
            self._controllers.start(self._encryption)
        self._controllers.start(self.keeper, self.exclusion)
        await self.exclusion.check_this_host()
        uplinks = UplinkSync(self, self._links)
        await uplinks.restore()
        self._controllers.start(uplinks)
        runtime.spawn(MEMBERSHIP, self._make_membership)
        runtime.spawn(NETWORKS, self._make_networks)
        runtime.spawn(PORTS, lambda world: Publisher(world, self.config.lease, witness=me.witness))
        runtime.spawn(KEEPER, lambda world: VolumeManager(world, self._all_keep_volumes))
        runtime.spawn(RULES, lambda world: RulesWatcher(world, me.site))
        runtime.spawn(HOST, lambda world: Host(world, self._host_settings()))
        runtime.spawn(SCHEDULER, lambda world: make_scheduler(world, self.config.scheduler))
        self._controllers.start(gate := BootGate(self))
        runtime.spawn(ENVIRONMENTS, lambda world: Environments(world, self.config.volumes, gate.hold))
        runtime.spawn(NEAR, NearTracker)
        runtime.spawn(RECONCILER, partial(Reconciler, in_turn=True, clock=time.time))
        self._controllers.start(*self._host_controllers())
        await self._api.start()
        self._controllers.start(self._web)
        self._note(EventKind.AGENT_STARTED, f"luc {lucos.__version__}")
        self._policy.start(partial(self._note, EventKind.POLICY_FAILED))
        self.join_server.start()
        self._controllers.start(*cluster_controllers(self, self._backups, self._web.serves))
        if self._installer.enabled:
            self._controllers.start(self._installer)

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
        self._drives = probed.drives
        self.runtime.deliver(HOST, probed, AGENT)
        if not probed.unwritable:
            self.runtime.store.catch_up()

    def _use_keys(self, secrets: Secrets, keyring: list[bytes]) -> None:
        self.transport.renew(secrets)
        self._datagrams.renew(keyring)
        self.join_server.load_certificate()
        self._web.keys_changed()

    def _inquire(self, question: bytes, addresses: Sequence[str]) -> None:
        """Send a removal inquiry (see `Exclusion`), by default to the voters and the seed hosts."""
        me = self.config.agent
        urls = (*self.keeper.endpoints, *(f"//{seed}" for seed in seeds_of(self.config)))
        for host in filter(is_address, addresses or [urlsplit(url).hostname or "" for url in urls]):
            self._datagrams.send_plain(question, (host, me.membership_port))

    def _hear_plain(self, datagram: bytes, source: tuple[str, int]) -> None:
        if answer := self.exclusion.hear(datagram, source[0], self.config.security.ca):
            self._datagrams.send_plain(answer, source)

    def _locate(self, node: str) -> str:
        """A host's storage address; see `Disks.locate`. Call from a worker thread."""
        found = asyncio.run_coroutine_threadsafe(member_of(self, node), self.runtime.loop)
        with suppress(TimeoutError):  # the agent stops
            if member := found.result(2 * LOOKUP_S):
                return storage_address(member)
        return ""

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
        self._backups.cancel()
        await self._web.close()
        await self._api.close()
        await self.overview.close()
        await asyncio.gather(self._recorder.close(), self._meter.close())
        self.jobs.close()
        self._installer.cancel()
        self.join_server.close()
        self.exclusion.cancel()
        await self.renewer.close()
        self._controllers.close(keep=(self.keeper, self._encryption))
        await self.sites.close()
        if self.failure is None:
            # A refused host does not own its VMs, so it takes no long lease.
            self._note(EventKind.AGENT_STOPPED, str(self.refusal or await self._step_aside()))
            farewell = asyncio.Event()
            self.runtime.register_port("farewell", lambda _m, _s: farewell.set())
            self.runtime.deliver(MEMBERSHIP, Leave(), "farewell")
            try:
                await asyncio.wait_for(farewell.wait(), LEAVE_TIMEOUT_S)
            except TimeoutError:
                log.warning("timed out announcing the shutdown to other hosts")
        await self.keeper.close()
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

    async def _step_aside(self) -> str:
        """Prepare the guests to run without an agent. Returns the text of the event."""
        try:
            aside = await self.runtime.ask(HOST, StepAside, STEP_ASIDE_TIMEOUT_S)
        except Unreachable as error:
            return f"guests run on; those that may be restarted soon start on other hosts: {error.message}"
        assert isinstance(aside, SteppedAside)
        if not aside.leased:
            return "guests run on"
        lasts_s = aside.lasts_s
        time = f"{lasts_s / 60:.0f} minutes" if lasts_s > 90 else f"{lasts_s:.0f} s"
        text = f"guests run on; after {time} without an agent other hosts start {aside.leased} of them"
        return f"{text} ({aside.error})" if aside.error else text

    # --- used by API operations -------------------------------------------------------------------------

    @property
    def services(self) -> Services:
        return Services(
            {
                DiskService: self.disk_service,
                JoinServer: self.join_server,
                Exclusion: self.exclusion,
                RegistrySupervisor: self.keeper,
                Renewer: self.renewer,
                Doctor: self.doctor,
                OverviewService: self.overview,
                PowerControl: self.power,
                JobFiles: self.jobs.files,
            }
        )

    async def probe_registry(self, timeout_s: float) -> RegistryProbe:
        return await asyncio.to_thread(probe, self.config, timeout_s)

    def members(self) -> list[Member]:
        return list(self._membership.members.values()) if self._membership else []

    @property
    def whole(self) -> bool:
        return self._membership is None or self._membership.whole

    def present(self) -> list[str]:
        """Names of the members that are alive or only suspect, this host included."""
        return sorted({self.node, *(m.node for m in self.members() if m.present)})

    def _all_keep_volumes(self) -> bool:
        return all(VOLUMES_TAG in member.tags for member in self.members() if member.present)

    async def check_image(self, name: str) -> dict[str, str]:
        """The image's `about` metadata. Raises `UnknownObject`, which lists the existing images."""
        return await asyncio.to_thread(self.hypervisor.disks.describe, name)

    async def image_sizes(self, images: list[str]) -> dict[str, int]:
        """The size in bytes of each image that exists."""
        return await asyncio.to_thread(self.hypervisor.disks.sizes, images)

    async def image_room(self, images: list[str]) -> dict[str, int]:
        """The bytes that each image uses in the store, excluding its base."""
        return await asyncio.to_thread(self.hypervisor.disks.room, images)

    # --- wiring -----------------------------------------------------------------------------------------

    def _host_settings(self) -> HostSettings:
        config = self.config
        most, room = capacity(config.host, machine())
        return HostSettings(
            capacity=most,
            room=room,
            memory_overcommit=config.host.memory_overcommit,
            site=config.agent.site,
            platform=msgspec.structs.replace(self.hypervisor.platform, lans=self._lans.ready),
            migration_address=config.hypervisor.migration_address or config.agent.listen,
            migration_timeout_s=config.hypervisor.migration_timeout_s,
            bandwidth_mibps=config.hypervisor.bandwidth_mibps,
            post_copy=config.hypervisor.post_copy,
            monitor=config.monitor,
            lease=config.lease,
            evicts=config.scheduler.strategy != "none",
            volumes=True,
            rules=True,
            witness=config.agent.witness,
            boots_at_once=at_once_for(most.cpu_pct),
        )

    def _make_membership(self, world: World) -> Membership:
        me = self.config.agent
        mtu = self._encryption.link_mtu()
        tags = {VOLUMES_TAG: VOLUMES_FORMAT} | ({} if mtu == MTU_USUAL else {MTU_TAG: str(mtu)})
        if self.config.registry.managed and (etcd := installed_release()):
            tags[ETCD_TAG] = etcd
        tags |= self._encryption.keys.me.tags
        if me.witness:
            tags[WITNESS_TAG] = "1"
        if storage := self.config.images.address:
            tags[STORAGE_TAG] = storage
        member = Member(self.node, me.listen, me.transport_port, me.membership_port, me.site, tags=tags)
        seeds = tuple(seed.replace("[", "").replace("]", "") for seed in seeds_of(self.config))
        settings = self.config.scheduler.membership(MembershipSettings())
        self._membership = Membership(world, settings, member, seeds)
        return self._membership

    def _make_networks(self, world: World) -> Networks:
        self._networks = Networks(world)
        return self._networks

    def _partners(self) -> list[Member]:
        """The hosts that the frames of VMs may go to: those in the view, and those that share a network."""
        met = self._networks.partners() if self._networks else ()
        return [*{member.node: member for member in (*met, *self.members())}.values()]

    def _member(self, node: str) -> Member | None:
        return self._membership.resolve(node) if self._membership else None

    async def _find(self, node: str) -> None:
        """Look up a host outside the view, so that `_resolve` finds it afterwards."""
        with suppress(Unreachable):
            await self.runtime.ask(MEMBERSHIP, partial(Lookup, key=node), FIND_TIMEOUT_S)

    def _resolve(self, node: str) -> str | None:
        member = self._member(node)
        return at_port(member.address, member.transport_port) if member else None

    def _resolve_datagram(self, node: str) -> tuple[str, int] | None:
        member = self._member(node)
        return (member.address, member.membership_port) if member else None

    def _on_event(self, event: Event) -> None:
        log.info("%s %s: %s", event.kind, event.subject, event.text)
        self.events.record(event)
        if event.kind.startswith(COPIED):
            self.events.copy(event, self.present())

    def _note(self, kind: EventKind, text: str, subject: str = "") -> None:
        self._on_event(Event(unix_s(), self.node, kind, subject or self.node, text))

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

    def _describe(self, message: Message, sender: str) -> None:
        if isinstance(message, Describe):
            facts: dict[str, Detail] = {
                "luc": lucos.__version__,
                "pid": os.getpid(),
                "rss_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024,
                **self.hypervisor.describe(),
            }
            facts |= {"lans": list(self._lans.ready)} if self._lans.ready else {}
            self.runtime.deliver(sender, Description(message.call_id, facts), AGENT)
        elif isinstance(message, AskDrives):
            self.runtime.deliver(sender, Drives(message.call_id, self._drives), AGENT)
        elif isinstance(message, AskRisk):
            judging = asyncio.ensure_future(risk_of(self.hypervisor, message))
            judging.add_done_callback(lambda judged: self.runtime.deliver(sender, judged.result(), AGENT))
        elif isinstance(message, AskProgress):
            telling = asyncio.ensure_future(progress_of(self.hypervisor, message))
            telling.add_done_callback(lambda answer: self.runtime.deliver(sender, answer.result(), AGENT))
