"""The interface between a driver's VMs and the shared adapter. Calls block, and run in worker threads."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar

from msgspec.structs import replace

from lucos.actors.ports import Perform, VmSample
from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused, UnknownObject
from lucos.common.thread_pool import ThreadPool
from lucos.disks.migration.tunnel import Way
from lucos.hypervisors.cloud_init import seed_files
from lucos.hypervisors.common.counters import kernel_mib
from lucos.hypervisors.common.ledger import Ledger, Left
from lucos.hypervisors.common.memory_files import (
    FETCHED,
    SAVING,
    MemoryFiles,
    PooledMemory,
    memory_folder,
)
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import MigrationProgress
from lucos.model import AnyAction, BootNode, Kill, ShutdownNode, VmSpec, VmState, after_vm_event
from lucos.model.numa import NumaNode
from lucos.model.vm.nics import kept_leases, with_nics_of
from lucos.storage import protocol

ENDS = ("stopped", "crashed", "left", "suspended", "migration-failed")
"""The changes after which a VM has no process on this host."""
_FROM_BOOT = (
    "cpu_model",
    "machine",
    "hardware",
    "lan",
    "cards",
    "cpu_max",
    "memory_max_mib",
    "uuid",
    "generation_id",
    "enroll_2023_cas",
    "devices",
)

T = TypeVar("T")
M_co = TypeVar("M_co", covariant=True)


class Reading(NamedTuple):
    """The readings that a `Sampled` message carries."""

    vms: tuple[VmSample, ...]
    others: tuple[VmSample, ...]
    set_aside_mib: float
    counted: dict[str, int] | None = None
    numa: tuple[NumaNode, ...] = ()


class Machine(NamedTuple):
    """A VM of this host, and the UUID that names its disk. `asleep`: its memory is saved, or being saved."""

    disk: str
    spec: VmSpec
    asleep: bool = False


class Machines(ABC):
    """Tracks suspended VMs and VMs that a power cut stopped. A driver adds the VMs that have a process.

    A method for one VM raises `UnknownObject` if the VM is not on this host. A driver's constructor finds the
    VMs that a previous agent left, fills `sleeping` and `_saved_disks`, and calls `_take_stock` last.
    """

    def __init__(self, settings: HypervisorSettings) -> None:
        self._settings = settings
        self._ledger = Ledger(settings.ledger_dir, settings.boot_file)
        self.sleeping: dict[str, VmSpec] = {}
        self._saved_disks: dict[str, str] = {}  # of VMs that are suspended, or about to be
        self._files = MemoryFiles(settings.saved_dir)
        self._fetched: dict[str, Path] = {}  # the memory files of VMs that resume from a checkpoint
        self._cold: dict[str, Left] = {}
        self._saving: dict[str, VmSpec] = {}  # VMs in the middle of a save or restore

    # --- What a driver adds -------------------------------------------------------------------------

    @abstractmethod
    def _awake(self) -> list[tuple[str, VmSpec]]:
        """The disk and the spec of each of our VMs that has a process."""

    @abstractmethod
    def _lookup(self, vm: str) -> tuple[str, VmSpec]:
        """The disk and the spec of one VM that has a process."""

    @abstractmethod
    def _exists(self, vm: str) -> bool:
        """Whether the hypervisor has a VM of that name, ours or not."""

    @abstractmethod
    def _state(self, vm: str) -> tuple[VmState | None, bool]:
        """The VM's state (None while it starts or stops), and whether its memory is still being received."""

    @abstractmethod
    def is_frozen(self, vm: str) -> bool:
        """Whether the watchdog has fenced the VM with SIGSTOP. Its process then answers no calls."""

    @abstractmethod
    def sample(self, leaving: set[str], stopped: set[str]) -> Reading:
        """Sample all VMs. `leaving` are migrating away. `stopped` are briefly paused for a checkpoint."""

    @abstractmethod
    def _create(self, spec: VmSpec, uuid: str, accel: str) -> None:
        """Start a VM from the disk named `uuid`. The guest is booting when this returns."""

    @abstractmethod
    def _kill(self, vm: str) -> None: ...

    @abstractmethod
    def press_power_button(self, vm: str) -> None: ...

    @abstractmethod
    def reboot(self, vm: str, *, hard: bool) -> None:
        """Reset the machine: at once if `hard`, else when its guest has shut down. Does not wait for that."""

    @abstractmethod
    def pause(self, vm: str) -> None: ...

    @abstractmethod
    def unpause(self, vm: str) -> None: ...

    @abstractmethod
    def _write_spec(self, vm: str, spec: VmSpec) -> None:
        """Store a new spec with the VM and in the ledger."""

    @abstractmethod
    def _save(self, vm: str, path: Path) -> None:
        """Write the VM's memory to a file and stop its process. On failure the VM is unchanged."""

    @abstractmethod
    def copy_memory(self, vm: str, path: Path) -> None:
        """Write a paused VM's memory to a file in the format of `_save`. The VM stays paused."""

    @abstractmethod
    def _renew(self, memory: Path, disk: str, spec: VmSpec) -> None:
        """Rewrite a saved memory file to use the boot disk `disk` and the data disks of `spec`."""

    @abstractmethod
    def restore(self, memory: Path) -> None:
        """Resume a VM from a saved memory file, even if it was saved while paused."""

    @abstractmethod
    def loading(self, vm: str) -> tuple[int, int] | None:
        """The bytes that `restore` has read and the total bytes, or None if unknown."""

    @abstractmethod
    def migrate(self, vm: str, way: Way, bandwidth_mibps: float, request: Perform) -> None:
        """Migrate a VM live over the sockets of `way`. Block until the end, or until `abort`."""

    @abstractmethod
    def progress(self, vm: str) -> MigrationProgress | None:
        """The progress of the VM's memory transfer to another host or a file, or None if none is running."""

    @abstractmethod
    def abort(self, vm: str) -> None:
        """Abort the VM's memory transfer. The call that started the transfer fails."""

    def awaits(self, _vm: str) -> bool:
        """Whether the VM is an arrival from another cell that may not run yet."""
        return False

    def permit_downtime(self, vm: str, downtime_ms: float, link_bytes_s: float) -> None:  # noqa: B027
        """Let a migration switch over once the rest takes `downtime_ms` at that rate (0: unknown)."""

    def start_post_copy(self, vm: str) -> None:
        raise Refused(f"{vm}: this hypervisor has no post-copy")

    # --- Records ------------------------------------------------------------------------------------

    def _take_stock(self, running: Mapping[str, VmSpec]) -> None:
        """Find the VMs that went down with the host. `running` is by disk."""
        cold = self._ledger.take_stock(running)
        found = {*cold, *self.sleeping, *(spec.id for spec in running.values())}
        for it in (it for it in self._files.recorded() if it.spec.id not in found):
            self.sleeping[it.spec.id], self._saved_disks[it.spec.id] = it.spec, it.disk
        # Prefer saved memory: it restores more than the disk alone.
        self._cold = {vm: left for vm, left in cold.items() if vm not in self.sleeping}
        self.sleeping |= {vm: left.spec for vm, left in self._cold.items()}

    def account(self, uuid: str, change: str, spec: VmSpec) -> None:
        """Record in the ledger which VMs run, for recovery after a power cut."""
        if change in ("started", "resumed", "arrived"):
            self._ledger.note(uuid, spec)
        elif change in ENDS and not spec.adopted:
            # An adopted VM stays in the ledger: libvirt stops it at host shutdown, and it must return.
            self._ledger.drop(uuid)

    def spec_of(self, vm: str) -> VmSpec:
        """The spec of our running or suspended VM of that name."""
        return self.sleeping.get(vm) or self._lookup(vm)[1]

    def set_spec(self, vm: str, spec: VmSpec) -> None:
        """Replace a VM's spec, except for the fields that were fixed at boot."""
        known = self.spec_of(vm).with_grants_of(spec)
        kept = {field: getattr(known, field) for field in _FROM_BOOT}
        self._write_spec(vm, replace(spec, **kept, leases=spec.leases or known.leases))

    def set_nics(self, wanted: VmSpec) -> None:
        """Record that the VM now has the NICs of `wanted`."""
        known = self.spec_of(wanted.id)
        spec = replace(with_nics_of(wanted, known), lan_allow=wanted.lan_allow).with_grants_of(wanted)
        self._write_spec(known.id, replace(spec, leases=kept_leases(known, wanted)))

    def amend(self, vm: str, **fields: object) -> VmSpec:
        """Change these fields in the VM's spec, and return the new spec."""
        self.set_spec(vm, replace(self.spec_of(vm), **fields))
        return self.spec_of(vm)

    def uuid(self, vm: str) -> str:
        """The UUID that names the VM's disk."""
        if vm in self._cold:
            return self._cold[vm].disk
        if vm in self.sleeping:
            return self._saved_disks[vm]
        return self._lookup(vm)[0]

    def machines(self, *, asleep: bool = True) -> list[tuple[str, VmSpec]]:
        """All our VMs on this host, each with the UUID that names its disk."""
        found = self._awake()
        return found + [(self.uuid(vm), spec) for vm, spec in list(self.sleeping.items()) if asleep]

    def arrived(self) -> list[tuple[str, VmSpec]]:
        """The VMs that run on this host.

        Incoming VMs are excluded: they still run and write on their source.
        """
        return [found for found in self._awake() if self._has_arrived(found[1].id)]

    def _has_arrived(self, vm: str) -> bool:
        try:
            state, incoming = self._state(vm)
        except UnknownObject:  # the VM has just stopped
            return False
        return state is not None and not incoming

    def holders(self) -> list[Machine]:
        """All our VMs that have disks here, also those that are suspended or resumed during this call."""
        return [*self._dormant(), *(Machine(*found) for found in self._awake()), *self._dormant()]

    def _dormant(self) -> list[Machine]:
        found = [Machine(left.disk, left.spec) for left in [*self._cold.values()]]
        for vm, spec in {**self._saving, **self.sleeping}.items():
            if vm not in self._cold and (disk := self._saved_disks.get(vm)):
                found.append(Machine(disk, spec, asleep=True))
        return found

    def state(self, vm: str) -> VmState:
        if vm in self.sleeping:
            return VmState.SLEEPING
        found, incoming = self._state(vm)
        if incoming:
            raise Refused(f"{vm} is still being received here", hint="wait for its migration to end")
        return found or VmState.KILLED

    def check_runs(self, vm: str, hint: str) -> None:
        """Raise `Refused` with `hint` unless the VM is running."""
        if (state := self.state(vm)) is not VmState.RUNNING:
            raise Refused(f"{vm} is {state}", hint=hint)

    def next_state(self, action: AnyAction) -> VmState:
        """The VM's state after `action`. Raises `Refused` if it is not allowed."""
        if isinstance(action, BootNode | ShutdownNode):
            hint = "luc power-saving on switches real hosts off"
            raise Refused(f"{action.node} cannot be switched on or off by its hypervisor", hint=hint)
        state = self.state(action.vm)
        if state is not VmState.SLEEPING and not isinstance(action, Kill):
            self.check_thawed(action.vm)
        return after_vm_event(state, type(action).__name__.lower())

    def check_thawed(self, vm: str) -> None:
        if self.is_frozen(vm):
            raise Refused(
                f"{vm} is frozen: this host has no lease", hint="it resumes when the registry answers"
            )

    # --- Actions ------------------------------------------------------------------------------------

    def check_new(self, vm: str) -> None:
        """Raise `AlreadyExists` when there is such a VM, ours or not."""
        if vm in self.sleeping or self._exists(vm):
            raise AlreadyExists(f"a VM {vm} exists already on this host", hint="luc ps shows its state")

    def boot(self, spec: VmSpec, uuid: str, memory_min_mib: int, accel: str) -> None:
        """Start a new VM from the disk named `uuid`, if the host has the memory."""
        if spec.memory_mib < memory_min_mib:
            raise InputError(
                f"{spec.id}: image {spec.image} needs {memory_min_mib} MiB, not {spec.memory_mib}",
                hint="raise memory_mib",
            )
        available_mib = self._available_mib()
        if spec.plain_mib > available_mib:
            raise Refused(
                f"{spec.id} needs {spec.memory_mib} MiB of memory, this host has {available_mib} MiB left",
                hint="free some, or boot it elsewhere",
            )
        self._create(spec, uuid, accel)

    def _available_mib(self) -> int:
        return kernel_mib("MemAvailable")

    def kill(self, vm: str) -> None:
        if vm in self.sleeping:
            self._drop_saved(vm)
        else:
            self._kill(vm)

    # --- Suspended VMs ------------------------------------------------------------------------------

    def suspend(self, vm: str, pool: str = "") -> None:
        """Save the VM's memory to a pool. The file appears complete or not at all."""
        disk, spec = self._lookup(vm)
        try:
            path = self._files.place(PooledMemory(pool, disk, spec))
        except OSError as error:
            why = f"the memory of {vm} cannot be saved: {error}"
            raise OperationFailed(why, hint="luc doctor says what is wrong with this host") from None
        self._saved_disks[vm], self._saving[vm] = disk, spec
        try:
            self._save(vm, path.with_suffix(SAVING))
            path.with_suffix(SAVING).rename(path)
            self.sleeping[vm] = spec
        finally:
            del self._saving[vm]
            if vm not in self.sleeping:
                del self._saved_disks[vm]
                with suppress(OSError):
                    if self._files.is_available(vm) and not path.with_suffix(SAVING).exists():
                        self._files.delete(vm)

    def resume(self, vm: str, accel: str) -> None:
        """Resume a VM from its saved memory. If a power cut lost that, boot it from its disk."""
        if left := self._cold.get(vm):
            self._boot_again(left, accel)
            self._drop_saved(vm)
            return
        try:
            os.utime(self._saved(vm))
        except OSError as error:  # an undeletable memory file could be resumed again, on a changed disk
            why = f"{vm} cannot be resumed from {error.filename}: {error.strerror}"
            raise OperationFailed(why, hint="luc doctor says what is wrong with this host") from None
        self._saving[vm] = self.sleeping[vm]
        try:
            self.restore(self._saved(vm))
            self._drop_saved(vm)
        finally:
            del self._saving[vm]

    def _boot_again(self, left: Left, accel: str) -> None:
        self.boot(left.spec, left.disk, 0, accel)

    def saved_memory(self, vm: str) -> Path | None:
        """The memory file of a suspended VM, if it has one."""
        return self._saved(vm) if vm in self.sleeping and vm not in self._cold else None

    def wake(self, request: Perform, disks: Disks) -> None:
        """Resume a VM on this host from a checkpoint with memory, which any host may have taken."""
        spec, vm = request.spec, request.action.vm
        if spec is None or spec.id != vm:
            raise InputError(f"resume of {vm} from {request.image} without its specification")
        self.check_new(vm)
        memory = memory_folder(self._settings.saved_dir, disks.pool_key(spec)) / f"{vm}{FETCHED}"
        self._saving[vm], self._fetched[vm] = spec, memory
        try:
            disks.copy_memory(spec, request.image, request.volumes, memory, save=False)
            with disks.promise(spec, request.volumes) as volumes:
                _, spec = disks.equip(volumes, spec, request.image, seed_files(spec))
                try:
                    self._renew(memory, volumes[vm].disk, spec)
                    self.restore(memory)
                except BaseException:
                    disks.follow(volumes[vm].disk, "stopped", spec)
                    raise
        finally:
            del self._saving[vm], self._fetched[vm]
            memory.unlink(missing_ok=True)

    def abort_resume(self, vm: str, disks: Disks) -> None:
        """Make `resume` or `wake` fail. The guest may have run for a moment, so `kill` must follow."""
        if self._exists(vm):
            self._kill(vm)
        else:
            disks.ask(protocol.AbortTransfer(vm))

    def _saved(self, vm: str) -> Path:
        return self._files.path(vm)

    def _drop_saved(self, vm: str) -> None:
        if left := self._cold.pop(vm, None):
            self._ledger.over(left)
            with suppress(OSError):  # of a suspend that the power cut interrupted
                self._files.delete(vm)
        else:
            self._files.delete(vm)
        del self.sleeping[vm]
        self._saved_disks.pop(vm, None)


class Caller(Protocol[M_co]):
    """Runs a blocking call on `Machines` in a thread of `pool`, by default the action pool."""

    async def __call__(self, vm: str, call: Callable[[M_co], T], pool: ThreadPool | None = None) -> T: ...


Call = Caller[Machines]
