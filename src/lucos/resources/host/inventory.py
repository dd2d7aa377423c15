"""A host's VMs as last read, their demands, and the reservations for incoming VMs.

Reading the hypervisor takes time. So an event, or the end of an action, overrides an older reading.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from math import inf

import msgspec
from msgspec.structs import replace

from lucos.actors.ports import Sampled, VmSample
from lucos.common.plain import amount
from lucos.model import Configuration, Constraint, Instance, Node, Resources, VmSpec, VmState
from lucos.model.conditions import Condition
from lucos.model.lifecycle import HOLDING
from lucos.model.migration_cost import MoveCost, move_cost, pool_shortage
from lucos.model.numa import Allocator, Binding, NumaNode
from lucos.model.rules.terms import Terms
from lucos.model.vm.counted import shortage, total
from lucos.model.vm.features import lacked_feature
from lucos.placement.live import CPU, judged, moment_of, overbooked
from lucos.placement.preparation.overload import forbids_overload
from lucos.placement.verification.instants import applies_to_vm, broken
from lucos.resources.host.drives import Drive
from lucos.resources.load.anchors import is_tethered
from lucos.resources.load.demand import IDLE_CPU_PCT, DemandTracker, expected_cpu_pct
from lucos.resources.load.unmanaged import Others


class Reservation(msgspec.Struct, frozen=True):
    """Capacity reserved for an incoming VM until `expires_s`. The scheduler `partition` migrates it."""

    spec: VmSpec
    demand: Resources
    partition: str
    expires_s: float
    disk_mib: int = 0
    pool_mib: dict[str, int] = {}


class Traits(msgspec.Struct):
    """Whether any VM of a host has rules or heartbeats, which VMs are leased, and which are moving."""

    ruled: bool = False
    leased: frozenset[str] = frozenset()
    beating: bool = False
    moving: tuple[VmSample, ...] = ()


class Inventory:
    def __init__(
        self, node: Node, available: Resources | None = None, memory_overcommit: float = 1.0
    ) -> None:
        """The cluster's VMs share `available` with unmanaged VMs. It defaults to the host's capacity."""
        self.node = node
        self.others = Others(node, available, memory_overcommit)
        self._memory_limit_mib = inf
        self._numa: tuple[NumaNode, ...] = ()
        self.demands = DemandTracker()
        self.drive = Drive()
        self.conditions: tuple[Condition, ...] = ()
        # The forecast demand of the local VMs, as a multiple of their current demand.
        self.outlook = 1.0
        self.overloaded_s = 0.0  # infinite if memory is short: that cannot wait
        self.evicts = False  # whether a local VM that the cluster rules ban is a violation
        self.reservations: dict[str, Reservation] = {}
        self.loading: dict[str, VmSpec] = {}  # VMs that boot or resume, and are not yet read as running
        self._samples: dict[str, VmSample] = {}
        self._learnt_s: dict[str, float] = {}
        # Cached result of `load`. Only exact demands are cached, not measured ones.
        self._sum: Resources | None = None
        self._traits: Traits | None = None

    # --- what is here ---------------------------------------------------------------------------------

    def get(self, vm: str) -> VmSample | None:
        return self._samples.get(vm)

    def present(self) -> Iterable[VmSample]:
        """As `samples`, unsorted."""
        return self._samples.values()

    def samples(self) -> list[VmSample]:
        """All of the hypervisor's VMs, those still coming in and those suspended included, by name."""
        return [self._samples[vm] for vm in sorted(self._samples)]

    def here(self) -> list[VmSample]:
        """The VMs that hold resources of this host."""
        return [s for s in self.samples() if not s.incoming and s.state in HOLDING]

    def instance(self, sample: VmSample, now_s: float) -> Instance:
        """The VM with its demand. A suspended VM has the demand expected after it resumes."""
        wanted, _ = self.demands.of(sample.spec.id, now_s)
        if sample.state is _SLEEPING:
            wanted = expected_cpu_pct(sample.workload or sample.spec.workload)
        if self.outlook != 1.0:
            wanted = min(wanted * self.outlook, max(wanted, 100.0 * sample.spec.cpu))
        demand = Resources(sample.spec.held_pct(wanted, self.node), sample.spec.plain_mib)
        vm = Instance(sample.spec, self.node.name, sample.state, demand, self.drive.disk_mib(sample.spec.id))
        if pool_mib := self.drive.pool_mib(sample.spec.id):
            vm = replace(vm, pool_mib=pool_mib)
        if replicas := self.drive.replicas_mib(sample.spec.id):
            host = max(replicas, key=replicas.__getitem__)
            vm = replace(vm, replica=host, replica_mib=replicas[host])
        if vm.disk_mib and not self.node.draining and self.overloaded_s < move_cost(vm).worth_after_s:
            return replace(vm, anchored=True, tethered=is_tethered(vm, self.overloaded_s))
        return vm

    def load(self, now_s: float) -> Resources:
        if self._sum is not None:
            return self._sum
        cpu_pct, memory_mib, of = 0.0, 0.0, self.demands.of
        for vm, sample in self._samples.items():
            if not sample.incoming and sample.state in HOLDING:
                cpu_pct += sample.spec.held_pct(of(vm, now_s)[0], self.node)
                memory_mib += sample.spec.plain_mib
        load = Resources(cpu_pct, memory_mib)
        if self.demands.exact(len(self._samples)):
            self._sum = load
        return load

    @property
    def traits(self) -> Traits:
        """Cached until more than loads change, because the host needs it at each reading."""
        if self._traits is None:
            self._traits = found = Traits()
            for sample in self._samples.values():
                spec = sample.spec
                if spec.constraints or spec.leased or spec.heartbeat_s:
                    found.ruled |= bool(spec.constraints)
                    found.leased |= {spec.id} if spec.leased else set()
                    found.beating |= bool(spec.heartbeat_s)
                if sample.incoming or sample.migrating:
                    found.moving += (sample,)
        return self._traits

    @property
    def ruled(self) -> bool:
        """Whether any rule binds the VMs here or on their way in."""
        coming = self.reservations
        if self.evicts and self._unwanted():
            return True
        return self.traits.ruled or bool(coming and any(r.spec.constraints for r in coming.values()))

    def reserved(self) -> Resources:
        return sum((r.demand for r in self._coming().values()), Resources())

    def reported_node(self) -> Node:
        """The host with its conditions, and its free drive space after the incoming disks have arrived."""
        node, available_mib = self.node, self.drive.free_besides_mib(self.coming_mib())
        if self.conditions:
            node = replace(node, conditions=self.conditions)
        if node.counted and (coming := [it.spec for it in self._coming().values() if it.spec.counted]):
            node = replace(node, promised={spec.id: dict(spec.counted) for spec in coming})
        if self.drive.pools and (pools := self.drive.pool_free_mib(self.coming_by_pool())):
            node = replace(node, pools=pools)
        if self.drive.pools and (shared := tuple(it.name for it in self.drive.pools if it.shared)):
            node = replace(node, shared_pools=shared)
        return node if available_mib is None else replace(node, drive_mib=available_mib)

    def coming_by_pool(self) -> Counter[str]:
        return sum((Counter(each.pool_mib) for each in self.reservations.values()), Counter[str]())

    def coming_mib(self) -> dict[str, int]:
        """By incoming VM, the MiB of disk that its migration copies."""
        return {vm: each.disk_mib for vm, each in self.reservations.items() if each.disk_mib}

    def _coming(self) -> dict[str, Reservation]:
        """The reservations, and the memory of the VMs that are being started or resumed."""
        coming = self.reservations
        for vm, spec in self.loading.items():
            if vm not in self._samples or self._samples[vm].state not in HOLDING:
                coming = {**coming, vm: Reservation(spec, Resources(0.0, spec.plain_mib), "", inf)}
        for spec in self.crossing_in():
            coming = {**coming, spec.id: Reservation(spec, Resources(0.0, spec.plain_mib), "", inf)}
        return coming

    def crossing_in(self) -> list[VmSpec]:
        return [sample.spec for sample in self.traits.moving if sample.crosses_in]

    def capacity(self) -> Resources:
        """The host's capacity, with the overbooking that the rules of local and incoming VMs allow."""
        return overbooked(self.node.capacity, self.node.name, _rules(self._promised(0.0)))

    def broken_rule(self, now_s: float) -> str:
        """The first cluster rule or VE rule that the local VMs violate; "" if there is none."""
        if self.evicts and (why := self._unwanted()):
            return why
        here = {s.spec.id: self.instance(s, now_s) for s in self.here()}
        configuration = Configuration({self.node.name: self.node}, here)
        moment = moment_of(configuration)
        return next((why for rule in judged(_rules(configuration)) if (why := broken(rule, moment))), "")

    def _unwanted(self) -> str:
        terms = self.node.kept_terms
        for sample in self._samples.values():
            if not sample.incoming and sample.state in HOLDING and (bar := terms.bar(sample.spec.ve)):
                return f"{bar}: {sample.spec.id} is on {self.node.name}"
        return ""

    def _promised(self, now_s: float) -> Configuration:
        """This host with the VMs that are here and those on their way in."""
        found = {s.spec.id: self.instance(s, now_s) for s in self.here()}
        for vm, reservation in self._coming().items():
            found[vm] = Instance(reservation.spec, self.node.name, VmState.RUNNING, reservation.demand)
        return Configuration({self.node.name: self.node}, found)

    # --- what changes ---------------------------------------------------------------------------------

    def update(self, reading: Sampled, now_s: float) -> None:
        """Apply a reading, except to VMs with newer information. Drop reservations that have ended."""
        if self.others.read(reading) or not reading.partial:
            self._resize()
        if reading.partial:
            self._update_part(reading)
            return
        self._sum = self._traits = None
        if (counted := reading.counted or msgspec.UNSET) != self.node.counted:
            self.node = replace(self.node, counted=counted)
        self._numa = reading.numa
        fresh = {s.spec.id: s for s in reading.vms}
        self._learnt_s = {vm: at for vm, at in self._learnt_s.items() if at >= reading.time_s}
        for vm in self._learnt_s:
            if vm in self._samples:
                fresh[vm] = self._samples[vm]
            else:
                fresh.pop(vm, None)
        seen, self._samples = self._samples, fresh
        measured = []
        for vm, sample in fresh.items():
            if sample.wanted_pct >= 0.0:
                self.demands.told(vm, sample.wanted_pct)
            else:
                measured.append(sample)
        self.demands.update(tuple(measured), reading.time_s + reading.took_s)
        self.reservations = {
            vm: r
            for vm, r in self.reservations.items()
            # An arrival that began and is gone has failed. Its source may not live to say so.
            if (fresh[vm].incoming if vm in fresh else vm not in seen and r.expires_s >= now_s)
        }

    def _resize(self) -> None:
        """Set the capacity to what unmanaged VMs and the reserves of the cluster rules leave."""
        if self.node.kept_terms.limits:
            self.keep(self.node.kept_terms)
        elif (capacity := self._limited(self.others.left)) != self.node.capacity:
            self.node = replace(self.node, capacity=capacity)

    def keep(self, terms: Terms) -> None:
        node = self.node.under(terms, self.others.left)
        self.node = replace(node, capacity=self._limited(node.capacity))

    def limit_memory(self, limit_mib: float) -> bool:
        """Bound the memory capacity. Returns whether the capacity has changed."""
        before, self._memory_limit_mib = self.node.capacity, limit_mib
        self._resize()
        return self.node.capacity != before

    def _limited(self, capacity: Resources) -> Resources:
        return Resources(capacity.cpu_pct, min(capacity.memory_mib, self._memory_limit_mib))

    def _update_part(self, reading: Sampled) -> None:
        """Apply the changes that the port reported by itself. They are never stale."""
        more_pct = 0.0
        for sample in reading.vms:
            vm = sample.spec.id
            before, self._samples[vm] = self._samples.get(vm), sample
            if (
                before is None
                or before.spec is not sample.spec
                or before.incoming != sample.incoming
                or before.migrating != sample.migrating
            ):
                self._traits = None
            if sample.wanted_pct >= 0.0:
                if (
                    before is not None
                    and before.spec is sample.spec
                    and before.state is sample.state in HOLDING
                    and not sample.spec.hardware.dedicated_cores
                ):
                    more_pct += sample.wanted_pct - self.demands.of(vm, 0.0)[0]
                else:
                    self._sum = None
                self.demands.told(vm, sample.wanted_pct)
            if self.reservations and not sample.incoming:
                self.reservations.pop(vm, None)
        if self._sum is not None:
            self._sum = Resources(self._sum.cpu_pct + more_pct, self._sum.memory_mib)
        for vm in reading.gone:
            self._sum = self._traits = None
            if self._samples.pop(vm, None):
                self.reservations.pop(vm, None)
            self.demands.forget(vm)

    def awaited(self) -> list[str]:
        """The VMs with a reservation whose arrival has not begun."""
        return [vm for vm in self.reservations if vm not in self._samples] if self.reservations else []

    def prolong(self, vm: str, until_s: float) -> None:
        if reservation := self.reservations.get(vm):
            self.reservations[vm] = replace(reservation, expires_s=until_s)

    def expire(self, now_s: float) -> None:
        """Drop the reservations of VMs whose arrival has not begun in time."""
        for vm in self.awaited():
            if self.reservations[vm].expires_s < now_s:
                del self.reservations[vm]

    def gone(self, vm: str, now_s: float) -> None:
        self._sum = self._traits = None
        self._samples.pop(vm, None)
        self.demands.forget(vm)
        self.drive.gone(vm)
        self._learnt_s[vm] = now_s

    def booted(self, spec: VmSpec, now_s: float, *, crossing: bool = False) -> None:
        self._sum = self._traits = None
        state = VmState.PAUSED if crossing else VmState.RUNNING
        self._samples.setdefault(spec.id, VmSample(spec, state, incoming=crossing, migrating=crossing))
        self._learnt_s[spec.id] = now_s
        if spec.adopted:
            self.others.take(spec.adopted.name)
            self._resize()

    def given_back(self, vm: str, now_s: float) -> None:
        """Count a released VM as an unmanaged one."""
        sample = self._samples.get(vm)
        if sample and sample.spec.adopted:
            spec = replace(sample.spec, id=sample.spec.adopted.name, ve="", constraints=())
            self.others.add(replace(self.instance(sample, now_s), spec=spec))
            self._resize()
        self.gone(vm, now_s)

    def turned(self, vm: str, state: VmState, now_s: float) -> None:
        """Record that the VM was paused, unpaused, suspended or resumed."""
        self._sum = self._traits = None
        if vm in self._samples:
            self._samples[vm] = replace(self._samples[vm], state=state)
            self._learnt_s[vm] = now_s

    def redescribed(self, spec: VmSpec, now_s: float) -> None:
        self._sum = self._traits = None
        if spec.id in self._samples:
            self._samples[spec.id] = replace(self._samples[spec.id], spec=spec)
            self._learnt_s[spec.id] = now_s

    def loaded(self, vm: str, workload: str) -> None:
        if sample := self._samples.get(vm):
            spec = replace(sample.spec, workload=workload)
            self._samples[vm] = replace(sample, spec=spec, workload=workload)

    def arrived(self, vm: str, spec: VmSpec | None, now_s: float, *, paused: bool) -> None:
        """Record a VM's arrival by migration, with the demand that its source measured."""
        self._sum = self._traits = None
        reservation = self.reservations.pop(vm, None)
        if reservation is not None:
            self.demands.arrived(vm, reservation.demand, now_s)
            self.drive.arrived(vm, reservation.disk_mib, reservation.pool_mib)
            spec = spec or reservation.spec
        if spec is not None:
            self._samples[vm] = VmSample(spec, VmState.PAUSED if paused else VmState.RUNNING)
            self._learnt_s[vm] = now_s

    def never_came(self, vm: str, now_s: float) -> None:
        """Clean up after a failed incoming migration, whose source may have died without cancelling it."""
        self._sum = self._traits = None
        self.reservations.pop(vm, None)
        sample = self._samples.get(vm)
        if sample is not None and sample.incoming:
            self.gone(vm, now_s)

    # --- admission ------------------------------------------------------------------------------------

    def no_memory(self, spec: VmSpec, *, returns: bool = False) -> str:
        """Why memory is too short to resume or grow a local VM; "" if there is enough.

        A VM that `returns` after a host restart may use the reserve, as it can migrate only once it runs.
        """
        others = (sample.spec for sample in self.here() if sample.spec.id != spec.id)
        held_mib = sum(other.plain_mib for other in others) + self.reserved().memory_mib
        free_mib = (self.others.left if returns else self.node.capacity).memory_mib - held_mib
        if spec.plain_mib <= free_mib:
            return self.no_counted(spec)
        left = f"{self.node.name} has {max(free_mib, 0.0):.0f} MiB left"
        return f"{left}, and {spec.id} needs {spec.plain_mib}"

    def no_counted(self, spec: VmSpec) -> str:
        """Which counted resource is too short for the VM, with all reservations; "" if none is."""
        if not (needed := spec.counted):
            return ""
        holders = {vm: sample.spec for vm, sample in self._samples.items() if sample.state in HOLDING}
        holders |= {vm: reservation.spec for vm, reservation in self._coming().items()}
        used = total(other.counted for vm, other in holders.items() if vm != spec.id)
        why = shortage(needed, self.node.counted or {}, used)
        return why and f"{self.node.name} has no room: {spec.id} needs {why}"

    def numa_nodes_for(self, spec: VmSpec) -> tuple[int, ...]:
        """The NUMA nodes for the memory of an incoming VM; empty if there is no choice."""
        if len(self._numa) < 2 or not spec.hardware.tuning:
            return ()
        allocator = Allocator(self._numa)
        for other in (self.reservations[vm].spec for vm in self.awaited() if vm != spec.id):
            if other.hardware.tuning:
                allocator.take(Binding(other))
        return allocator.take(Binding(spec)).nodes

    def no_pool(self, spec: VmSpec, pool_mib: dict[str, int]) -> str:
        why = pool_shortage(self.reported_node(), spec, pool_mib) if spec.pools else ""
        return why and f"{self.node.name} lacks {why} for {spec.id}"

    def no_drive(self, vm: str, disk_mib: int) -> str:
        """Why the drive cannot hold `disk_mib` of a VM's disks; "" if it can."""
        available_mib, needed_mib = self.reported_node().drive_room_mib, MoveCost(0.0, disk_mib).drive_mib
        if needed_mib <= available_mib:
            return ""
        left = f"the drive of {self.node.name} has space for {amount(available_mib * 2**20)}"
        return f"{left}, and the disks of {vm} need {amount(needed_mib << 20)}"

    def lack_of_capacity(
        self, spec: VmSpec, demand: Resources, now_s: float, *, overbook: bool = False
    ) -> str:
        """Why the VM cannot be admitted, counting all reservations; "" if it can. See `Execute.overbook`."""
        node = self.node
        # A VM that is suspended here may be able to resume nowhere else. It migrates once it runs.
        if node.draining and spec.id not in self._samples:
            return f"{node.name} is draining"
        if not node.online:
            return f"{node.name} is in standby"
        if spec.id not in self._samples and (refusal := node.refusal(spec.ve)):
            return refusal
        if spec.adopted and node.platform.driver:  # it has no machine type that would say so
            return f"{node.name} lacks the hypervisor libvirt of {spec.id}"
        if lacking := node.platform.lacks(
            spec.cpu_model, spec.machine, lans=spec.lan_names, vendor=spec.vendor
        ):
            return f"{node.name} lacks {lacking} of {spec.id}"
        if (
            spec.pools
            and spec.id not in self._samples
            and (lacking := self.reported_node().lacked_pool(spec))
        ):
            return f"{node.name} lacks {lacking} of {spec.id}"
        if lacking := lacked_feature(node.platform, spec):
            return f"{spec.id} needs {lacking}, which the hypervisor of {node.name} lacks"
        if why := self.no_counted(spec):
            return why
        plain = not (self.ruled or spec.constraints) and self.outlook == 1.0
        if plain and (self.load(now_s) + self.reserved() + demand).fits(node.capacity):
            return ""
        promised = self._promised(now_s)
        newcomer = Instance(spec, node.name, VmState.RUNNING, demand)
        after = Configuration(promised.nodes, {**promised.instances, spec.id: newcomer})
        load, capacity = after.load(node.name), overbooked(node.capacity, node.name, _rules(after))
        wanted_pct = load.cpu_pct
        firm = [rule for rule in _rules(after) if forbids_overload(rule, CPU, node.name, after.instances)]
        # Never refuse an idle guest for lack of CPU.
        if demand.cpu_pct <= IDLE_CPU_PCT or (overbook and not firm):
            load = Resources(min(load.cpu_pct, capacity.cpu_pct), load.memory_mib)
        if not load.fits(capacity):
            because = (
                f", and {firm[0]} forbids an overload" if firm and load.cpu_pct > capacity.cpu_pct else ""
            )
            if limits := node.kept_terms.limits:
                because += f"; the rules of the cluster have {' and '.join(map(str, limits))}"
            return (
                f"{node.name} has no room: {wanted_pct:.0f} of {capacity.cpu_pct:.0f} % CPU and "
                f"{load.memory_mib:.0f} of {capacity.memory_mib:.0f} MiB with {spec.id}{because}"
            )
        if not (rules := judged(_rules(after))):
            return ""
        before = moment_of(promised)
        moment = moment_of(after, before)
        for rule in rules:
            # Ignore a rule that is already broken and does not name the new VM.
            why = broken(rule, moment) if rule.continuous else ""
            if why and (applies_to_vm(rule, spec.id) or not broken(rule, before)):
                return f"{spec.id} on {node.name} would break {rule}"
        return ""


_SLEEPING = VmState.SLEEPING


def _rules(configuration: Configuration) -> list[Constraint]:
    found = dict.fromkeys(r for i in configuration.instances.values() for r in i.spec.constraints)
    return list(found)
