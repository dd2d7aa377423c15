"""Health probes for host conditions. Each has its own thread, so a hung drive blocks no other probe."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import tempfile
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from threading import Thread
from typing import Generic, TypeVar

from lucos.cluster.disk_service import disks_dir, shares_images
from lucos.cluster.etcd.health import health, missing_members
from lucos.cluster.etcd.member import keeps, service
from lucos.common.errors import LucError
from lucos.control.config import AgentConfig
from lucos.control.controller import Controller
from lucos.disks.pools.read_errors import recent_repairs
from lucos.disks.service import control
from lucos.hostnet.links import links_with
from lucos.model.vm.redundancy import Degradation, Redundancy
from lucos.overlay import Member, Status
from lucos.resources.host.symptoms import PROBE_S, Flush, Memory, Probed, Space, Unwritable
from lucos.storage import protocol

HUNG_S = 60.0
_NO_WRITES = (errno.EROFS, errno.EIO, errno.EUCLEAN)
_NET, _CGROUPS = Path("/sys/class/net"), Path("/sys/fs/cgroup")
# The limit of a container, and what in `memory.stat` cannot be reclaimed: in cgroup v2, and in v1.
_LIMITS = {"memory.max": ("anon", "shmem"), "memory/memory.limit_in_bytes": ("total_rss", "total_shmem")}

ANSWER_S = 3.0
REGISTRY_S = 20.0


# Measures lost redundancy as seen from this host. `data_at_risk` merges the hosts' reports.
class RedundancyProbe:
    """Probes registry and image store redundancy. `measure` blocks; the event loop updates `members`."""

    def __init__(self, config: AgentConfig) -> None:
        self.members: Collection[Member] = ()
        self._config = config
        self._registry: tuple[Degradation, ...] = ()
        self._registry_s = -inf

    def measure(self) -> Redundancy:
        if time.monotonic() >= self._registry_s:
            self._registry, self._registry_s = self._measure_registry(), time.monotonic() + REGISTRY_S
        store, alone = self._ask(protocol.StoreHealth()), sum(not host.witness for host in self.members) < 2
        if store and alone and store.hosts < 2:  # a single host has no redundancy to lose
            store = None
        degraded, node = self._registry, self._config.agent.node
        if damage := self._ask(protocol.ScrubTrouble()):
            fix = (
                f"check the drive of {node} (smartctl); luc image verify --repair repairs disks from backups"
            )
            degraded += (Degradation("store", f"image store on {node}", f"{node}: {damage}", fix),)
        for pool in recent_repairs(disks_dir(self._config)):
            text = f"{node}: damaged blocks in the pool {pool} were repaired within the last day"
            fix = f"check the drive of {node} (smartctl); journalctl -u luc-disks there lists the blocks"
            degraded += (Degradation("disk", f"pool {pool} on {node}", text, fix),)
        return Redundancy(degraded, store, expect_count=shares_images(self._config) and not alone)

    def _ask(self, request: control.Request[T]) -> T | None:
        try:
            return control.ask(disks_dir(self._config), request, ANSWER_S)
        except LucError:
            return None

    def _measure_registry(self) -> tuple[Degradation, ...]:
        """Problems of a registry that still has quorum. Another alert covers the loss of quorum."""
        config = self._config
        if not (keeps(config) if config.registry.managed else config.registry.etcd):
            return ()
        state = health(config, ANSWER_S)
        problems = [*state.problems, *missing_members(config, self.members)] if state.works else []
        if not problems:
            return ()
        return (
            Degradation("registry", "registry", "; ".join(it.text for it in problems), problems[0].command),
        )


T = TypeVar("T")
log = logging.getLogger("lucos.agent")


def measure_drives(config: AgentConfig) -> tuple[Space, ...]:
    """The drive of the VMs' disks, and that of the agent's state if it is another."""
    found: dict[int, Space] = {}
    for wanted in (disks_dir(config), Path(config.agent.state_dir)):
        folder = _existing(wanted)
        state = os.statvfs(folder)
        free, size = state.f_bavail, state.f_blocks - state.f_bfree + state.f_bavail  # as df counts
        amounts = free * state.f_frsize, size * state.f_frsize
        space = Space(str(folder), *amounts, not found, state.f_favail, state.f_files)
        found.setdefault(folder.stat().st_dev, space)
    return tuple(found.values())


def find_unwritable(config: AgentConfig) -> tuple[Unwritable, ...]:
    """Find unwritable folders by creating a file. Mount flags do not show that ext4 has stopped writing."""
    folders = {Path(config.agent.state_dir): True, disks_dir(config): True}
    folders.setdefault(Path(config.security.ca).parent, False)
    found = []
    for folder, vital in folders.items():
        try:
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            if error.errno in _NO_WRITES:
                why = os.strerror(error.errno).lower()
                found.append(Unwritable(str(folder), why, vital, guests=folder == disks_dir(config)))
    return tuple(found)


def measure_memory(config: AgentConfig) -> Memory:
    kib = _numbers(Path("/proc/meminfo"))
    free_bytes, size_bytes = kib["MemAvailable:"] << 10, (kib["MemTotal:"] - kib.get("Hugetlb:", 0)) << 10
    for name, held in _LIMITS.items():
        with suppress(OSError, ValueError, KeyError):  # no such limit
            limit_bytes = int((_CGROUPS / name).read_text())
            used = _numbers((_CGROUPS / name).with_name("memory.stat"))
            free_bytes = min(free_bytes, max(limit_bytes - sum(used[kind] for kind in held), 0))
            size_bytes = min(size_bytes, limit_bytes)
    return Memory(free_bytes, size_bytes, _stalled_pct(), config.host.memory_overcommit > 1)


def _stalled_pct() -> float:
    """`some avg10` of the pressure stall information, that of the container if this host is one."""
    for file in (_CGROUPS / "memory.pressure", Path("/proc/pressure/memory")):
        with suppress(OSError):  # the kernel has no PSI
            return float(file.read_text().split()[1].removeprefix("avg10="))
    return 0.0


def time_flush(config: AgentConfig) -> Flush | None:
    """Time a write and fdatasync in etcd's data folder. None on a host without an etcd member."""
    if not (config.registry.managed and keeps(config)):
        return None
    folder, began_s = service(config).data, time.monotonic()
    with suppress(OSError), tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        file.write(bytes(4096))
        os.fdatasync(file.fileno())
        return Flush(str(folder), time.monotonic() - began_s)
    return None


