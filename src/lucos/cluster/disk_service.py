"""Manages the disk service, a process that outlives the agent because VMs always need their disks."""

from __future__ import annotations

import logging
import os
import subprocess
import time
from collections.abc import Container, Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from threading import Event, Thread

from lucos.cluster.file_permissions import keep_private
from lucos.common.child_processes import run_program
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.retries import Attempts
from lucos.control.config import AgentConfig
from lucos.disks.replicas.choice import shortlist
from lucos.disks.service import control
from lucos.disks.service.succession import replace_service
from lucos.hypervisors.settings import WITNESS_DRIVER, HypervisorSettings
from lucos.images.peers import Peer
from lucos.images.stores.addresses import S3, SHARED, folder_of
from lucos.images.stores.registry import ANSWER_S
from lucos.images.stores.wire import Certificates
from lucos.overlay import Member, distance_s
from lucos.storage import protocol
from lucos.storage.library import Library
from lucos.storage.settings import ServiceSettings

LOG = "disks.log"
UNIT_VARIABLE = "LUC_DISKS_UNIT"
"""Names the systemd unit of the disk service in the agent's environment; without it the agent starts one."""
START_TIMEOUT_S = 20.0
RESTART_S = 1.0
IMAGES, SHARED_IMAGES = "store", "images"
"""The folders of images: this machine's own store, and the store that hosts share."""
TEMPORARY = (Path("/tmp"), Path("/var/tmp"))
"""The agent's unit has private copies of these, deleted when it stops. The disk service's unit does not."""
GUESTS = "guests"
"""The folder of disks."""
STORAGE_TAG = "storage"
"""A member's tag with its address for image traffic, if that differs from its main address."""
LEAVES_TAG = "leaves"
"""Tags a member that is running `luc cluster leave`: its replicas must move to other hosts."""

log = logging.getLogger("lucos.disks")


