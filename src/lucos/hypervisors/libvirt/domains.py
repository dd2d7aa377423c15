"""Blocking libvirt operations on domains. Everything here runs in worker threads.

Domains without our metadata are not ours: we read their resource use, and never change them.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from lucos.actors.ports import Perform, VmSample
from lucos.errors import AlreadyExists, ErrorKind, InputError, Refused, UnknownObject
from lucos.hypervisors.cloud_init import seed_files
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.libvirt.capabilities import offers_cores, platform
from lucos.hypervisors.libvirt.connection import Connection, libvirt
from lucos.hypervisors.libvirt.disks.pauses import retry
from lucos.hypervisors.libvirt.ledger import Ledger, Left
from lucos.hypervisors.libvirt.metadata import Specs
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.statistics import kernel_mib, memory_used_mib, state_of
from lucos.hypervisors.libvirt.unmanaged_vms import OtherVms
from lucos.hypervisors.libvirt.xml.board import board_of
from lucos.hypervisors.libvirt.xml.domain import BALLOON_PERIOD_S, domain_xml, spec_of_domain, uuid_of_domain
from lucos.hypervisors.libvirt.xml.saved_memory import renew, snapshot_xml
from lucos.hypervisors.settings import HypervisorSettings, uri_of_running
from lucos.images.service.migration.tunnel import Way
from lucos.model import (
    Adopted,
    AnyAction,
    BootNode,
    Kill,
    Platform,
    ShutdownNode,
    VmSpec,
    VmState,
    after_vm_event,
)

# Pause reasons of a failed disk: 5, or 0 (unknown) if it fails again at once. Not a user (1) or a move (2).
_PAUSED_BY_DISK = (0, 5)
_SAVING = ".saving"


class Reading(NamedTuple):
    """The readings that a `Sampled` message carries."""

    vms: tuple[VmSample, ...]
    others: tuple[VmSample, ...]
    set_aside_mib: float


class Machine(NamedTuple):
    """A VM of this host, and the UUID that names its disk. `asleep`: its memory is saved, or being saved."""

    disk: str
    spec: VmSpec
    asleep: bool = False


class Domains:
    """The domains of one connection, and the suspended VMs on disk."""

    def __init__(self, settings: HypervisorSettings, connection: Connection) -> None:
        self._settings = settings
        self._lv = libvirt()
        self._raw = connection.raw
        self._qemu_version = connection.qemu_version
        self.specs = Specs(self._raw)
        self._processes = Processes(settings)
        self._memory_mib: dict[str, float] = {}  # by UUID, as last reported
        self._others = OtherVms(self._processes)
        self._balloon_due_s = 0.0
        self.outgoing: set[str] = set()  # migrations that a previous agent began
        self._saved_disks: dict[str, str] = {}  # UUIDs of VMs that are suspended, or about to be
        self.sleeping = self._read_saved()
        self._cold: dict[str, Left] = {}
        self._saving: dict[str, VmSpec] = {}  # VMs in the middle of a save or restore
        for file in [*settings.saved_dir.glob(f"*{_SAVING}"), *settings.saved_dir.glob("*.save")]:
            self._catch_up(file.stem)
        ours = [domain for domain in self._raw.listAllDomains() if self.specs.of(domain)]
        self.found = {domain.name() for domain in self._raw.listAllDomains() if domain.isActive()}
        self.outgoing.update(domain.name() for domain in ours if self._is_leaving(domain))
        for domain in ours:
            if domain.name() not in self.outgoing and not self._processes.is_frozen(domain):
                self.specs.hide(domain.UUIDString())
        self._ledger = Ledger(settings.ledger_dir, settings.boot_file)
        self._cold = self._ledger.take_stock({d.UUIDString(): s for d in ours if (s := self.specs.of(d))})
        # Prefer saved memory: it restores more than the disk alone.
        self._cold = {vm: left for vm, left in self._cold.items() if vm not in self.sleeping}
        self.sleeping |= {vm: left.spec for vm, left in self._cold.items()}

    # --- Records ------------------------------------------------------------------------------------

    def forget(self, uuid: str) -> None:
        self.specs.forget(uuid)
        self._memory_mib.pop(uuid, None)
        self._others.forget(uuid)

    def account(self, uuid: str, change: str, spec: VmSpec) -> None:
        """Record in the ledger which VMs run, for recovery after a power cut."""
        if change in ("started", "resumed", "suspended"):
            self._catch_up(spec.id)
        if change in ("started", "resumed", "arrived"):
            self.specs.hide(uuid)
            self._ledger.note(uuid, spec)
        elif change in ("stopped", "crashed", "left", "suspended") and not spec.adopted:
            # An adopted VM stays in the ledger: libvirt stops it at host shutdown, and it must return.
            self._ledger.drop(uuid)

    def find(self, vm: str) -> Any:
        """Our domain of that name; raises libvirtError (no such domain) or `UnknownObject` (not ours)."""
        domain = self._raw.lookupByName(self.specs.name_of(vm))
        if self.specs.of(domain) is None:
            hint = "luc adopt takes over VMs of libvirt"
            raise UnknownObject(f"{vm} on this host is not a VM of LUC OS", hint=hint)
        return domain

    def spec_of(self, vm: str) -> VmSpec:
        """The spec of our running or suspended VM of that name. Raises like `state`."""
        spec = self.sleeping.get(vm) or self.specs.of(self.find(vm))
        assert spec is not None
        return spec

    def uuid(self, vm: str) -> str:
        """The UUID of the VM's domain, which also names its disk. Raises like `state`."""
        if vm in self._cold:
            return self._cold[vm].disk
        if vm in self.sleeping:
            return self._saved_disks[vm]
        return str(self.find(vm).UUIDString())

    def machines(self, *, asleep: bool = True) -> list[tuple[str, VmSpec]]:
        """All our VMs on this host, each with the UUID that names its disk."""
        found = [(d.UUIDString(), s) for d in self._raw.listAllDomains() if (s := self.specs.of(d))]
        return found + [(self.uuid(vm), spec) for vm, spec in list(self.sleeping.items()) if asleep]

    def holders(self) -> list[Machine]:
        """All our VMs that have disks here, also those that are suspended or resumed during this call."""
        before, awake = self._dormant(), self.machines(asleep=False)
        for file in self._settings.saved_dir.glob(f"*{_SAVING}"):
            self._catch_up(file.stem)
        return [*before, *(Machine(*found) for found in awake), *self._dormant()]

    def _dormant(self) -> list[Machine]:
        found = [Machine(left.disk, left.spec) for left in [*self._cold.values()]]
        for vm, spec in {**self._saving, **self.sleeping}.items():
            if vm not in self._cold and (disk := self._saved_disks.get(vm)):
                found.append(Machine(disk, spec, asleep=True))
        return found

    def state(self, vm: str) -> VmState:
        """Raises libvirtError or `UnknownObject` when this host has no such VM."""
        if vm in self.sleeping:
            return VmState.SLEEPING
        found, incoming = state_of(*self.find(vm).state())
        if incoming:
            raise Refused(f"{vm} is still being received here", hint="wait for its migration to end")
        return found or VmState.KILLED

    def running(self, vm: str, hint: str) -> Any:
        """Our running domain of that name. Raises `Refused` with `hint` if it is in another state."""
        if (state := self.state(vm)) is not VmState.RUNNING:
            raise Refused(f"{vm} is {state}", hint=hint)
        return self.find(vm)

    def next_state(self, action: AnyAction) -> VmState:
        """The VM's state after `action`. Raises `Refused` if it is not allowed, else like `state`."""
        if isinstance(action, BootNode | ShutdownNode):
            hint = "drain it instead"
            raise Refused(f"{action.node} cannot be switched on or off by its hypervisor", hint=hint)
        state = self.state(action.vm)
        awake = state is not VmState.SLEEPING and not isinstance(action, Kill)
        if awake and self._processes.is_frozen(self.find(action.vm)):
            # A frozen QEMU process would not answer.
            raise Refused(
                f"{action.vm} is frozen: this host has no lease", hint="it resumes when the registry answers"
            )
        return after_vm_event(state, type(action).__name__.lower())

    def platform(self, accel: str) -> Platform:
        """The CPU models and the machine type that this host offers to guests."""
        kind = "kvm" if accel == "kvm" else "qemu"
        return platform(self._raw.getDomainCapabilities(None, "x86_64", "pc", kind), accel)

    # --- Actions ------------------------------------------------------------------------------------

    def check_new(self, vm: str) -> None:
        """Raise `AlreadyExists` when there is such a domain, ours or not."""
        if vm in self.sleeping or any(d.name() == vm for d in self._raw.listAllDomains()):
            raise AlreadyExists(f"a VM {vm} exists already on this host", hint="luc ps shows its state")

    @cached_property
    def _offers_cores(self) -> bool:
        return offers_cores(Path("/proc/cpuinfo").read_text())

    def boot(self, spec: VmSpec, uuid: str, memory_min_mib: int, accel: str) -> None:
        """Start a new domain from the disk named `uuid`. The guest is booting when this returns."""
        if spec.memory_mib < memory_min_mib:
            raise InputError(
                f"{spec.id}: image {spec.image} needs {memory_min_mib} MiB, not {spec.memory_mib}",
                hint="raise memory_mib",
            )
        available_mib = kernel_mib("MemAvailable")
        if spec.memory_mib > available_mib:
            raise Refused(
                f"{spec.id} needs {spec.memory_mib} MiB of memory, this host has {available_mib} MiB left",
                hint="free some, or boot it elsewhere",
            )
        log = self._settings.console_dir / f"{spec.id}.log"
        cores = accel != "kvm" or self._offers_cores
        try:
            self._raw.createXML(domain_xml(spec, uuid, accel, log, self._settings.disks_socket, cores=cores))
        except self._lv.libvirtError:
            self.check_new(spec.id)  # another caller may have created it first
            raise

    def adopt(self, spec: VmSpec, adopted: Adopted) -> None:
        """Manage an existing libvirt VM until it ends, and start it if it is off.

        Only the running domain's XML changes. Its persistent definition stays as it is.
        """
        domain = self._raw.lookupByName(adopted.name)
        if (known := self.specs.of(domain)) and known.id != spec.id:
            raise AlreadyExists(f"{adopted.name} is {known.id} already")
        if adopted.name != spec.id and any(d.name() == spec.id for d in self._raw.listAllDomains()):
            raise AlreadyExists(f"libvirt has a VM {spec.id} already", hint="--ve gives it another name")
        if not domain.isActive():
            domain.create()
        self._describe(domain, spec)

    def give_back(self, vm: str) -> None:
        """Stop managing an adopted VM. It keeps running under libvirt."""
        domain = self.find(vm)
        spec = self.specs.of(domain)
        if spec is None or spec.adopted is None:
            raise Refused(f"{vm} was not adopted from libvirt", hint="luc stop ends it")
        self.specs.write(domain, None)
        self._ledger.drop(domain.UUIDString())

    def kill(self, vm: str) -> None:
        if vm in self.sleeping:
            self._drop_saved(vm)
            return
        domain = self.find(vm)
        if self._processes.is_frozen(domain):
            # libvirt would wait for it to end by itself.
            os.kill(self._processes.pid(domain), signal.SIGKILL)
        domain.destroy()

    def press_power_button(self, vm: str) -> None:
        try:
            self.find(vm).shutdownFlags(self._lv.VIR_DOMAIN_SHUTDOWN_ACPI_POWER_BTN)
        except self._lv.libvirtError:
            if self.find(vm).state()[0] not in (self._lv.VIR_DOMAIN_SHUTDOWN, self._lv.VIR_DOMAIN_SHUTOFF):
                raise

    def pause(self, vm: str) -> None:
        self.find(vm).suspend()

    def unpause(self, vm: str) -> None:
        self.find(vm).resume()

    def suspend(self, vm: str) -> None:
        """Save the VM's memory to disk. The file appears complete or not at all."""
        domain, path = self.find(vm), self._saved(vm)
        partial = path.with_suffix(_SAVING)
        spec = self.specs.of(domain)
        assert spec is not None
        # The state on disk always continues as running, also when the VM was paused before.
        self._saved_disks[vm] = domain.UUIDString()
        self._saving[vm] = spec
        try:
            with self._apart() as apart:
                saving = apart.lookupByUUIDString(domain.UUIDString())
                saving.saveFlags(str(partial), None, self._lv.VIR_DOMAIN_SAVE_RUNNING)
            partial.rename(path)
            self.sleeping[vm] = spec
        finally:
            del self._saving[vm]
            if vm not in self.sleeping:
                del self._saved_disks[vm]

    def resume(self, vm: str, accel: str) -> None:
        """Resume a VM from its saved memory. If a power cut lost that, boot it from its disk."""
        if (left := self._cold.get(vm)) and left.spec.adopted:
            self.adopt(left.spec, left.spec.adopted)  # libvirt may have started it with the host
        elif left:
            self.boot(left.spec, left.disk, 0, accel)
        else:
            self._saving[vm] = self.sleeping[vm]
            try:
                with self._apart() as apart:
                    apart.restore(str(self._saved(vm)))
                self._drop_saved(vm)
            finally:
                del self._saving[vm]
            return
        self._drop_saved(vm)

    def saved_memory(self, vm: str) -> Path | None:
        """The memory file of a suspended VM, if it has one."""
        return self._saved(vm) if vm in self.sleeping and vm not in self._cold else None

    def copy_memory(self, vm: str, path: Path) -> None:
        """Write a paused VM's memory to a file in the format of a suspend. The VM stays paused."""
        domain = self.find(vm)
        flags = self._lv.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
        with self._apart() as apart:
            saving = apart.lookupByUUIDString(domain.UUIDString())
            saving.snapshotCreateXML(snapshot_xml(domain.XMLDesc(), path), flags)

    def wake(self, request: Perform, disks: Disks) -> None:
        """Resume a VM on this host from a checkpoint with memory, which any host may have taken."""
        spec, vm = request.spec, request.action.vm
        if spec is None or spec.id != vm:
            raise InputError(f"resume of {vm} from {request.image} without its specification")
        self.check_new(vm)
        memory = self._saved(vm).with_suffix(".partial")
        self._saving[vm] = spec
        try:
            disks.recall(request.image, memory)
            with disks.promise(spec, request.volumes) as volumes:
                _, spec = disks.equip(volumes, spec, request.image, seed_files(spec))
                try:
                    renew(memory, volumes[vm].disk, spec)
                    self.restore(memory)
                except BaseException:
                    disks.follow(volumes[vm].disk, "stopped", spec)
                    raise
        finally:
            del self._saving[vm]
            memory.unlink(missing_ok=True)

    def restore(self, memory: Path) -> None:
        with self._apart() as apart:
            apart.restoreFlags(str(memory), None, self._lv.VIR_DOMAIN_SAVE_RUNNING)

    def _apart(self) -> closing[Any]:
        """A connection for a call that may take hours: libvirtd runs only five calls per client."""
        return closing(self._lv.open(uri_of_running(self._settings.uri)))

    def set_spec(self, vm: str, spec: VmSpec) -> None:
        """Write another spec into the domain's metadata."""
        known = self.spec_of(vm)
        from_boot = ("cpu_model", "machine", "hardware", "lan", "cards", "cpu_max", "memory_max_mib", "uuid")
        kept = {field: getattr(known, field) for field in from_boot}
        leases = spec.leases or known.leases
        self._describe(self.find(vm), msgspec.structs.replace(spec, **kept, leases=leases))

    def _describe(self, domain: Any, spec: VmSpec) -> None:
        self.specs.write(domain, spec)
        self._ledger.note(domain.UUIDString(), spec)

    def xml(self, vm: str) -> str:
        return str(self.find(vm).XMLDesc())

    # --- Migration ----------------------------------------------------------------------------------

    def migrate(
        self, vm: str, way: Way, bandwidth_mibps: float, force: bool, post_copy: bool = False
    ) -> None:
        """Migrate a VM live over the sockets of `way`. Block until the end, or until `abort`.

        QEMU throttles a guest that writes too much. With `post_copy`, it may switch before all is copied.
        """
        domain = self.find(vm)
        qemu = self._qemu_version // 1_000_000
        if qemu < 8 and not force:
            raise Refused(
                f"{vm} runs on QEMU {qemu}, which can corrupt the memory of a guest that migrates live",
                hint="upgrade to QEMU 8 or later, or force the migration",
            )
        lv = self._lv
        parameters: dict[str, str | int] = {lv.VIR_MIGRATE_PARAM_URI: f"unix://{quote(way.memory)}"}
        if bandwidth_mibps:
            parameters[lv.VIR_MIGRATE_PARAM_BANDWIDTH] = max(1, round(bandwidth_mibps))
        flags = lv.VIR_MIGRATE_LIVE | lv.VIR_MIGRATE_PEER2PEER | lv.VIR_MIGRATE_AUTO_CONVERGE
        if post_copy:
            flags |= lv.VIR_MIGRATE_POSTCOPY
        with self._apart() as apart:
            leaving = apart.lookupByUUIDString(domain.UUIDString())
            leaving.migrateToURI3(f"qemu+unix:///system?socket={quote(way.libvirt)}", parameters, flags)

    def abort(self, vm: str) -> None:
        self.find(vm).abortJob()

    def job(self, vm: str) -> dict[str, Any]:
        """libvirt's statistics of the job under way; empty when none."""
        return dict(self.find(vm).jobStats())

    def _is_leaving(self, domain: Any) -> bool:
        if self._processes.is_frozen(domain):
            return False
        try:
            operation = domain.jobStats().get("operation", 0)
        except self._lv.libvirtError:
            return False
        return bool(operation == self._lv.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT)

    # --- Statistics ---------------------------------------------------------------------------------

    def sample(self, leaving: set[str], stopped: set[str]) -> Reading:
        """Sample all VMs. `leaving` are migrating away. `stopped` are briefly paused for a checkpoint."""
        lv = self._lv
        wanted = lv.VIR_DOMAIN_STATS_STATE | lv.VIR_DOMAIN_STATS_CPU_TOTAL
        now_s = time.monotonic()
        if now_s >= self._balloon_due_s:
            # Each reading wakes every QEMU, which the rest of a sample does not.
            self._balloon_due_s = now_s + BALLOON_PERIOD_S
            wanted |= lv.VIR_DOMAIN_STATS_BALLOON
        # Do not wait for a domain that another job holds. libvirt then returns what it already knows.
        flags = lv.VIR_CONNECT_GET_ALL_DOMAINS_STATS_NOWAIT
        asleep = {**self._saving, **self.sleeping}
        samples = [VmSample(spec, VmState.SLEEPING, workload=spec.workload) for spec in asleep.values()]
        awake, others, set_aside_mib = [], [], float(kernel_mib("Hugetlb"))
        for domain in self._raw.listAllDomains():
            spec = self.specs.of(domain)
            if spec is None:
                others.append(domain)
            elif self._processes.is_frozen(domain):
                samples += self._frozen_sample(domain, leaving)
            else:
                awake.append(domain)
                set_aside_mib -= self._others.on_huge_pages_mib(domain) if spec.adopted else 0.0
        for domain, statistics in self._raw.domainListGetStats(awake, wanted, flags) if awake else ():
            spec = self.specs.of(domain)
            state, incoming = state_of(statistics.get("state.state", 0), statistics.get("state.reason", 0))
            if spec is None or state is None or (incoming and spec.id in asleep):
                continue  # not described yet, or still being restored from disk
            by_disk = statistics.get("state.reason") in _PAUSED_BY_DISK and not spec.adopted
            if failed := state is VmState.PAUSED and by_disk:
                # The disk was full or unreachable. Retry: QEMU pauses the guest again if it still is.
                with suppress(self._lv.libvirtError):
                    retry(domain)
            if spec.id in self.outgoing and not self._is_leaving(domain):
                self.outgoing.discard(spec.id)
            migrating = spec.id in leaving or spec.id in self.outgoing
            samples.append(
                VmSample(
                    spec,
                    # Do not report the short pause for a migration's switch or for a checkpoint.
                    VmState.RUNNING if (migrating and incoming) or spec.id in stopped else state,
                    cpu_time_s=statistics.get("cpu.time", 0) / 1e9,
                    run_delay_s=self._processes.run_delay_s(domain),
                    memory_used_mib=self._memory_used_mib(domain, spec, statistics),
                    incoming=incoming and not migrating,
                    migrating=migrating,
                    workload=spec.workload,
                    cause=ErrorKind.DISK_FAILED if failed else ErrorKind.NONE,  # `DiskPauses` says why
                )
            )
        return Reading(tuple(samples), self._others.samples(others), max(set_aside_mib, 0.0))

    def _frozen_sample(self, domain: Any, leaving: set[str]) -> list[VmSample]:
        """Sample a frozen VM without querying its QEMU process, which would not answer."""
        spec = self.specs.of(domain)
        found, incoming = state_of(*domain.state())
        if spec is None or found is None:
            return []
        migrating = spec.id in leaving or spec.id in self.outgoing
        incoming = incoming and not migrating
        return [
            VmSample(spec, VmState.PAUSED, incoming=incoming, migrating=migrating, workload=spec.workload)
        ]

    def _memory_used_mib(self, domain: Any, spec: VmSpec, statistics: dict[str, int]) -> float:
        uuid = domain.UUIDString()
        if "balloon.current" in statistics:
            self._memory_mib[uuid] = memory_used_mib(statistics)
        return self._memory_mib.get(uuid, float(spec.memory_mib))

    # --- Suspended VMs ------------------------------------------------------------------------------

    def _saved(self, vm: str) -> Path:
        return self._settings.saved_dir / f"{vm}.save"

    def _saved_xml(self, path: Path) -> str:
        return str(self._raw.saveImageGetXMLDesc(str(path)))

    def _drop_saved(self, vm: str) -> None:
        if left := self._cold.pop(vm, None):
            self._ledger.over(left)
        else:
            self._saved(vm).unlink()
        del self.sleeping[vm]
        self._saved_disks.pop(vm, None)

    def _catch_up(self, vm: str) -> None:
        """Finish a suspend or resume that an earlier agent began. libvirtd went on with it alone."""
        saving = self._saved(vm).with_suffix(_SAVING)
        if vm in self._saving or vm in self._cold or not (vm in self.sleeping or saving.exists()):
            return
        with suppress(self._lv.libvirtError, InputError):  # the file is not whole, or the domain has ended
            domain = next((d for d in self._raw.listAllDomains() if d.name() == vm and d.isActive()), None)
            if (
                domain is None
                and saving.exists()
                and (spec := spec_of_domain(xml := self._saved_xml(saving)))
            ):
                self._saved_disks[vm] = uuid_of_domain(xml)
                with suppress(FileNotFoundError):  # another thread was quicker
                    saving.rename(self._saved(vm))
                self.sleeping[vm] = spec
            elif domain is not None and vm in self.sleeping and self.specs.of(domain):
                state, loading = state_of(*domain.state())
                if state and not loading and domain.UUIDString() == self.uuid(vm):
                    self._drop_saved(vm)

    def _read_saved(self) -> dict[str, VmSpec]:
        found: dict[str, VmSpec] = {}
        for path in self._settings.saved_dir.glob("*.save"):
            # Skip an unreadable file, so that the other suspended VMs are still found.
            with suppress(self._lv.libvirtError, InputError):
                if spec := spec_of_domain(xml := self._saved_xml(path)):
                    found[spec.id] = msgspec.structs.replace(spec, uuid=board_of(xml))
                    self._saved_disks[spec.id] = uuid_of_domain(xml)
        return found