def count_link_losses(own: list[str]) -> dict[str, int]:
    """Carrier losses of all physical NICs, also under a bond or bridge, and of the devices `own`."""
    found = {}
    for index, name in socket.if_nameindex():
        device = _NET / name
        with suppress(OSError, ValueError):
            is_watched = name in own or (device / "device").exists()
            # In a network namespace, /sys may show the devices of another one.
            if is_watched and int((device / "ifindex").read_text()) == index:
                found[name] = int((device / "carrier_down_count").read_text())
    return found


def _existing(folder: Path) -> Path:
    return next(each for each in (folder, *folder.parents) if os.path.exists(each))


def _numbers(file: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, file.read_text().splitlines())}


class Probe(Generic[T]):
    """Runs `measure` in a daemon thread, once at a time. `value` is its last result, or `nothing`."""

    def __init__(self, measure: Callable[[], T], nothing: T) -> None:
        self._measure = measure
        self.value = self._nothing = nothing
        self._began_s: float | None = None
        self._failed = False

    @property
    def waited_s(self) -> float:
        """How long the current measurement has been running; 0 if none is."""
        began_s = self._began_s
        return 0.0 if began_s is None else time.monotonic() - began_s

    def start(self) -> None:
        if self._began_s is None:
            self._began_s = time.monotonic()
            try:
                Thread(target=self._run, name="probe", daemon=True).start()
            except RuntimeError:  # no memory for a thread
                self._began_s = None

    def _run(self) -> None:
        try:
            self.value, self._failed = self._measure(), False
        except Exception as error:
            if not self._failed:
                log.warning("a probe of this host failed: %r", error)
            self.value, self._failed = self._nothing, True
        self._began_s = None


class HealthProbes(Controller):
    """Passes the probes' latest results to `tell`, and starts the next measurements."""

    name = "health-probes"
    period_s = PROBE_S

    def __init__(
        self,
        config: AgentConfig,
        ahead_s: Callable[[], dict[str, float]],
        members: Callable[[], list[Member]],
        tell: Callable[[Probed], None],
    ) -> None:
        super().__init__()
        self._config, self._ahead_s, self._members, self._tell = config, ahead_s, members, tell
        self._nics: list[str] | None = None
        self._drives = Probe[tuple[Space, ...]](partial(measure_drives, config), ())
        self._writes = Probe[tuple[Unwritable, ...]](partial(find_unwritable, config), ())
        self._memory = Probe[Memory | None](partial(measure_memory, config), None)
        self._flush = Probe[Flush | None](partial(time_flush, config), None)
        self._links = Probe[dict[str, int]](lambda: count_link_losses(self._nics or []), {})
        self._copies = RedundancyProbe(config)
        self._redundancy = Probe(self._copies.measure, Redundancy())

    async def step(self) -> None:
        if self._nics is None:
            links = await asyncio.to_thread(links_with, self._config.agent.listen)
            self._nics = [link["ifname"] for link in links]
        else:
            self._tell(self._results())
        self._copies.members = [member for member in self._members() if member.status is not Status.LEFT]
        for probe in (self._drives, self._writes, self._memory, self._flush, self._links, self._redundancy):
            probe.start()

    def _results(self) -> Probed:
        config, unwritable, flushed = self._config, self._writes.value, self._flush.value
        if (waited_s := self._writes.waited_s) > HUNG_S:
            unwritable += (Unwritable(config.agent.state_dir, f"no answer for {waited_s:.0f} s", False),)
        if (waited_s := self._flush.waited_s) >= PROBE_S and config.registry.managed:
            flushed = Flush(str(service(config).data), waited_s)
        drives, memory, links = self._drives.value, self._memory.value, self._links.value
        return Probed(drives, unwritable, memory, flushed, self._ahead_s(), links, self._redundancy.value)