def disks_dir(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / GUESTS


def disks_socket(config: AgentConfig) -> Path:
    """QEMU's socket for disks. It must be the same on all hosts, as migrating VMs keep the path."""
    return Path(config.agent.socket).with_name("disks.sock")


def guard_file(config: AgentConfig) -> Path:
    """The file that lists for the watchdog which VMs may run. It must not survive a reboot."""
    return Path(config.agent.socket).with_name("guard")


def hypervisor_settings(config: AgentConfig) -> HypervisorSettings:
    hypervisor = config.hypervisor
    return HypervisorSettings(
        uri=hypervisor.uri,
        accel=hypervisor.accel,
        disks_dir=disks_dir(config),
        disks_socket=disks_socket(config),
        disks_port=config.images.port,
        console_dir=Path(config.agent.state_dir) / "console",
        guard=guard_file(config),
        node=config.agent.node,
        bandwidth_mibps=hypervisor.bandwidth_mibps,
        migration_timeout_s=hypervisor.migration_timeout_s,
        driver=WITNESS_DRIVER if config.agent.witness else hypervisor.driver,
        program=hypervisor.program,
        shared_cores_pct=config.host.shared_cores_pct,
    )


def certificates(config: AgentConfig) -> Certificates:
    """This host's certificates, for services that use plain TLS."""
    security = config.security
    return Certificates(Path(security.ca), Path(security.certificate), Path(security.key))


def shares_images(config: AgentConfig) -> bool:
    """Whether the hosts share images automatically (the store `luc:`)."""
    return config.images.stores == (SHARED,)


def _registry(config: AgentConfig) -> tuple[str, ...]:
    from lucos.cluster.etcd.state_file import endpoints_of

    return (*endpoints_of(config),) or (config.registry.path,)


def member_names(config: AgentConfig) -> set[str]:
    """The hosts that joined and were not removed, whether they run or not. Raises `Unreachable`."""
    from lucos.actors.ports import RegistryGet
    from lucos.control.roster import NAMES

    if not any(_registry(config)):
        raise Unreachable("no registry lists the cluster's hosts: registry.path is empty")
    with closing(service_settings(config).connect(_registry(config))) as connection:
        reply = connection.answer(RegistryGet(0, NAMES.prefix), time.monotonic() + ANSWER_S)
    names = {NAMES.name(record.key) for record in reply.records}
    if reply.error or config.agent.node not in names:
        why = reply.error or f"it does not know {config.agent.node}"
        raise Unreachable(f"the registry cannot list the cluster's hosts: {why}", hint="luc doctor says why")
    return names


def service_settings(config: AgentConfig) -> ServiceSettings:
    shared = shares_images(config)
    store = Path(config.agent.state_dir) / (SHARED_IMAGES if shared else IMAGES)
    registry = _registry(config) if shared else ()
    return ServiceSettings(
        node=config.agent.node,
        folder=disks_dir(config),
        socket=disks_socket(config),
        listen=config.agent.listen,
        migration=config.hypervisor.migration_address,
        storage=config.images.address,
        libvirt=hypervisor_settings(config).migration_sockets,
        port=config.images.port,
        stores=config.images.stores or (str(store),),
        replicas=config.images.replicas,
        certificates=certificates(config),
        offered=store if config.images.offer else None,
        registry=registry,
        site=config.agent.site,
        fetch_mibps=config.images.fetch_mibps,
        scrub_days=config.images.disk_scrub_days,
        bandwidth_mibps=config.hypervisor.bandwidth_mibps,
    )


def service_command(config: AgentConfig) -> list[str]:
    return service_settings(config).command()


def open_images(config: AgentConfig) -> Library:
    """Open the cluster's image store. The caller closes it."""
    return Library(Path(config.agent.state_dir), service_settings(config).open_blobs())


def temporary_store(config: AgentConfig) -> str:
    """A store that lies in one of the `TEMPORARY` folders; "" for none."""
    for url in config.images.stores:
        if (folder := folder_of(url)) and any(map(folder.resolve().is_relative_to, TEMPORARY)):
            return url
    return ""


def needs_own_credentials(config: AgentConfig) -> bool:
    """Whether a store is on S3, and this process has `AWS_*` variables, which the agent may lack."""
    on_s3 = any(url.startswith(S3) for url in config.images.stores)
    return on_s3 and any(name.startswith("AWS_") for name in os.environ)


def storage_address(member: Member) -> str:
    return member.tags.get(STORAGE_TAG, member.address)


def peers_of(me: Member, members: Iterable[Member], port: int, avoided: Container[str] = ()) -> list[Peer]:
    """Choose storage peers: the nearest live hosts, the nearest few of each site, and all leaving hosts."""
    peers = [
        Peer(
            other.node,
            storage_address(other),
            port,
            distance_s(me.coordinate, other.coordinate)
            if me.coordinate and other.coordinate
            else other.rtt_s,
            other.site,
            LEAVES_TAG in other.tags or other.node in avoided,
        )
        for other in members
        if other.present and other.node != me.node and not other.witness
    ]
    return shortlist(peers)


class DiskService:
    """Keeps the disk service running; `close` leaves it running."""

    def __init__(self, config: AgentConfig) -> None:
        self._unit = unit = os.environ.get(UNIT_VARIABLE, "")
        self._command = ["systemctl", "start", unit] if unit else service_command(config)
        self._folder = disks_dir(config)
        self._node = config.agent.node
        self._port = config.images.port
        self._log = Path(config.agent.state_dir) / LOG
        self._hint = f"journalctl -u {unit}" if unit else f"its log: {self._log}"
        self._shares = shares_images(config)
        self._endpoints: list[str] = []
        self._voided: Mapping[str, float] | None = None
        self.avoided: Container[str] = ()
        """The hosts that must give up the replicas of this host's disks."""
        self._closing = Event()
        self._watch = Thread(target=self._supervise, name="disks", daemon=True)

    def start(self) -> None:
        """Start the service unless it runs, and wait until it answers. Raises `OperationFailed`."""
        self._ensure()
        self._watch.start()

    def introduce(self, members: list[Member]) -> None:
        """Send the service its peers, which serve images and hold replicas; blocks."""
        if (me := next((member for member in members if member.node == self._node), None)) is None:
            return
        others = peers_of(me, members, self._port, self.avoided)
        with suppress(LucError):  # the service is restarting
            control.ask(self._folder, protocol.Know(others, me.site, leaves=LEAVES_TAG in me.tags))

    def hold(self, images: list[str]) -> None:
        """Make the service keep local copies of these images, for failover; blocks."""
        with suppress(LucError):
            control.ask(self._folder, protocol.Hold(images))

    def reach_registry(self, endpoints: list[str]) -> None:
        """Send the service the registry's current endpoints; blocks."""
        if self._shares and endpoints != self._endpoints:
            with suppress(LucError):
                control.ask(self._folder, protocol.ReachRegistry(endpoints))
                self._endpoints = [*endpoints]

    def hand_over(self, *, alone: bool) -> int:
        """Hand this host's images over to the other hosts, or keep all here if it is `alone`; blocks.

        Returns the percentage done: call it until that is 100. Raises `Refused` if it is not possible.
        """
        if alone:
            control.ask(self._folder, protocol.HandOver(alone))
            return 100
        return control.ask(self._folder, protocol.HandOverStep())

    def stay(self) -> None:
        """Cancel the handover of this host's images; blocks."""
        with suppress(control.Unsupported, control.NoAnswer):  # a restart cancels it too
            control.ask(self._folder, protocol.Stay())

    def forget_host(self, node: str) -> None:
        """Tell the store that a host is gone, and move its share of the images to other hosts; blocks.

        `node` was removed, or is this host as it leaves.
        """
        try:
            control.ask(self._folder, protocol.ForgetHost(node))
        except LucError as error:
            if self._shares:
                raise
            # The store may have been on that host.
            log.warning("the pins of %s stay: %s (luc image gc --orphans releases them)", node, error)

    def void(self, until: Mapping[str, float]) -> None:
        """Make the service refuse removed hosts' certificates, as given by `Exclusion.voided`; blocks."""
        if until == self._voided:
            return
        with suppress(LucError):  # the service is restarting; the next call tries again
            control.ask(self._folder, protocol.Void(dict(until)))
            self._voided = until

    def close(self) -> None:
        self._closing.set()

    def _is_reloading(self) -> bool:
        command = ["systemctl", "is-active", self._unit]
        return bool(self._unit) and "reloading" in run_program(*command, check=False).stdout

    def _ensure(self) -> None:
        # systemd merges a start into a reload that runs, and then reloads once more.
        for _ in Attempts(RESTART_S / 5):
            if control.answers(self._folder):
                return
            if not self._is_reloading():
                break
        self._folder.mkdir(parents=True, exist_ok=True)
        with self._log.open("ab") as log_file:
            process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                start_new_session=True,
            )
        for _ in Attempts(0.05, START_TIMEOUT_S):
            if control.answers(self._folder):
                return
            if process.poll() is not None:
                break
        raise OperationFailed("the host's disk service did not start", hint=self._hint)

    def _supervise(self) -> None:
        while not self._closing.is_set():
            try:
                # This call blocks until the service ends.
                control.ask(self._folder, protocol.Last())
            except Unreachable:
                log.warning("the disk service ended; it is started again")
            self._voided = None
            self._endpoints = []
            try:
                self._ensure()
            except OperationFailed as error:
                log.error("%s (%s)", error, error.hint)
            self._closing.wait(RESTART_S)


def reload(config: AgentConfig, pid: int) -> None:
    """Replace the unit's process `pid`, unless it only waits for a service that an agent has started."""
    if control.server_pid(disks_dir(config)) in (pid, None):
        keep_private(config)
        replace_service(service_command(config), pid)
