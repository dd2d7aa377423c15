"""Blocking libvirt operations on domains. Everything here runs in worker threads.

Domains without our metadata are not ours: we read their resource use, and never change them.
"""

from __future__ import annotations

import json
import os
import signal
import time
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from lucos.actors.crossing import held_error
from lucos.actors.ports import Perform, VmSample
from lucos.common.atomic_files import write_durably
from lucos.common.errors import AlreadyExists, ErrorKind, InputError, Refused, UnknownObject
from lucos.disks.guest.nvram import places
from lucos.disks.migration.tunnel import Way
from lucos.hypervisors.common.counters import kernel_mib
from lucos.hypervisors.common.ledger import Left
from lucos.hypervisors.common.machines import Caller, Machine, Machines, Reading
from lucos.hypervisors.common.memory_files import (
    SAVED,
    SAVING,
)
from lucos.hypervisors.devices.assignment import HostDevices
from lucos.hypervisors.devices.survey import Holder
from lucos.hypervisors.libvirt.capabilities import offers_cores, platform
from lucos.hypervisors.libvirt.connection import Connection, explain, libvirt
from lucos.hypervisors.libvirt.crossing.holds import Holds
from lucos.hypervisors.libvirt.metadata import Specs
from lucos.hypervisors.libvirt.pinning import Pinning
from lucos.hypervisors.libvirt.qemu_processes import Processes
from lucos.hypervisors.libvirt.statistics import memory_used_mib, state_of
from lucos.hypervisors.libvirt.unmanaged_vms import OtherVms
from lucos.hypervisors.libvirt.xml.addresses import with_addresses, with_slots_in
from lucos.hypervisors.libvirt.xml.arrival import arrival_xml
from lucos.hypervisors.libvirt.xml.board import board_of
from lucos.hypervisors.libvirt.xml.domain import BALLOON_PERIOD_S, domain_xml, spec_of_domain, uuid_of_domain
from lucos.hypervisors.libvirt.xml.hostdevs import hostdev_sources, with_hostdevs
from lucos.hypervisors.libvirt.xml.nic_slots import with_nic_slots
from lucos.hypervisors.libvirt.xml.numa import on_nodes
from lucos.hypervisors.libvirt.xml.saved_memory import renew, snapshot_xml
from lucos.hypervisors.settings import HypervisorSettings, uri_of_running
from lucos.hypervisors.timeouts import MigrationProgress
from lucos.hypervisors.watchdog import LIBVIRT
from lucos.images.uefi import with_2023_cas
from lucos.model import (
    Adopted,
    Platform,
    VmSpec,
    VmState,
)

# libvirt's state and reason after a disk error. The reason is 0 (unknown) if the disk fails again at once.
_PAUSED_BY_DISK = ((3, 0), (3, 5))
_STREAMS_MAX = 4
_STREAMS_SINCE_QEMU = 9
"""An older source can crash if a stream fails early, and QEMU 9.2.0 misreads its streams."""
_STREAM_MIB, _STREAM_MIBPS = 1024, 50  # the memory and the bandwidth that are worth a stream


