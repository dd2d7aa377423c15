"""Simulated hosts and their VMs: memory, CPU sharing, counters, power. The caller passes in the time."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy, deepcopy
from typing import Annotated

import msgspec

from lucos.actors.crossing import Crossing, held_error
from lucos.actors.ports import DomainChanged, VmSample
from lucos.common.errors import AlreadyExists, Busy, ErrorKind, Refused, UnknownObject
from lucos.hypervisors.simulated.bandwidth import Link
from lucos.hypervisors.simulated.energy import Meter, Power
from lucos.hypervisors.simulated.guest_program import Run
from lucos.model import Resources, VmSpec, VmState
from lucos.model.migration_cost import DOWNTIME_MAX_MS
from lucos.model.vm.workload import parse_workload

Listener = Callable[[DomainChanged], None]
_Amount = Annotated[float, msgspec.Meta(ge=0, le=1e9)]

# Multiples of this (in percent of a core) add up without rounding, so that loads kept as running sums stay
# exact and do not depend on the order of changes.
_QUANTUM_PCT = 2.0**-20
# Python 3.11 is slow to look up the members of an enum.
RUNNING, _READY = VmState.RUNNING, VmState.READY


class FleetSettings(msgspec.Struct, frozen=True):
    """Simulated durations and rates. `link_mibps` is a host's bandwidth each way, shared by migrations.

    A migration stops the VM when the remainder fits in the permitted downtime, which rises up to
    `downtime_max_s` unless the VM has its own limit. It fails after `rounds_max` rounds or when its ends
    have not reached each other for `keepalive_s`; `switch_s` is what stopping and resuming take besides.
    `dirty_share_max` of the memory is the most a round can dirty. With `post_copy` VMs switch
    at once and their memory follows. A host goes to standby in `sleep_s` and is back in `wake_s`. With
    `disks_stay` VMs that a power cut ended can be resumed afterwards, which boots them from their disks;
    without, they are gone.

    Saving or loading a VM's memory takes its size over `save_mibps` more, and the way to or from the store
    its size over `store_mibps`; 0 means no time. What a guest wrote to its disks goes to the store at
    `upload_mibps`, and to other hosts at `disk_copy_mibps`, likewise.

    The terms from `setup_s` on change nothing by default. docs/reference/scenarios.md explains them.
    """

    call_s: float = 0.005
    boot_s: float = 0.4
    shutdown_s: float = 1.0
    suspend_s: float = 2.1
    checkpoint_s: float = 0.3
    resume_s: float = 0.6
    link_mibps: float = 100.0
    downtime_max_s: float = DOWNTIME_MAX_MS / 1000
    switch_s: float = 0.03
    dirty_share_max: float = 0.9
    rounds_max: int = 100
    keepalive_s: float = 5.0
    post_copy: bool = False
    disks_stay: bool = False
    sleep_s: float = 10.0
    wake_s: float = 300.0
    setup_s: _Amount = 0.0
    setup_cpu_s: _Amount = 0.0
    copy_mibps: _Amount = 0.0
    used_base_mib: _Amount = 0.0
    used_share: _Amount = 1.0
    dirty_set_mib: _Amount = 0.0
    disk_dirty_share: _Amount = 0.0
    write_cpu_pct: _Amount = 0.0
    boot_cpu_s: _Amount = 0.0
    boot_read_mib: _Amount = 0.0
    disk_mibps: Annotated[float, msgspec.Meta(gt=0, le=1e9)] = 200.0
    save_mibps: _Amount = 0.0
    store_mibps: _Amount = 0.0
    upload_mibps: _Amount = 0.0
    disk_copy_mibps: _Amount = 0.0
    compression_ratio: Annotated[float, msgspec.Meta(gt=0, le=1e9)] = 1.0


class Disk(msgspec.Struct):
    """The content of a disk: its base `image`, the MiB `written`, and the ids of the flushed `writes`."""

    image: str
    written: int = 0
    writes: frozenset[int] = frozenset()

    def same(self, other: Disk) -> bool:
        return (self.written, self.writes) == (other.written, other.writes)


class Domain:
    """A VM on one host. Each migration or restart makes a new object, so identity tells instances apart.

    `demand_pct` is the guest's CPU demand while it runs. With `dirty_intensity` it also dirties memory at
    that share of its migration's bandwidth when it gets a whole core. A migration sends only `used_mib`; the
    rest are zero pages. `frozen`: paused because its host has no lease. `cold`: a power cut left only its
    disk. `gone` is called when anything but its migration removes the VM. It was booted from `image`.
    """

    __slots__ = (
        "busy",
        "cold",
        "cpu_time_s",
        "crossing",
        "demand_pct",
        "dirty_intensity",
        "dirty_mibps",
        "disk",
        "frozen",
        "gone",
        "host",
        "image",
        "incoming",
        "lacked_s",
        "run",
        "run_delay_s",
        "settled_s",
        "spec",
        "state",
        "trouble",
        "uploading",
        "used_mib",
        "version",
        "workload",
    )

    def __init__(self, host: Host, spec: VmSpec, workload: str, state: VmState = VmState.READY) -> None:
        self.host = host
        self.spec = spec
        self.state = state
        self.image = spec.image
        self.disk = Disk(spec.image)
        self.set_workload(workload)
        self.used_mib = float(spec.memory_mib)
        self.dirty_intensity = 0.0
        self.cpu_time_s = 0.0
        self.run_delay_s = 0.0
        self.settled_s = 0.0
        self.lacked_s = 0.0
        self.incoming = False
        self.crossing: Crossing | None = None
        self.frozen = False
        self.cold = False
        self.busy = ""
        self.uploading = False  # a checkpoint
        self.trouble = ""
        self.version = 0
        self.run: Run | None = None
        self.gone: Callable[[], None] | None = None

    def set_workload(self, workload: str) -> None:
        """Set the workload before the guest runs. Raises `InputError` for an invalid one."""
        parsed = parse_workload(workload)
        self.workload = workload
        self.dirty_mibps = float(parsed.dirty_mib_per_s)
        self.demand_pct = self.demand_of(parsed.cpu_pct)

    def demand_of(self, cpu_pct: float) -> float:
        """Round a CPU demand, and cap it at the guest's virtual CPUs."""
        wanted_pct = round(cpu_pct / _QUANTUM_PCT) * _QUANTUM_PCT
        return wanted_pct if wanted_pct <= 100.0 else min(wanted_pct, 100.0 * self.spec.cpu)

    def copy_to(self, host: Host, state: VmState = VmState.READY) -> Domain:
        """A new domain on `host` that takes over this guest's state and program."""
        other = Domain(host, self.spec, self.workload, state)
        self.hand_over(other)
        return other

    def saved(self, host: Host) -> Domain:
        """A suspended copy of the guest on `host`. This domain keeps its own state."""
        run = deepcopy(self.run)
        other = self.copy_to(host, VmState.SLEEPING)
        self.run, other.disk = run, copy(self.disk)
        return other

    def hand_over(self, other: Domain) -> None:
        other.workload, other.dirty_mibps = self.workload, self.dirty_mibps
        other.demand_pct, other.dirty_intensity = self.demand_pct, self.dirty_intensity
        other.used_mib, other.image, other.disk = self.used_mib, self.image, self.disk
        other.run, self.run = self.run, None

    def settle(self, now_s: float) -> None:
        """Account for the time since the last call: its demand and state were the same throughout."""
        host = self.host
        if host.share < 1.0:
            host.settle(now_s)
        if self.state is RUNNING:
            cores, lacked_s = self.demand_pct / 100.0, host.lacked_s - self.lacked_s
            self.cpu_time_s += cores * (now_s - self.settled_s - lacked_s)
            self.run_delay_s += cores * lacked_s
        self.settled_s, self.lacked_s = now_s, host.lacked_s


