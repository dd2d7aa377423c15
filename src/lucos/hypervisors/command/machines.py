"""The VMs of a host whose hypervisor is a program. The driver keeps their records for it."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from threading import Lock

import msgspec
from msgspec.structs import replace

from lucos.actors.ports import Perform, VmSample
from lucos.common.errors import ErrorKind, LucError, Refused, UnknownObject, Unreachable
from lucos.disks.migration.tunnel import MEETING, Way
from lucos.disks.service.qemu_user import QemuUser, open_way
from lucos.hypervisors.command import handover, saved_memory
from lucos.hypervisors.command.boards import board_of, check_buildable, check_fencing
from lucos.hypervisors.command.meter import Meter
from lucos.hypervisors.command.process import Phase, Process, Record
from lucos.hypervisors.command.program import Program
from lucos.hypervisors.command.protocol import Described, Progress
from lucos.hypervisors.command.saved_memory import DRAFT, Head
from lucos.hypervisors.common.counters import kernel_mib, run_delay_s, usage
from lucos.hypervisors.common.guest.identity import shown
from lucos.hypervisors.common.machines import ENDS, Machines, Reading
from lucos.hypervisors.common.memory_files import (
    SAVED,
    SAVING,
)
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import MigrationProgress
from lucos.model import AnyAction, Kill, VmSpec, VmState

_PROGRESS_S = 4.0
_ARRIVING = (Phase.INCOMING, Phase.TAKING)
_ENDS = ("", *ENDS)
_IN_DOUBT = "it waits for its migration destination to confirm or deny the takeover"

OnProgress = Callable[[str, VmSpec, str, str], None]
"""Takes a VM's disk and spec, and `change` and `detail` of `DomainChanged`. Any thread calls it."""

log = logging.getLogger(__name__)


def read_records(settings: HypervisorSettings) -> list[Record]:
    found = []
    for file in settings.records.glob("*.json"):
        try:
            found.append(msgspec.json.decode(file.read_bytes(), type=Record))
        except FileNotFoundError:  # the VM has just stopped
            continue
        except msgspec.MsgspecError as error:
            hint = "end that VM's process, then delete the file"
            raise Refused(f"the record {file} of a VM cannot be read: {error}", hint=hint) from None
    return found