class Domains(Machines):
    """The domains of one connection, and the suspended VMs on disk."""

    def __init__(
        self, settings: HypervisorSettings, connection: Connection, holds: Holds, devices: HostDevices
    ) -> None:
        super().__init__(settings)
        self._holds, self._devices = holds, devices
        self._lv = libvirt()
        self._raw = connection.raw
        self.specs = Specs(self._raw)
        self._processes = Processes(settings)
        self._memory_mib: dict[str, float] = {}  # by UUID, as last reported
        self._others = OtherVms(self._processes)
        self._pinning = Pinning(settings, self._raw, self.specs, self._processes)
        self._balloon_due_s = 0.0
        self.outgoing: set[str] = set()  # migrations that a previous agent began
        self.sleeping = self._read_saved()
        for file in [*self._files.find(SAVING), *self._files.find(SAVED)]:
            self._catch_up(file.stem)
        ours = [domain for domain in self._raw.listAllDomains() if self.specs.of(domain)]
        self.found = {domain.name() for domain in self._raw.listAllDomains() if domain.isActive()}
        self.outgoing.update(domain.name() for domain in ours if self._is_leaving(domain))
        # libvirt shows the same state for a VM that is about to leave, or whose memory comes from a file.
        receiving = {domain.name() for domain in ours if state_of(*domain.state())[1]}
        self.incoming = receiving - {*self.outgoing, *self.sleeping, *self._saving, *holds.by_vm}
        for domain in ours:
            if domain.name() not in self.outgoing and not self._processes.is_frozen(domain):
                self.specs.hide(domain.UUIDString())
        self._take_stock({d.UUIDString(): s for d in ours if (s := self.specs.of(d))})

    # --- Records ------------------------------------------------------------------------------------

    def forget(self, uuid: str) -> None:
        self.specs.forget(uuid)
        self._memory_mib.pop(uuid, None)
        self._others.forget(uuid)

    def account(self, uuid: str, change: str, spec: VmSpec) -> None:
        if change in ("started", "resumed", "suspended"):
            self._catch_up(spec.id)
        if change in ("started", "resumed", "arrived"):
            self.specs.hide(uuid)
        super().account(uuid, change, spec)

    def find(self, vm: str) -> Any:
        """Our domain of that name; raises libvirtError (no such domain) or `UnknownObject` (not ours)."""
        domain = self._raw.lookupByName(self.specs.name_of(vm))
        if self.specs.of(domain) is None:
            hint = "luc adopt takes over VMs of libvirt"
            raise UnknownObject(f"{vm} on this host is not a VM of LUC OS", hint=hint)
        return domain

    def _lookup(self, vm: str) -> tuple[str, VmSpec]:
        domain = self.find(vm)
        spec = self.specs.of(domain)
        assert spec is not None
        return domain.UUIDString(), spec

    def _awake(self) -> list[tuple[str, VmSpec]]:
        return [(d.UUIDString(), s) for d in self._raw.listAllDomains() if (s := self.specs.of(d))]

    def holders(self) -> list[Machine]:
        found = super().holders()
        for file in self._files.find(SAVING):
            self._catch_up(file.stem)
        return [*found, *self._dormant()]

    def device_holders(self) -> dict[str, Holder]:
        """The host devices of all domains, including those that are stopping."""
        lv, found = self._lv, dict[str, Holder]()
        for domain in self._raw.listAllDomains():
            try:
                state, reason = domain.state()
                arrives = (state, reason) == (lv.VIR_DOMAIN_PAUSED, lv.VIR_DOMAIN_PAUSED_MIGRATION)
                if arrives or (state == lv.VIR_DOMAIN_SHUTOFF and domain.isPersistent()):
                    continue
                spec = self.specs.of(domain)
                # Some libvirt versions return no XML during a start or a save.
                if spec and (self._devices.is_starting(spec.id) or not (spec.devices or spec.adopted)):
                    continue
                stopping = state in (lv.VIR_DOMAIN_SHUTDOWN, lv.VIR_DOMAIN_SHUTOFF, lv.VIR_DOMAIN_CRASHED)
                holder = Holder(domain.name(), stopping or bool(spec and not spec.adopted), stopping)
                found |= dict.fromkeys(hostdev_sources(domain.XMLDesc()), holder)
            except lv.libvirtError as error:
                if error.get_error_code() != lv.VIR_ERR_NO_DOMAIN:
                    raise
        return found

    def _state(self, vm: str) -> tuple[VmState | None, bool]:
        try:
            return state_of(*self.find(vm).state())
        except self._lv.libvirtError as error:
            raise explain(error, vm) from None

    def is_frozen(self, vm: str) -> bool:
        return self._processes.is_frozen(self.find(vm))

    def running(self, vm: str, hint: str) -> Any:
        """Our running domain of that name. Raises like `check_runs`."""
        self.check_runs(vm, hint)
        return self.find(vm)

    def platform(self, accel: str) -> Platform:
        """The CPU models and the machine type that this host offers to guests."""
        kind = "kvm" if accel == "kvm" else "qemu"
        return platform(self._raw.getDomainCapabilities(None, "x86_64", "pc", kind), accel, self._expand_cpu)

    def _expand_cpu(self, cpu: str) -> str:
        return str(self._raw.baselineCPU([cpu], self._lv.VIR_CONNECT_BASELINE_CPU_EXPAND_FEATURES))

    # --- Actions ------------------------------------------------------------------------------------

    def _exists(self, vm: str) -> bool:
        return any(d.name() == vm for d in self._raw.listAllDomains())

    @cached_property
    def _offers_cores(self) -> bool:
        return offers_cores(Path("/proc/cpuinfo").read_text())

    def _create(self, spec: VmSpec, uuid: str, accel: str) -> None:
        log = self._settings.console_dir / f"{spec.id}.log"
        cores = accel != "kvm" or self._offers_cores
        if machine := self._holds.machines.get(spec.id):
            spec, cores = msgspec.structs.replace(spec, cpu_model=machine.cpu_model, vendor=""), True
            spec = msgspec.structs.replace(spec, generation_id=machine.generation_id or msgspec.UNSET)
        elif self.awaits(spec.id):  # the agent is stopping
            raise held_error(spec.id)
        elif spec.enroll_2023_cas and spec.hardware.firmware == "secure-boot":
            variables = self._settings.seen_from_here(str(places(uuid)["secure-boot"]))
            write_durably(variables, with_2023_cas(variables.read_bytes()))
        xml = domain_xml(spec, uuid, accel, log, self._settings.disks_socket, cores=cores)
        try:
            if machine:
                self._start(spec, arrival_xml(xml, machine), self._lv.VIR_DOMAIN_START_PAUSED)
            else:
                with self._devices.assigned(self.device_holders, spec) as devices:
                    self._start(spec, with_addresses(with_hostdevs(xml, devices), spec))
        except self._lv.libvirtError:
            self.check_new(spec.id)  # another caller may have created it first
            raise

    def _start(self, spec: VmSpec, xml: str, flags: int = 0) -> None:
        xml = with_nic_slots(xml, spec)
        with self._pinning.placed(xml) as placed:
            self._raw.createXML(placed or xml, flags)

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

    def _kill(self, vm: str) -> None:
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

    def reboot(self, vm: str, *, hard: bool) -> None:
        if hard:
            self.find(vm).reset()
        else:
            self.find(vm).reboot(self._lv.VIR_DOMAIN_REBOOT_ACPI_POWER_BTN)

    def pause(self, vm: str) -> None:
        self.find(vm).suspend()

    def unpause(self, vm: str) -> None:
        domain = self.find(vm)
        if domain.state()[0] == self._lv.VIR_DOMAIN_PMSUSPENDED:
            domain.pMWakeup()
        else:
            domain.resume()

    def _has_pvscsi(self, vm: str) -> bool:
        return self.spec_of(vm).hardware.disk_bus == "pvscsi"

    def check_savable(self, vm: str) -> None:
        """QEMU aborts if it saves a PVSCSI controller that holds a failed request."""
        if self._has_pvscsi(vm) and self.find(vm).diskErrors():
            why = f"{vm} waits for its disk, and with PVSCSI cannot be saved or migrated meanwhile"
            raise Refused(why, hint="luc doctor says what is wrong with the disk")

    def _save(self, vm: str, path: Path) -> None:
        self.check_savable(vm)
        with self._apart() as apart:
            saving = apart.lookupByUUIDString(self.find(vm).UUIDString())
            saving.saveFlags(str(path), None, self._lv.VIR_DOMAIN_SAVE_RUNNING)

    def _boot_again(self, left: Left, accel: str) -> None:
        if left.spec.adopted:
            self.adopt(left.spec, left.spec.adopted)  # libvirt may have started it with the host
        else:
            super()._boot_again(left, accel)

    def loading(self, vm: str) -> tuple[int, int] | None:
        """Estimate restore progress from QEMU's resident size, as libvirt has no statistics for restores."""
        here, saved = self._settings.seen_from_here, self._fetched.get(vm) or self._saved(vm)
        with suppress(OSError, ValueError):  # QEMU has not started
            pid = int(here(f"{LIBVIRT}/{vm}.pid").read_text())
            pages = int(here(f"/proc/{pid}/statm").read_text().split()[1])
            return pages * os.sysconf("SC_PAGE_SIZE"), saved.stat().st_size
        return None

    def copy_memory(self, vm: str, path: Path) -> None:
        """Write a paused VM's memory to a file in the format of a suspend. The VM stays paused."""
        self.check_savable(vm)
        domain = self.find(vm)
        flags = self._lv.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
        with self._apart() as apart:
            saving = apart.lookupByUUIDString(domain.UUIDString())
            saving.snapshotCreateXML(snapshot_xml(domain.XMLDesc(), path), flags)

    def _renew(self, memory: Path, disk: str, spec: VmSpec) -> None:
        renew(memory, disk, spec)

    def restore(self, memory: Path) -> None:
        with self._apart() as apart, self._pinning.placed(self._saved_xml(memory)) as placed:
            apart.restoreFlags(str(memory), placed, self._lv.VIR_DOMAIN_SAVE_RUNNING)

    def _apart(self) -> closing[Any]:
        """A connection for a call that may take hours: libvirtd runs only five calls per client."""
        return closing(self._lv.open(uri_of_running(self._settings.uri)))

    def _write_spec(self, vm: str, spec: VmSpec) -> None:
        self._describe(self.find(vm), with_slots_in(self.xml(vm), spec))

    def _describe(self, domain: Any, spec: VmSpec) -> None:
        self.specs.write(domain, spec)
        self._ledger.note(domain.UUIDString(), spec)

    def xml(self, vm: str) -> str:
        return str(self.find(vm).XMLDesc())

    # --- Migration ----------------------------------------------------------------------------------

    def _qemu_major(self, vm: str) -> int:
        """Asks the process, which may be older than the installed QEMU."""
        import libvirt_qemu

        answer = libvirt_qemu.qemuMonitorCommand(self.find(vm), '{"execute": "query-version"}', 0)
        return int(json.loads(answer)["return"]["qemu"]["major"])

    def check_migration(self, vm: str) -> None:
        self.check_savable(vm)
        if (major := self._qemu_major(vm)) < 8:
            raise Refused(
                f"{vm} runs on QEMU {major}, which can corrupt the memory of a guest that migrates live",
                hint=f"install QEMU 8 or later, then stop and start {vm}; or force the migration",
            )

    def migrate(self, vm: str, way: Way, bandwidth_mibps: float, request: Perform) -> None:
        """Migrate a VM live over the sockets of `way`. Block until the end, or until `abort`.

        QEMU throttles a guest that writes too much. With `post_copy`, it may switch before all is copied.
        """
        domain = self.find(vm)
        lv = self._lv
        parameters: dict[str, str | int] = {lv.VIR_MIGRATE_PARAM_URI: f"unix://{quote(way.memory)}"}
        if bandwidth_mibps and not way.framed:
            parameters[lv.VIR_MIGRATE_PARAM_BANDWIDTH] = max(1, round(bandwidth_mibps))
        if self.spec_of(vm).hardware.tuning:
            xml = domain.XMLDesc(lv.VIR_DOMAIN_XML_MIGRATABLE)
            parameters[lv.VIR_MIGRATE_PARAM_DEST_XML] = on_nodes(xml, request.numa_nodes)
        flags = lv.VIR_MIGRATE_LIVE | lv.VIR_MIGRATE_PEER2PEER | lv.VIR_MIGRATE_AUTO_CONVERGE
        if self._has_pvscsi(vm):
            flags |= lv.VIR_MIGRATE_ABORT_ON_ERROR
        streams = stream_count(way, self.spec_of(vm).memory_mib, bandwidth_mibps)
        if request.post_copy:
            flags |= lv.VIR_MIGRATE_POSTCOPY  # QEMU 10.0 refuses it with several streams
        elif streams > 1 and self._qemu_major(vm) >= _STREAMS_SINCE_QEMU:
            flags |= lv.VIR_MIGRATE_PARALLEL
            parameters[lv.VIR_MIGRATE_PARAM_PARALLEL_CONNECTIONS] = streams
        with self._apart() as apart:
            leaving = apart.lookupByUUIDString(domain.UUIDString())
            leaving.migrateToURI3(f"qemu+unix:///system?socket={quote(way.libvirt)}", parameters, flags)

    def awaits(self, vm: str) -> bool:
        return self._holds.awaits(vm)

    def abort(self, vm: str) -> None:
        self.find(vm).abortJob()

    def permit_downtime(self, vm: str, downtime_ms: float, link_bytes_s: float) -> None:
        """QEMU measures its rate before compression, but the rest of the memory may not compress."""
        import libvirt_qemu

        self.check_thawed(vm)
        domain, rate = self.find(vm), {"avail-switchover-bandwidth": round(link_bytes_s)}
        # QEMU before 8.2 answers with an error, and uses its own rate.
        command = json.dumps({"execute": "migrate-set-parameters", "arguments": rate})
        libvirt_qemu.qemuMonitorCommand(domain, command, 0)
        domain.migrateSetMaxDowntime(round(downtime_ms))

    def start_post_copy(self, vm: str) -> None:
        self.find(vm).migrateStartPostCopy()

    def progress(self, vm: str) -> MigrationProgress | None:
        domain = self.find(vm)
        job = domain.jobStats()
        if not job.get("memory_total"):
            return None
        mib = 1024.0 * 1024.0
        return MigrationProgress(
            elapsed_s=job.get("time_elapsed", 0) / 1000.0,
            memory_total_mib=job["memory_total"] / mib,
            memory_remaining_mib=job.get("memory_remaining", 0) / mib,
            rate_mibps=job.get("memory_bps", 0) / mib,
            rounds=job.get("memory_iteration", 0),
            sent_mib=job.get("memory_processed", 0) / mib,
            dirty_mibps=job.get("memory_dirty_rate", 0) * job.get("memory_page_size", 0) / mib,
            can_wait=tuple(domain.state())
            != (self._lv.VIR_DOMAIN_PAUSED, self._lv.VIR_DOMAIN_PAUSED_MIGRATION),
        )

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
            status = statistics.get("state.state", 0), statistics.get("state.reason", 0)
            state, incoming = state_of(*status)
            if spec is None or state is None or (incoming and spec.id in asleep):
                continue  # not described yet, or still being restored from disk
            may_resume = not (spec.adopted or self._holds.forbids_resume(spec.id))
            if status[0] == lv.VIR_DOMAIN_PMSUSPENDED and may_resume and spec.id not in stopped:
                with suppress(lv.libvirtError):  # earlier releases offered S3 to guests
                    domain.pMWakeup()
                    state = VmState.RUNNING
            if failed := status in _PAUSED_BY_DISK and may_resume:
                # The disk was full or unreachable. Retry: QEMU pauses the guest again if it still is.
                with suppress(self._lv.libvirtError):
                    _retry(domain)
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
        reading = Reading(tuple(samples), self._others.samples(others), max(set_aside_mib, 0.0))
        return self._pinning.follow(reading._replace(counted=self._devices.counts))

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

    def _saved_xml(self, path: Path) -> str:
        return str(self._raw.saveImageGetXMLDesc(str(path)))

    def _catch_up(self, vm: str) -> None:
        """Record a suspend or resume that libvirtd completed after the previous agent exited."""
        saving = self._saved(vm).with_suffix(SAVING)
        if vm in self._saving or vm in self._cold or not (vm in self.sleeping or saving.exists()):
            return
        with suppress(self._lv.libvirtError, InputError):  # incomplete file, or the domain has stopped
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
        for path in self._files.find(SAVED):
            # Skip an unreadable file, so that the other suspended VMs are still found.
            with suppress(self._lv.libvirtError, InputError):
                if spec := spec_of_domain(xml := self._saved_xml(path)):
                    found[spec.id] = msgspec.structs.replace(with_slots_in(xml, spec), uuid=board_of(xml))
                    self._saved_disks[spec.id] = uuid_of_domain(xml)
        return found


Call = Caller[Domains]


def stream_count(way: Way, memory_mib: int, cap_mibps: float) -> int:
    """The streams for a VM's memory. On a slow link, the buffers of several would only prolong the pause."""
    if not (way.framed and way.lan):
        return 1
    within_cap = int(cap_mibps / _STREAM_MIBPS) if cap_mibps else _STREAMS_MAX
    return max(1, min(_STREAMS_MAX, os.cpu_count() or 1, memory_mib // _STREAM_MIB, within_cap))


def _retry(domain: Any) -> None:
    """Resume a domain that libvirt shows as paused for its disk. Blocks; raises libvirtError."""
    import libvirt_qemu

    lv = libvirt()
    domain.resume()
    if tuple(domain.state()) == (lv.VIR_DOMAIN_PAUSED, lv.VIR_DOMAIN_PAUSED_IOERROR):
        # QEMU reports errors up to a second late. libvirt then takes a guest that runs again for paused,
        # until QEMU reports that it resumes. Only a guest that is stopped does so.
        libvirt_qemu.qemuMonitorCommand(domain, '{"execute": "stop"}', 0)
        domain.resume()
