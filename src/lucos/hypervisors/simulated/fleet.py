"""A simulated fleet of hypervisors.

The fleet is the physical state: it outlives crashes of agents, never decides what should run, and records in
`broken` whenever a VM runs twice. It is driven by events alone: a fleet in which nothing changes costs
nothing, whatever its size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from lucos.actors.disks import Attachment
from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED, DISK_TROUBLE, Perform, Performed, VmSample
from lucos.actors.simulated import Simulation
from lucos.common.errors import Busy, ErrorKind, InputError, LucError, OperationFailed, Refused, UnknownObject
from lucos.hypervisors.simulated.checkpoints import HELD, Checkpoints
from lucos.hypervisors.simulated.contention import Boots, SharedWork, cores_each
from lucos.hypervisors.simulated.crossings import Crossings
from lucos.hypervisors.simulated.disks import Disks
from lucos.hypervisors.simulated.energy import Meter, Power
from lucos.hypervisors.simulated.guest_program import Program
from lucos.hypervisors.simulated.guests import Guests
from lucos.hypervisors.simulated.host import Domain, FleetSettings, Host, Listener
from lucos.hypervisors.simulated.migration import Finish, Migrations
from lucos.hypervisors.simulated.progress import LongActions, OnProgress
from lucos.hypervisors.simulated.store import Store
from lucos.model import (
    AnyAction,
    Boot,
    BootNode,
    Kill,
    Migrate,
    Pause,
    Resources,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    Unpause,
    VmSpec,
    VmState,
    after_vm_event,
)
from lucos.model.vm.workload import parse_workload


class Storage(NamedTuple):
    """The image store of one cell, and the disk services of its hosts."""

    store: Store
    disks: Disks
    checkpoints: Checkpoints


class SimulatedFleet:
    """Hosts and VMs shared by all agents of `simulation`. Fault injection: `crash_host`, `crash_vm`.

    `store`, `disks` and `checkpoints` are those of the first cell. `on_power` hooks run when a host has
    crashed or was repaired.
    """

    def __init__(self, simulation: Simulation, settings: FleetSettings | None = None) -> None:
        self.simulation = simulation
        self.settings = settings or FleetSettings()
        self._guests = Guests(simulation)
        cpu = SharedWork(self._guests, partial(cores_each, self.settings))
        self.long = LongActions(simulation, self.settings)
        self.on_power: list[Callable[[], None]] = []
        self._cells = {0: self._new_storage()}
        self._storage: dict[str, Storage] = {}  # by host
        self.store, self.disks, self.checkpoints = self._cells[0]
        self._guests.ended = lambda domain: self._disks_of(domain.host).end_vm(domain)
        self._migrations = Migrations(self._guests, self.settings, cpu, self._disks_of)
        self.crossings = Crossings(self._guests, self.settings, self._disks_of)
        self._boots = Boots(self._guests, self.settings, cpu)
        self._hosts = self._guests.hosts
        self._hung: set[Domain] = set()

    def _new_storage(self) -> Storage:
        store = Store(self.simulation)
        disks = Disks(self._guests, store, self.settings)
        return Storage(
            store, disks, Checkpoints(self._guests, store, disks, self.settings.checkpoint_s, self.long)
        )

    def storage_of(self, host: str) -> Storage:
        return self._storage[host]

    def _disks_of(self, host: Host) -> Disks:
        return self._storage[host.name].disks

    # --- For scenarios and invariants ---------------------------------------------------------------

    def add_host(
        self,
        name: str,
        capacity: Resources,
        *,
        site: str = "",
        link_mibps: float = 0.0,
        watts: Sequence[float] = (),
        standby_watts: float = 0.0,
        unloaded_watts: float | None = None,
        cell: int = 0,
    ) -> None:
        """Add a host. Its name is also the address at which migrations reach it.

        `link_mibps` is its bandwidth each way (0: as the settings say). `watts` is its power at evenly spaced
        CPU loads from idle to full; without it no energy is counted. `unloaded_watts` is its power without
        any load (None: as idle). The hosts of one `cell` share an image store.
        """
        host = Host(name, capacity, site, link_mibps or self.settings.link_mibps)
        if watts:
            host.meter = Meter(watts, standby_watts, self.simulation.now_s, unloaded_watts)
        self._hosts[name] = host
        if cell not in self._cells:
            self._cells[cell] = self._new_storage()
        self._storage[name] = self._cells[cell]
        self._disks_of(host).hosts.append(host)

    def set_backbone(self, site: str, mibps: float) -> None:
        """Set the migration bandwidth between `site` and all other sites, each way. 0 means no limit."""
        self._migrations.set_backbone(site, mibps)

    def require_nics(self, check: Callable[[str, VmSpec], None]) -> None:
        """Call `check` with the host whenever a VM's QEMU would start. Its `LucError` fails that action."""
        self._guests.check_nics = check

    def host(self, name: str) -> Host:
        return self._hosts[name]

    @property
    def hosts(self) -> Sequence[Host]:
        return tuple(self._hosts.values())

    @property
    def broken(self) -> list[str]:
        """One entry for each split brain: a VM that started while it was running on another host."""
        return self._guests.broken

    @property
    def on_load(self) -> list[Callable[[Host], None]]:
        """Called after each change of a host's `demand_pct`, and of `up` and `standby`."""
        return self._guests.on_load

    @property
    def on_run(self) -> list[Callable[[Domain], None]]:
        """Hooks that are called whenever a VM starts or stops running."""
        return self._guests.on_run

    @property
    def on_end(self) -> list[Callable[[str], None]]:
        """Called with the name of each VM that was stopped or has finished."""
        return self._guests.on_end

    @property
    def migrated_mib(self) -> float:
        """All the memory that migrations have sent, those that failed included."""
        return self._migrations.sent_mib

    def place(
        self,
        spec: VmSpec,
        host: str,
        cpu_pct: float | None = None,
        dirty_intensity: float = 0.0,
        used_mib: float | None = None,
    ) -> None:
        """Put a running VM on `host` at once, without a boot. `cpu_pct` defaults to its workload's.

        It dirties memory at `dirty_intensity` times the bandwidth of its migration when it gets a whole core,
        besides what its workload dirties. The first round sends only `used_mib` (default: all memory). Raises
        `AlreadyExists` or `Refused` when the host cannot take it.
        """
        domain = Domain(self._hosts[host], spec, spec.workload)
        domain.dirty_intensity = dirty_intensity
        if cpu_pct is not None:
            domain.demand_pct = domain.demand_of(cpu_pct)
        if used_mib is not None:
            domain.used_mib = used_mib
        self._guests.admit(domain)
        self._start(domain)

    def occupy(self, host: str, *others: VmSample) -> None:
        """Set the unmanaged VMs that `host` runs besides the cluster's. Each uses its `wanted_pct`."""
        self._hosts[host].occupy(others, self.simulation.now_s)

    def set_program(self, vm: str, program: Program) -> None:
        """Give the guest a job. It starts at once, and restarts at each boot until it is finished."""
        self._guests.programs[vm] = program
        for domain in self._guests.lives(vm):
            if domain.state is not VmState.READY:
                self._guests.begin(domain)

    def running(self) -> dict[str, list[str]]:
        """The hosts on which each VM executes now; VMs that execute nowhere are absent."""
        places: dict[str, list[str]] = {}
        for domain in self._guests.in_state(VmState.RUNNING):
            places.setdefault(domain.spec.id, []).append(domain.host.name)
        return places

    def where(self, vm: str) -> str:
        """The host that the VM is on, even if suspended. Empty when it is on none."""
        here = (d.host.name for d in self._guests.lives(vm) if not (d.incoming or d.cold))
        return next(here, "")

    def lives(self, vm: str) -> Sequence[Domain]:
        """The VM's domains on all hosts, including hosts that are down."""
        return self._guests.lives(vm)

    def asleep(self) -> set[str]:
        """VMs whose memory is saved on a host, up or not."""
        return {domain.spec.id for domain in self._guests.in_state(VmState.SLEEPING)}

    def data_disks(self) -> dict[str, set[str]]:
        """Map each data disk to the VMs that can use it now: running ones, and those that users paused."""
        found: dict[str, set[str]] = {}
        for state in (VmState.RUNNING, VmState.PAUSED):
            for domain in self._guests.in_state(state):
                for disk in () if domain.frozen or domain.incoming else domain.spec.disks:
                    found.setdefault(disk.name, set()).add(domain.spec.id)
        return found

    def demands(self) -> dict[str, float]:
        """The CPU demand of each running VM, in percent of a core."""
        return {d.spec.id: d.demand_pct for d in self._guests.in_state(VmState.RUNNING)}

    def migrations(self) -> list[tuple[str, str, str]]:
        """The running migrations: (vm, source, destination)."""
        return self._migrations.ends()

    def energy_j(self, host: str) -> float:
        """Joules that the host has drawn so far; 0 when its power is not known."""
        meter = self._hosts[host].meter
        return meter.energy_j(self.simulation.now_s) if meter else 0.0

    def watts(self, host: str) -> float:
        meter = self._hosts[host].meter
        return meter.watts if meter else 0.0

    def set_demand(self, vm: str, cpu_pct: float) -> None:
        """Set the guest's CPU demand, in percent of a core. It is capped at the guest's vCPUs."""
        for domain in self._guests.lives(vm):
            self._guests.want(domain, cpu_pct)

    def set_demands(self, demands: Iterable[tuple[str, float]]) -> None:
        """`set_demand` for many VMs at one instant, so that no host sees a partial update."""
        lives = self._guests.lives
        self._guests.want_all((domain, cpu_pct) for vm, cpu_pct in demands for domain in lives(vm))

    def crash_host(self, name: str) -> None:
        """Power off: the agent and all that was in memory is gone; suspended VMs are on disk."""
        self._guests.set_power(self._hosts[name], Power.OFF, disks_stay=self.settings.disks_stay)
        self._power_changed(name)
        if name in self.simulation.nodes:
            self.simulation.nodes[name].crash()

    def repair_host(self, name: str) -> None:
        """Power on again, with the agent."""
        if not self._hosts[name].up:
            self._guests.set_power(self._hosts[name], Power.ON)
            self._power_changed(name)
        if name in self.simulation.nodes:
            self.simulation.nodes[name].start()

    def _power_changed(self, name: str) -> None:
        for hook in self.on_power:
            hook()
        self._migrations.poll()
        self._storage[name].disks.poll()

    def crash_vm(self, vm: str) -> None:
        """Crash the guest on whichever host runs it."""
        for domain in list(self._guests.lives(vm)):
            if domain.state is VmState.RUNNING:
                self._guests.remove(domain, "crashed", "the guest died")

    def fail_disk(self, vm: str, cause: str) -> None:
        """Pause the running guest with a disk I/O error, until `repair_disk`."""
        for domain in self._guests.lives(vm):
            if domain.state is VmState.RUNNING:
                domain.trouble = DISK_TROUBLE + cause
                self._guests.enter(domain, VmState.PAUSED)
                domain.host.notify(domain, DISK_FAILED, domain.trouble)

    def repair_disk(self, vm: str) -> None:
        for domain in self._guests.lives(vm):
            if domain.trouble:
                domain.trouble = ""
                if domain.state is VmState.PAUSED:
                    self._guests.enter(domain, VmState.RUNNING)
                domain.host.notify(domain, DISK_RECOVERED, "its disk works again")

    def hang_vm(self, vm: str) -> None:
        """Make the guest stop responding until it reboots or gets a new domain."""
        self._hung.update(self._guests.lives(vm))

    # --- The hypervisor of one host -----------------------------------------------------------------

    def attach(self, host: str, listener: Listener) -> Host:
        """Send changes on `host` to `listener`, the adapter of its present agent."""
        here = self._hosts[host]
        self._storage[host].checkpoints.let_all_go(here)
        self.crossings.abort(here)
        here.listener, here.watcher, here.calm_pct = listener, None, None
        return here

    def sample(self, host: str, since_version: int = -1) -> tuple[VmSample, ...]:
        """The VMs of `host` that changed after a `Host.version`, all of them by default."""
        return self._hosts[host].samples(self.simulation.now_s, since_version)

    def set_workload(self, host: str, vm: str, workload: str) -> None:
        """Raises `InputError` for a bad workload, `UnknownObject` or `Refused` when no such guest runs."""
        domain = self._hosts[host].domain(vm)
        parsed = parse_workload(workload)
        if domain.state is not VmState.RUNNING:
            raise Refused(f"{vm} on {host} is {domain.state}", hint="only a running guest takes a workload")
        self._migrations.settle(domain)
        domain.workload, domain.dirty_mibps = workload, float(parsed.dirty_mib_per_s)
        domain.spec = msgspec.structs.replace(domain.spec, workload=workload)
        domain.host.changed(domain)
        self._guests.want(domain, parsed.cpu_pct)
        self._guests.begin(domain)

    def reboot(self, host: str, vm: str) -> None:
        """Reboot the guest. Raises `UnknownObject` or `Refused` when no such guest runs."""
        domain = self._hosts[host].idle_domain(vm)
        if domain.state is not VmState.RUNNING:
            raise Refused(f"{vm} is {domain.state}", hint="only a running guest can be rebooted")
        self._hung.discard(domain)
        self._guests.begin(domain)
        domain.host.notify(domain, "rebooted")

    def set_spec(
        self,
        host: str,
        spec: VmSpec,
        only: tuple[str, ...] = (),
        volumes: Mapping[str, Attachment] | None = None,
    ) -> None:
        """Raises `UnknownObject` or `Refused` when no such VM is here and idle."""
        domain = self._hosts[host].idle_domain(spec.id)
        part = {field: getattr(spec, field) for field in only}
        spec = msgspec.structs.replace(domain.spec, **part) if only else spec
        domain.spec = self._disks_of(domain.host).change(domain, spec, volumes or {})
        domain.host.changed(domain)

    def answers(self, host: str, vm: str) -> bool:
        """Whether the guest is on the host, runs, and responds."""
        domain = self._hosts[host].domains.get(vm)
        if domain is None or domain in self._hung or domain in self._boots.booting:
            return False
        return domain.state is VmState.RUNNING or domain.busy == HELD

    def is_held(self, host: str, vm: str) -> bool:
        domain = self._hosts[host].domains.get(vm)
        return domain is not None and domain.busy == HELD

    def guard(self, host: str, until_s: float, vms: Sequence[str]) -> None:
        """Simulate the watchdog; see `ports.Guard`. Self-fencing also works while the agent is down."""
        self._guests.guard(self._hosts[host], until_s, vms)

    def abort_migration(self, host: str, vm: str) -> None:
        self._migrations.abort(self._hosts[host], vm)
        self.crossings.abort(self._hosts[host], vm)
        if (domain := self._hosts[host].domains.get(vm)) and domain.busy in ("suspend", "resume"):
            self.long.cut.add(domain)

    def cut_power(self, host: str, vm: str) -> None:
        domain = self._hosts[host].domain(vm)
        if domain.busy != "shutdown":
            raise Refused(f"{vm} is not shutting down")
        self.long.cut.add(domain)

    def perform(
        self,
        host: str,
        request: Perform,
        done: Callable[[Performed], None],
        tell: OnProgress = lambda _: None,
    ) -> None:
        """Carry out the action, and `tell` its progress. `done` is called once, unless the host crashes."""
        started_s, here = self.simulation.now_s, self._hosts[host]

        def finish(error: LucError | None, downtime_ms: float, note: str = "") -> None:
            why = (error.message, error.kind) if error else ("", ErrorKind.NONE)
            took_s, busy = self.simulation.now_s - started_s, isinstance(error, Busy)
            if here.up:
                done(
                    Performed(request.call_id, error is None, *why, took_s, downtime_ms, note=note, busy=busy)
                )

        try:
            match request.action:
                case Migrate():
                    self._migrations.start(here, request, request.action, finish, tell)
                case BootNode() | ShutdownNode():
                    self._turn(here, request.action, finish)
                case _:
                    self._change(here, request, finish, tell)
        except LucError as error:
            refusal = error
            self.simulation.schedule(self.settings.call_s, lambda: finish(refusal, 0.0))

    # --- Changes of state ---------------------------------------------------------------------------

    def _change(self, host: Host, request: Perform, finish: Callable[..., None], tell: OnProgress) -> None:
        action, vm = request.action, request.action.vm
        storage, attach_s = self._storage[host.name], 0.0
        if isinstance(action, Boot):
            if request.spec is None or request.spec.id != vm:
                raise InputError(f"boot of {vm} without its specification")
            if request.spec.adopted:
                self._adopt(host, request.spec, request.spec.adopted.name)
                self.simulation.schedule(self.settings.call_s, lambda: finish(None, 0.0))
                return
            self._guests.check_nics(host.name, request.spec)
            domain = Domain(host, request.spec, request.spec.workload)
            attach_s = storage.disks.begin(domain, request.spec, request.image, request.volumes)
        elif isinstance(action, Resume) and request.image:
            domain = storage.checkpoints.wake(request.image, host, request.volumes)
            if request.spec:
                domain.spec = request.spec if request.clones else domain.spec.named_as(request.spec)
            attach_s = storage.disks.begin(
                domain, request.spec or domain.spec, request.image, request.volumes
            )
        elif isinstance(action, Kill):  # a kill interrupts any other action
            domain = host.domain(vm)
        else:
            domain = host.idle_domain(vm, uploaded=isinstance(action, Suspend))
        if domain.frozen and not isinstance(action, Kill):
            raise Refused(f"{vm} is frozen: {host.name} has no lease")
        event = type(action).__name__.lower()
        goal = after_vm_event(domain.state, event)
        again = domain.cold and isinstance(action, Resume)
        lasts_s, change = self._course(Boot(vm, host.name) if again else action)
        domain.busy = event

        def complete(note: str) -> None:
            self.long.cut.discard(domain)
            if host.domains.get(vm) is not domain:
                finish(OperationFailed(f"{vm} died on {host.name} during its {event}"), 0.0)
                return
            domain.busy = ""
            if change == "stopped":
                self._guests.remove(domain, change)
            elif request.arrival:
                domain.incoming, domain.crossing = True, request.arrival.hold()
                self._guests.enter(domain, VmState.PAUSED)
                host.notify(domain, "incoming", request.arrival.cell)
            elif request.clones:
                self._start(domain)
            elif change == "started":
                domain.cold = False
                self._boots.start(domain)
                self._start(domain)
            else:
                self._guests.enter(domain, goal)
                host.notify(domain, change)
            finish(None, 0.0, note)

        def end(note: str, timed_out: bool = False) -> None:
            if isinstance(action, Shutdown) and action.keeps_power and timed_out:
                transferred(OperationFailed(f"{action.vm} has not shut down within {request.timeout_s:g} s"))
                return
            self.simulation.schedule(attach_s + lasts_s, lambda: complete(note))

        def transferred(stall: LucError | None) -> None:
            if stall is None:
                end("")
                return
            domain.busy = ""
            if request.image:
                self._guests.remove(domain)
            finish(stall, 0.0)

        def fetched(error: LucError | None) -> None:
            try:
                self._guests.check_nics(host.name, domain.spec)
            except LucError as absent:
                error = error or absent
            if error or again:
                transferred(error)
            else:
                self.long.transfer(domain, ("loading",), tell, transferred)

        if isinstance(action, Shutdown):
            self.long.shut_down(domain, request.timeout_s, tell, end)
        elif isinstance(action, Suspend):
            self.long.transfer(domain, ("saving",), tell, transferred)
        elif isinstance(action, Resume):
            self.long.transfer(domain, ("fetching",) if request.image else (), tell, fetched)
        else:
            end("")

    def _adopt(self, host: Host, spec: VmSpec, name: str) -> None:
        """Adopt one of the host's unmanaged VMs. It keeps running with the same demand."""
        sample = next((other for other in host.others if other.spec.id == name), None)
        if sample is None:
            raise UnknownObject(f"no VM {name} on {host.name}")
        self.occupy(host.name, *(other for other in host.others if other is not sample))
        self.place(spec, host.name, sample.wanted_pct)

    def give_back(self, host: str, vm: str) -> None:
        """Turn an adopted VM back into one of the host's unmanaged VMs."""
        domain = self._hosts[host].idle_domain(vm)
        spec, name = domain.spec, domain.spec.adopted.name if domain.spec.adopted else vm
        self._guests.remove(domain)
        other = VmSpec(name, "", "", spec.cpu, spec.memory_mib, adopted=spec.adopted)
        used_mib, wanted_pct = float(spec.memory_mib), domain.demand_pct
        sample = VmSample(other, VmState.RUNNING, memory_used_mib=used_mib, wanted_pct=wanted_pct)
        self.occupy(host, *self._hosts[host].others, sample)

    def _start(self, domain: Domain) -> None:
        """Start the guest, and its program if it has one."""
        self._guests.begin(domain)
        self._guests.enter(domain, VmState.RUNNING)
        domain.host.notify(domain, "started")

    def _course(self, action: AnyAction) -> tuple[float, str]:
        """How long an action lasts, and the `DomainChanged.change` that reports its end."""
        settings = self.settings
        return {
            Boot: (settings.boot_s, "started"),
            Shutdown: (settings.shutdown_s, "stopped"),
            Kill: (settings.call_s, "stopped"),
            Pause: (settings.call_s, "paused"),
            Unpause: (settings.call_s, "resumed"),
            Suspend: (settings.suspend_s, "suspended"),
            Resume: (settings.resume_s, "resumed"),
        }[type(action)]

    def _turn(self, host: Host, action: BootNode | ShutdownNode, finish: Finish) -> None:
        """Put the host into standby or wake it. Its agent stays reachable, and models what wakes it."""
        if action.node != host.name:
            raise InputError(f"{host.name} cannot switch {action.node} on or off")
        if isinstance(action, ShutdownNode):
            before, meanwhile, after, lasts_s = Power.ON, Power.FALLING, Power.STANDBY, self.settings.sleep_s
        else:
            before, meanwhile, after, lasts_s = Power.STANDBY, Power.WAKING, Power.ON, self.settings.wake_s
        if host.power is not before:
            raise Refused(f"{host.name} is {host.power}", hint=f"it must be {before} for that")
        if host.domains:
            some = next(iter(host.domains))
            raise Refused(
                f"{host.name} holds {len(host.domains)} VMs, {some} among them", hint="move them first"
            )
        self._guests.set_power(host, meanwhile)
        turn = host.turns

        def complete() -> None:
            if host.turns == turn:
                self._guests.set_power(host, after)
                finish(None, 0.0)

        self.simulation.schedule(lasts_s, complete)