class Processes(Machines):
    """The VM processes of one host. `moved(vm, downtime_ms)` is called after an outgoing migration."""

    def __init__(
        self,
        settings: HypervisorSettings,
        program: Program,
        described: Described,
        accel: str,
        user: QemuUser,
        disks: Disks,
        tell: OnProgress,
        moved: Callable[[str, float], None],
    ) -> None:
        super().__init__(settings)
        self._program, self._described, self._accel, self._user = program, described, accel, user
        self._disks, self._tell, self._moved = disks, tell, moved
        self.meter = Meter(program.usage(), time.monotonic()) if described.bare_metal else None
        self._lock = Lock()
        self._processes: dict[str, Process] = {}
        self._loading: dict[str, tuple[int, int]] = {}
        self._retries: set[Process] = set()
        for folder in (settings.records, MEETING.parent):
            open_way(folder)
        for record in read_records(settings):
            self._inherit(Process(record, settings.records, program, self._changed))
        self._find_saved()
        self._take_stock(dict(self._awake()))
        for process in [*self._processes.values()]:
            process.watch()

    def _inherit(self, process: Process) -> None:
        if not process.is_alive or process.record.phase in (Phase.STARTING, Phase.INCOMING):
            process.end()
        else:
            self._processes[process.vm] = process
            self._retries.add(process)  # the previous agent may have died during a call

    def _find_saved(self) -> None:
        folder = self._settings.saved_dir
        for draft in folder.glob(f"*{DRAFT}"):
            draft.unlink()
        for file in [*self._files.find(SAVING), *self._files.find(SAVED)]:
            try:
                record = saved_memory.head_of(file).record
            except LucError as error:
                log.warning("%s", error)
                continue
            vm = record.spec.id
            if vm not in self._processes:
                file.rename(self._saved(vm))
                self.sleeping[vm], self._saved_disks[vm] = record.spec, record.disk
            elif self._processes[vm].record.disk == record.disk:  # the VM still runs: the file is stale
                self._files.delete(vm)

    def release(self) -> None:
        for process in [*self._processes.values()]:
            process.release()

    # --- Records ------------------------------------------------------------------------------------

    def find(self, vm: str) -> Process:
        if (process := self._processes.get(vm)) is None:
            raise UnknownObject(f"no VM {vm} on this host", hint="luc ps shows where it runs")
        return process

    def _awake(self) -> list[tuple[str, VmSpec]]:
        return [(each.record.disk, each.record.spec) for each in [*self._processes.values()]]

    def _lookup(self, vm: str) -> tuple[str, VmSpec]:
        record = self.find(vm).record
        return record.disk, record.spec

    def _exists(self, vm: str) -> bool:
        return vm in self._processes

    def _state(self, vm: str) -> tuple[VmState | None, bool]:
        return _state_of(self.find(vm))

    def is_frozen(self, vm: str) -> bool:
        return self.find(vm).is_frozen

    def next_state(self, action: AnyAction) -> VmState:
        state = super().next_state(action)
        process = self._processes.get(action.vm)
        if process and not (
            process.record.phase is Phase.HERE or process.attended or isinstance(action, Kill)
        ):
            why = _IN_DOUBT if process.record.phase is Phase.HANDING else "its last action has not ended"
            raise Refused(f"{action.vm} is busy: {why}", hint=f"wait; luc kill {action.vm} ends it")
        return state

    def _write_spec(self, vm: str, spec: VmSpec) -> None:
        check_fencing(spec, self._described)
        process = self.find(vm)
        process.note(spec=shown(spec))
        self._ledger.note(process.record.disk, spec)

    def _changed(self, process: Process, change: str, why: str) -> None:
        if change in _ENDS and self._processes.get(process.vm) is process:
            del self._processes[process.vm]
            self._retries.discard(process)
        if change:
            self._tell(process.record.disk, process.record.spec, change, why)

    def sample(self, leaving: set[str], stopped: set[str]) -> Reading:
        asleep = {**self._saving, **self.sleeping}
        samples = {
            vm: VmSample(spec, VmState.SLEEPING, workload=spec.workload) for vm, spec in asleep.items()
        }
        for vm, process in [*self._processes.items()]:
            (state, incoming), record = _state_of(process), process.record
            if state is None:
                continue
            if failed := process.disk_failed and not record.paused:
                self._retries.add(process)
            doubt = record.phase is Phase.HANDING and vm not in leaving
            if process.is_frozen:
                state = VmState.PAUSED
            elif vm in stopped or (vm in leaving and record.phase is Phase.HANDING):
                state = VmState.RUNNING
            if self.meter:
                cpu_time_s, resident_mib = self.meter.cpu_time_s(vm, time.monotonic()), inf
            else:
                cpu_time_s, resident_mib = usage(process.pid)
            samples[vm] = VmSample(
                record.spec,
                state,
                cpu_time_s,
                run_delay_s(process.pid),
                min(resident_mib, float(record.spec.memory_mib)),
                incoming,
                migrating=doubt or vm in leaving,
                workload=record.spec.workload,
                trouble=_IN_DOUBT if doubt else process.trouble,
                cause=ErrorKind.DISK_FAILED if failed else ErrorKind.NONE,
            )
        set_aside_mib = self.meter.usage.others_mib if self.meter else kernel_mib("Hugetlb")
        return Reading(tuple(samples.values()), (), float(set_aside_mib))

    def _available_mib(self) -> int:
        return self._program.usage().free_mib if self._described.bare_metal else super()._available_mib()

    def unsettled(self) -> list[Process]:
        """The processes that need `settle`, after an interrupted action or a disk error."""
        found = (each for each in [*self._processes.values()] if not each.attended)
        return [each for each in found if each in self._retries or each.record.phase is not Phase.HERE]

    def settle(self, process: Process) -> None:
        """Finish or undo what was interrupted, and retry a failed disk. Raises if it must be repeated."""
        with process.turn:
            if process.attended or process.gone.is_set():
                return
            record = process.record
            if record.phase is Phase.TAKING:
                self.take(process)
            elif record.phase is Phase.HANDING and handover.has_left(process, self._disks):
                with self._disks.leaving(record.disk, record.spec):
                    process.end("left")
                    self._disks.gone(record.disk, record.spec)
            else:
                process.disk_failed = False
                process.settle()
            self._retries.discard(process)

    def _log(self, vm: str) -> Path:
        return self._settings.console_dir / f"{vm}.log"

    # --- Actions ------------------------------------------------------------------------------------

    def _start(self, record: Record, memory_from: Path | str = "") -> Process:
        """Start a process with its guest paused. The caller must clear `attended`."""
        check_fencing(record.spec, self._described)
        record = replace(record, bare_metal=self._described.bare_metal)
        process = Process(record, self._settings.records, self._program, self._changed)
        process.attended = True
        with self._lock:
            if process.vm in self._processes:
                self.check_new(process.vm)
            self._processes[process.vm] = process
        with _ending_on_failure(process):
            process.start(
                accel=self._accel,
                nbd_socket=str(self._settings.disks_socket),
                console_log=str(self._log(process.vm)),
                memory_from=str(memory_from),
            )
        return process

    def _run(self, process: Process, change: str) -> None:
        with _ending_on_failure(process):
            process.note(phase=Phase.HERE)
            process.do("resume")
        process.attended = False
        self._changed(process, change, "")

    def _create(self, spec: VmSpec, uuid: str, accel: str) -> None:  # noqa: ARG002 - the same for all VMs
        check_buildable(spec, spec.hardware.settled(), self._described)
        board = board_of(spec, uuid, self._described)
        spec = replace(shown(spec), uuid=board.uuid, leases=())  # DHCP will run again
        self._run(self._start(Record(uuid, spec, board)), "started")

    def _kill(self, vm: str) -> None:
        self.find(vm).end("stopped")

    def press_power_button(self, vm: str) -> None:
        self._press(self.find(vm), reboots=False)

    def reboot(self, vm: str, *, hard: bool) -> None:
        self.require("reset", f"reboot {vm}", f"luc stop {vm}; luc start {vm}")
        process = self.find(vm)
        if hard:
            process.reboots = False
            process.do("reset")
        else:
            self._press(process, reboots=True)

    def _press(self, process: Process, *, reboots: bool) -> None:
        process.reboots = reboots
        try:
            process.do("shutdown")
        except LucError:
            if process.is_alive:
                raise

    def require(self, ability: str, what: str, hint: str) -> None:
        abilities = self._described.abilities
        if ability not in abilities and not (ability == "suspend" and "memory" in abilities):
            raise Refused(f"the hypervisor {self._described.name} cannot {what}", hint=hint)

    def pause(self, vm: str) -> None:
        self._switch(self.find(vm), paused=True)

    def unpause(self, vm: str) -> None:
        self._switch(self.find(vm), paused=False)

    def _switch(self, process: Process, *, paused: bool) -> None:
        with process.turn:
            before = process.record.paused
            process.note(paused=paused)
            try:
                process.disk_failed = False
                process.settle()
            except LucError:
                process.note(paused=before)
                self._retries.add(process)
                raise
            self._changed(process, "paused" if paused else "resumed", "")

    # --- Memory -------------------------------------------------------------------------------------

    @contextmanager
    def _sending(self, vm: str) -> Iterator[Process]:
        """Wrap a memory transfer. A VM that stays here is restored afterwards, at once or by `settle`."""
        process = self.find(vm)
        with process.turn:
            process.attended = True
            process.aborted.clear()
        try:
            yield process
        finally:
            if process.record.phase is Phase.SENDING and process.is_alive:
                with suppress(LucError):
                    process.settle()
            process.attended = False

    def _write(self, process: Process, path: Path) -> None:
        process.note(phase=Phase.SENDING)
        process.do("pause")
        saved_memory.write(process, Head.of(self._described.name, process.record), path, self._user)

    def _save(self, vm: str, path: Path) -> None:
        with self._sending(vm) as process:
            self._write(process, path)
            process.end("suspended")

    def copy_memory(self, vm: str, path: Path) -> None:
        with self._sending(vm) as process:
            self._write(process, path)

    def _renew(self, memory: Path, disk: str, spec: VmSpec) -> None:
        saved_memory.renew(memory, disk, spec)

    def restore(self, memory: Path) -> None:
        record = saved_memory.head_of(memory).fresh(self._described.name)
        vm, place = record.spec.id, self._settings.records / record.disk / "luc-in" / "memory"
        place.parent.mkdir(0o700, parents=True, exist_ok=True)
        os.chown(place.parent, self._user.uid, self._user.gid)
        process = self._start(record, place)
        try:
            with _ending_on_failure(process):
                saved_memory.feed(memory, place, lambda *done: self._loading.update({vm: done}))
                process.wait_for("loaded")
        finally:
            self._loading.pop(vm, None)
        self._run(process, "resumed")

    def loading(self, vm: str) -> tuple[int, int] | None:
        return self._loading.get(vm)

    def migrate(self, vm: str, way: Way, bandwidth_mibps: float, request: Perform) -> None:
        with self._sending(vm) as process:
            head, there = Head.of(self._described.name, process.record), request.destination_address
            downtime_ms = handover.hand_over(process, head, way, there, bandwidth_mibps, self._disks)
            self._moved(vm, downtime_ms)
            process.end("left")

    def admit(self, head: Head, meeting: Path) -> Process:
        """Start the process for a VM that comes from another host."""
        record = head.fresh(self._described.name, Phase.INCOMING)
        self.require("memory", f"receive {record.spec.id}", "")
        self.check_new(record.spec.id)
        process = self._start(record, meeting)
        self._changed(process, "incoming", "")
        return process

    def take(self, process: Process) -> None:
        """Acquire the disk of an incoming VM and resume the VM.

        If a failure leaves the process alive, `settle` retries.
        """
        try:
            self._disks.acquire(process.record.disk)
        except LucError as error:
            if not isinstance(error, Unreachable):
                process.end("migration-failed", error.message)
            raise
        process.note(phase=Phase.HERE)
        try:
            process.do("resume")
        except LucError:  # the disk is here, so this is the only process that may run it
            self._retries.add(process)
        self._changed(process, "arrived", "")

    def progress(self, vm: str) -> MigrationProgress | None:
        process = self.find(vm)
        if process.record.phase is not Phase.SENDING or process.is_frozen:
            return None
        found = process.call("progress", Progress, _PROGRESS_S)
        if not found.total_mib:
            return None
        return MigrationProgress(
            time.monotonic() - process.sending_since_s,
            found.total_mib,
            found.remaining_mib,
            found.rate_mibps,
            found.rounds,
            found.sent_mib,
            found.dirty_mibps,
        )

    def abort(self, vm: str) -> None:
        self.find(vm).aborted.set()


def _state_of(process: Process) -> tuple[VmState | None, bool]:
    record = process.record
    if record.phase is Phase.STARTING:
        return None, False
    still = record.paused or process.disk_failed or record.phase in (*_ARRIVING, Phase.HANDING)
    return VmState.PAUSED if still else VmState.RUNNING, record.phase in _ARRIVING


@contextmanager
def _ending_on_failure(process: Process) -> Iterator[None]:
    try:
        yield
    except BaseException:
        process.end()
        raise