class Host:
    """A machine. `demand_pct` is the current CPU demand of its running VMs, in percent of a core.

    `version` grows with every change that a reading of its VMs would show. `watcher` is called once, at the
    next such change, except for load changes whose sum stays within `calm_pct`. `turns` counts changes of
    power. `lacked_s` is how long a guest that always wants a core did not get one. Leased VMs run only if
    they are in `guarded`, and only until `guard_until_s`. `others` are its unmanaged VMs. The host is
    `strained` while it is overloaded or not on. `on_strain` is called after each change of load or power
    before or after which the host is strained.
    """

    __slots__ = (
        "calm_pct",
        "capacity",
        "counted",
        "demand_pct",
        "demanded_pct_s",
        "domains",
        "guard_until_s",
        "guarded",
        "lacked_s",
        "listener",
        "meter",
        "name",
        "on_strain",
        "others",
        "power",
        "programs",
        "receiving",
        "sending",
        "settled_s",
        "share",
        "site",
        "strained",
        "turns",
        "version",
        "watcher",
    )

    def __init__(self, name: str, capacity: Resources, site: str = "", link_mibps: float = 100.0) -> None:
        self.name = name
        self.capacity = capacity
        self.site = site
        self.sending, self.receiving = Link(link_mibps), Link(link_mibps)
        self.power = Power.ON
        self.turns = 0
        self.meter: Meter | None = None
        self.domains: dict[str, Domain] = {}
        self.programs: dict[str, Domain] = {}
        self.demand_pct = 0.0
        self.demanded_pct_s = 0.0  # the integral of `demand_pct` up to `settled_s`
        self.strained = False
        self.on_strain: tuple[Callable[[Host], None], ...] = ()
        self.share = 1.0
        self.lacked_s = 0.0
        self.settled_s = 0.0
        self.version = 0
        self.watcher: Callable[[], None] | None = None
        self.calm_pct: tuple[float, float] | None = None
        self.listener: Listener | None = None
        self.guard_until_s = 0.0
        self.guarded: frozenset[str] = frozenset()
        self.others: tuple[VmSample, ...] = ()
        self.counted: dict[str, int] | None = None

    def allows(self, domain: Domain, now_s: float) -> bool:
        """Whether the VM may run now."""
        spec = domain.spec
        return not spec.leased or (now_s < self.guard_until_s and spec.id in self.guarded)

    @property
    def up(self) -> bool:
        """Whether it has power. In standby its agent is reachable, but no VM can run."""
        return self.power is not Power.OFF

    @property
    def standby(self) -> bool:
        """Whether it is in standby, entering it, or waking from it."""
        return self.power is not Power.ON and self.power is not Power.OFF

    def settle(self, now_s: float) -> None:
        """Account for the time since the last change of the load."""
        if self.share < 1.0:
            self.lacked_s += (1.0 - self.share) * (now_s - self.settled_s)
        self.demanded_pct_s += self.demand_pct * (now_s - self.settled_s)
        self.settled_s = now_s

    def add_demand(self, cpu_pct: float, now_s: float) -> None:
        """Add to the CPU demand (below 0: subtract), and recompute the share that each VM gets."""
        self.settle(now_s)
        self.demand_pct += cpu_pct
        capacity_pct = self.capacity.cpu_pct
        if self.others:
            capacity_pct = max(capacity_pct - sum(vm.wanted_pct for vm in self.others), 0.0)
        self.share = capacity_pct / self.demand_pct if self.demand_pct > capacity_pct else 1.0

    def occupy(self, others: tuple[VmSample, ...], now_s: float) -> None:
        """Replace the host's unmanaged VMs. They always get the CPU that they want."""
        self.others = others
        self.add_demand(0.0, now_s)
        self.changed(None)

    def admit(self, domain: Domain) -> None:
        """Take in `domain`; raises `AlreadyExists`, or `Refused` without memory for it or in standby."""
        vm, asleep = domain.spec.id, VmState.SLEEPING
        held_mib = [d.spec.plain_mib for d in self.domains.values() if d.state is not asleep]
        if vm in self.domains:
            raise AlreadyExists(f"{vm} is already on {self.name}")
        if self.power is not Power.ON:
            raise Refused(f"{self.name} is {self.power}: it takes no VM", hint="choose another host")
        free_mib = self.capacity.memory_mib - sum(held_mib)
        free_mib -= sum(vm.memory_used_mib for vm in self.others)
        if domain.spec.plain_mib > free_mib:
            raise Refused(
                f"{vm} needs {domain.spec.memory_mib} MiB, {self.name} has {free_mib:g} free",
                hint="choose another host",
            )
        self.domains[vm] = domain

    def domain(self, vm: str) -> Domain:
        """The VM of that name that lives here; raises `UnknownObject`, also while it is only incoming."""
        domain = self.domains.get(vm)
        if domain is None or (domain.incoming and not domain.crossing):
            raise UnknownObject(f"{vm} is not on {self.name}", hint="luc ps shows where VMs are")
        return domain

    def idle_domain(self, vm: str, *, uploaded: bool = False, checkpoint: bool = False) -> Domain:
        """Like `domain`, but raises `Refused` during an action, or until a checkpoint is `uploaded`."""
        domain = self.domain(vm)
        if domain.crossing and not (checkpoint and domain.crossing.sends_only_disks):
            raise held_error(vm)
        if busy := domain.busy or ("checkpoint" if uploaded and domain.uploading else ""):
            raise Busy(f"{vm} is busy: {busy} is under way")
        return domain

    def samples(self, now_s: float, since_version: int = -1) -> tuple[VmSample, ...]:
        """Samples of the VMs that changed after `since_version`, except those still being started."""
        found = []
        for domain in self.domains.values():
            state = domain.state
            if domain.version <= since_version or (state is _READY and not domain.incoming):
                continue
            domain.settle(now_s)
            migrating = domain.busy in ("migrate", "post-copy") or domain.crossing is not None
            if domain.busy in ("migrate", "held") and state is VmState.PAUSED:
                # Do not report the short pause for a migration's switch or for a checkpoint.
                state = RUNNING
            sample = VmSample(
                domain.spec,
                state,
                domain.cpu_time_s,
                domain.run_delay_s,
                domain.used_mib,
                domain.incoming,
                migrating,
                domain.workload,
                # The source host reports the demand of an incoming VM.
                -1.0 if domain.incoming else domain.demand_pct if state is RUNNING else 0.0,
                domain.trouble,
                ErrorKind.DISK_FAILED if domain.trouble else ErrorKind.NONE,
            )
            found.append(sample)
        return tuple(found)

    def changed(self, domain: Domain | None, *, load: bool = False) -> None:
        """Note a change of `domain` (None: of `others`) for the next reading. `load`: of its load only."""
        self.version += 1
        if domain is not None:
            domain.version = self.version
        if load and self.calm_pct and self.calm_pct[0] <= self.demand_pct <= self.calm_pct[1]:
            return
        if self.watcher is not None:
            watcher, self.watcher = self.watcher, None
            watcher()

    def notify(
        self, domain: Domain, change: str, detail: str = "", cause: ErrorKind = ErrorKind.NONE
    ) -> None:
        self.changed(domain)
        if self.up and self.listener is not None:
            paused = change == "arrived" and domain.state is VmState.PAUSED
            self.listener(DomainChanged(domain.spec.id, change, detail, domain.spec, cause, paused))
