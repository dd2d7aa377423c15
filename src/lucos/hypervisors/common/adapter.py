"""The Hypervisor port over a driver's `Machines`: messages in, answers and events out, in one asyncio loop.

Blocking calls run in two bounded pools: one for actions, which may take a minute, and one for what
must never wait behind them (samples, aborts, events).
"""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from lucos.actors import Message, UnderWay
from lucos.actors.crossing import Arrival, ContinueVm, DescribeVm, Machine, SendVm, VmDescribed, held_error
from lucos.actors.disks import Forget, Revert
from lucos.actors.ports import (
    AbortMigration,
    Checkpoint,
    Curb,
    CutPower,
    DomainChanged,
    GiveBack,
    Guard,
    Hold,
    LetGo,
    Perform,
    Performed,
    Ping,
    Pinged,
    Ran,
    Reboot,
    RenewHold,
    RunCommand,
    Sample,
    Sampled,
    SetSpec,
    SetWorkload,
    Subscribe,
)
from lucos.common.errors import (
    Busy,
    EnvironmentMissing,
    ErrorKind,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    Unreachable,
)
from lucos.common.tasks import Tasks, cancel_and_wait
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.adapters import Deliver
from lucos.hypervisors.cloud_init import seed_files
from lucos.hypervisors.common import kvm_probe
from lucos.hypervisors.common.checkpoints import Checkpoints
from lucos.hypervisors.common.console_logs import prune_logs, shorten_logs
from lucos.hypervisors.common.guest.agent import Guests
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.hypervisors.common.guest.commands import Commands
from lucos.hypervisors.common.guest.pings import ping
from lucos.hypervisors.common.machines import Machines, Reading
from lucos.hypervisors.common.memory_files import (
    MemoryFiles,
)
from lucos.hypervisors.common.migration import Migrations
from lucos.hypervisors.common.pauses import DiskPauses, ask_health
from lucos.hypervisors.common.power import PowerControl
from lucos.hypervisors.common.progress import ProgressMonitor
from lucos.hypervisors.common.spec_changes import SpecChanges
from lucos.hypervisors.common.volumes import Storage, StorageRequest
from lucos.hypervisors.common.writeback import Writeback
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import MigrationProgress
from lucos.hypervisors.watchdog_control import apply_guard
from lucos.model import (
    Boot,
    Kill,
    Migrate,
    Pause,
    Platform,
    Resume,
    Shutdown,
    Suspend,
    Unpause,
    VmSpec,
)
from lucos.model.vm.workload import parse_workload
from lucos.storage import protocol

log = logging.getLogger(__name__)

_TASKS_MAX = 256
_ACTION_THREADS = 8
_AFTER_CHECKPOINT = ("checkpoint", "migrate", "suspend")
"""The actions that are refused until a checkpoint is in the store. Others wait only for its hold."""
_LOGS_S, _POLLS_PER_PRUNING = 10.0, 6

T = TypeVar("T")
M = TypeVar("M", bound=Machines)


class _Done(NamedTuple):
    """The fields of a successful `Performed`."""

    downtime_ms: float = 0.0
    version: int = 0
    images: tuple[str, ...] = ()
    ran: Ran | None = None
    unsure: bool = False
    note: str = ""


class Adapter(ABC, Generic[M]):
    """One host's hypervisor. `deliver(to, message)` is called in the loop's thread.

    A driver sets `_machines` in `_open`, and passes each change of a VM to `_report`.
    """

    def __init__(self, config: HypervisorSettings, deliver: Deliver) -> None:
        self._config = config
        self._deliver = deliver
        self._actions = ThreadPool(_ACTION_THREADS, "hypervisor-action")
        # Saving or loading memory may take an hour, and must not keep other actions waiting.
        self._savers = ThreadPool(_TASKS_MAX, "hypervisor-memory")
        self._quick = ThreadPool(2, "hypervisor-quick")
        # One thread, so that events keep their order while their specs are looked up.
        self._event_thread = ThreadPool(1, "hypervisor-events")
        self._tasks = Tasks()
        self._subscribers: list[str] = []
        self._busy: dict[str, str] = {}
        self._checkpointing: dict[str, str] = {}  # as `_busy`
        self.disks = Disks(config.disks_dir, config.disks_port, config.node)
        self._migrations = Migrations(config, self._call, self._publish, self._quick, self.disks)
        self._agents = self._reach_guests()
        self._checkpoints = Checkpoints(config.saved_dir, self._call, self.disks, self._quick, self._agents)
        self.savings = Writeback(self._call, self.disks)
        self.unsaved = self.savings.unsaved
        self._pauses = DiskPauses(config.node, config.disks_dir)
        self._power = PowerControl(self._call, self._ask, self._agents, self.disks, self._trouble)
        self._monitor = ProgressMonitor(self._call, self.disks, self._power, self._migrations)
        self._commands = Commands(self._agents, self._lacks_agent, self._work_on)
        self._spec_changes = SpecChanges(self._call, self._ask, self.disks)
        self._storage = Storage(self._call, self.disks, deliver)
        self._verdict = kvm_probe.Verdict("undecided", "not connected")
        self.platform = Platform()
        self._machines: M | None = None
        self._records: Path | None = None  # for the watchdog; None: libvirt's
        self._closing = False

    # --- What a driver adds -------------------------------------------------------------------------

    @abstractmethod
    async def _open(self) -> None:
        """Find the VMs. Set `_machines`, `_verdict` and `platform`."""

    @abstractmethod
    async def _release(self) -> None:
        """Release the resources of `_open`, even if it failed partway. Guests keep running."""

    @abstractmethod
    def _reach_guests(self) -> Guests: ...

    @abstractmethod
    def describe(self) -> dict[str, str]:
        """Facts for `luc info @HOST`, at least `kind` and `accel`."""

    @abstractmethod
    async def console(self, vm: str) -> int:
        """An open file descriptor of the guest's serial line, raw, both ways; the caller closes it."""

    @abstractmethod
    async def screen(self, vm: str) -> socket.socket:
        """A connection to the VM's VNC server."""

    async def _check(self, _request: Perform | Checkpoint) -> None:
        """Raise `Refused` for an action that this driver cannot do. Nothing has changed yet."""
        return

    async def _adopt(self, spec: VmSpec) -> None:
        raise Refused(f"{spec.id} is a VM of libvirt, which this host does not use")

    async def _give_back(self, vm: str) -> None:
        raise Refused(f"{vm} was not adopted from libvirt", hint="luc stop ends it")

    async def _clone(self, spec: VmSpec, _request: Perform) -> None:
        hint = 'take start = "clone" out of its VE file'
        raise Refused(f"{spec.id}: the hypervisor of {self._config.node} cannot clone VMs", hint=hint)

    async def _machine_of(self, vm: str) -> Machine:
        raise self._no_crossing(vm)

    async def _expect(self, request: Perform, _arrival: Arrival) -> None:
        raise self._no_crossing(request.action.vm)

    async def _send(self, request: SendVm) -> float:
        raise self._no_crossing(request.vm)

    async def _continue(self, request: ContinueVm) -> None:
        await self._call(request.vm, lambda d: d.spec_of(request.vm))

    def _is_crossing(self, _vm: str) -> bool:
        return False

    def _sends_only_disks(self, _vm: str) -> bool:
        return False

    def _in_checkpoint(self, vm: str) -> bool:
        return vm in self._checkpointing or bool(self._checkpoints.holder(vm))

    def _work_on(self, vm: str) -> str:
        if self._in_checkpoint(vm):
            return "checkpoint"
        if self._is_crossing(vm) or vm in self._migrations.inherited:
            return "migrate"
        return self._busy.get(vm, "")

    def _no_crossing(self, vm: str) -> Refused:
        return Refused(f"{vm}: the hypervisor of {self._config.node} cannot migrate live between sites")

    async def _stop(self, action: Shutdown | Kill, timeout_s: float) -> str:
        return await self._power.run(action, timeout_s)

    async def _reported(self, _vm: str, change: str) -> str:
        """What subscribers hear of a change; "" for nothing."""
        return change

    def _trouble(self, _vm: str) -> str:
        """Why the guest fails to boot, or "" if there is no symptom."""
        return ""

    def _lacks_agent(self, _vm: str) -> bool:
        """Whether the guest is known to have finished its boot without an agent."""
        return False

    def _marked(self, reading: Reading) -> Reading:
        """The reading, with each guest's `trouble` filled in."""
        return reading

    # --- Start and stop -----------------------------------------------------------------------------

    async def start(self) -> None:
        """Raises `EnvironmentMissing` (the hypervisor is absent or old, not root) or `Unreachable`."""
        self._loop = asyncio.get_running_loop()
        for folder in (self._config.console_dir, self._config.saved_dir):
            try:
                folder.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise EnvironmentMissing(
                    f"{folder} cannot be made: {error}", hint="run the agent as root"
                ) from None
        await self._in(self._actions, MemoryFiles(self._config.saved_dir).sweep)
        await self._open()
        self._checkpoints.start()
        here = await self._call("disks", lambda d: d.machines())
        await self._take_arrived_disks()
        self.savings.start()
        for _, spec in here:
            self._checkpoints.freezes.found(spec.id)
        self._tasks.spawn(self._bound_logs())

    async def _take_arrived_disks(self) -> None:
        """Take over the disks of VMs that migrated here while the agent received no hypervisor events."""
        await self._call("disks", lambda d: self.disks.tend(d.arrived()))

    async def _bound_logs(self) -> None:
        folder = self._config.console_dir
        for number in count(1):
            await self._in(self._actions, lambda: shorten_logs(folder))
            if number % _POLLS_PER_PRUNING == 0:
                with suppress(LucError):
                    here = {spec.id for _, spec in await self._call("logs", lambda d: d.machines())}
                    await self._in(self._actions, partial(prune_logs, folder, here))
            await asyncio.sleep(_LOGS_S)

    async def close(self) -> None:
        """Disconnect; guests keep running. Migrations under way are aborted: their VMs stay here."""
        self._closing = True
        for vm in [vm for vm, what in self._busy.items() if what == "migrate"]:
            await self._migrations.abort(vm)
        await cancel_and_wait(*self._tasks)
        await self._storage.close()
        await self._checkpoints.close()
        await self._release()
        for part in (self._migrations, self.savings, self._power, self._agents):
            part.close()
        self._monitor.close()
        for pool in (self._actions, self._savers, self._quick, self._event_thread):
            pool.shutdown(wait=False, cancel_futures=True)

    # --- Messages -----------------------------------------------------------------------------------

    def receive(self, message: Message, sender: str) -> None:
        """Take one message of the Hypervisor port; its answer goes to `sender`."""
        match message:
            case Subscribe() if sender not in self._subscribers:
                self._subscribers.append(sender)
            case AbortMigration(vm=vm):
                self._tasks.spawn(self._abort(vm))
            case Sample(call_id=call_id):
                self._tasks.spawn(self._sample(call_id, sender))
            case Ping():
                self._tasks.spawn(self._ping(message, sender))
            case Guard(call_id=call_id) | Curb(call_id=call_id):
                apply_guard(self._config.guard, message, self._records)
                if call_id:
                    self._deliver(sender, Performed(call_id, True))
            case Perform():
                vm, what = message.action.vm, type(message.action).__name__.lower()
                work, memory_mib = (
                    partial(self._perform, message),
                    message.spec.memory_mib if message.spec else 0,
                )
                self._answer(message.call_id, sender, vm, what, work, memory_mib=memory_mib)
            case DescribeVm():
                self._tasks.spawn(self._describe_vm(message, sender))
            case SendVm(call_id=call_id, vm=vm):
                self._answer(call_id, sender, vm, "migrate", lambda: self._cross(message))
            case ContinueVm(call_id=call_id, vm=vm):
                self._answer(
                    call_id, sender, f"call {call_id} for {vm}", "continue", lambda: self._continue(message)
                )
            case CutPower(call_id=call_id, vm=vm):
                self._answer(call_id, sender, vm, "kill", lambda: self._cut_power(vm))
            case SetSpec(call_id=call_id, spec=spec):
                self._answer(call_id, sender, spec.id, "describe", lambda: self._set_spec(message))
            case GiveBack(call_id=call_id, vm=vm):
                self._answer(call_id, sender, vm, "release", lambda: self._give_back(vm))
            case Reboot(call_id=call_id, vm=vm, hard=hard):
                what = "reset" if hard and self._busy.get(vm) == "reboot" else "reboot"
                self._answer(call_id, sender, vm, what, lambda: self._power.reboot(vm, hard=hard))
            case RunCommand(call_id=call_id, vm=vm):
                about = f"command {call_id} in {vm}"  # not the VM's name, so the VM is not marked busy
                self._answer(call_id, sender, about, "run", lambda: self._run_command(message))
            case SetWorkload(call_id=call_id, vm=vm):
                self._answer(call_id, sender, vm, "load", lambda: self._spec_changes.load(message))
            case RenewHold(vm=vm, hold=hold):
                self._checkpoints.renew(vm, hold)
            case LetGo(vm=vm, hold=hold):
                self._tasks.spawn(self._checkpoints.let_go(vm, hold))
            case Hold(call_id=call_id, vm=vm, hold=hold) | Checkpoint(call_id=call_id, vm=vm, hold=hold):
                self._answer(call_id, sender, vm, "checkpoint", lambda: self._checkpoint(message), hold)
            case Forget(call_id=call_id, images=images):
                self._answer(call_id, sender, images[0], "forget", lambda: self._checkpoint(message))
            case Revert(call_id=call_id, image=image):
                self._answer(call_id, sender, image, "revert", lambda: self._revert(image))
            case _ if isinstance(message, StorageRequest):
                self._storage.receive(message, sender)
            case _:
                pass

    def _from_threads(self, call: Callable[..., object]) -> Callable[..., None]:
        """`call` for other threads: it runs in the loop, unless the adapter is closing."""

        def forward(*arguments: Any) -> None:
            if not self._closing:
                self._loop.call_soon_threadsafe(call, *arguments)

        return forward

    def _answer(
        self,
        call_id: int,
        sender: str,
        vm: str,
        what: str,
        work: Callable[[], Coroutine[Any, Any, _Done | None]],
        hold: int = 0,
        memory_mib: int = 0,
    ) -> None:
        """Run `work`, and send its progress and its outcome.

        Refuse if the VM is busy or under a hold other than `hold`.
        """
        interrupts = what in ("kill", "reset")
        busy = self._checkpointing if what == "checkpoint" else self._busy
        uploading = vm in self._checkpointing and what in _AFTER_CHECKPOINT
        beside = what == "checkpoint" and self._sends_only_disks(vm)  # which may take days
        started_s = time.monotonic()

        def reply(error: LucError | None, done: _Done = _Done()) -> None:  # noqa: B008 - immutable
            why = (error.in_full, error.kind) if error else ("", ErrorKind.NONE)
            took_s = time.monotonic() - started_s
            facts: dict[str, Any] = done._asdict() | {"time_s": time.time(), "busy": isinstance(error, Busy)}
            self._deliver(sender, Performed(call_id, error is None, *why, took_s, **facts))

        def tell(progress: str) -> None:
            self._deliver(sender, UnderWay(call_id, progress))

        async def run() -> None:
            working = asyncio.create_task(work())
            try:
                if stall := await self._monitor.attend(working, vm, what, memory_mib, tell):
                    reply(stall, _Done(unsure=not working.done()))
                    # An action that could not be aborted keeps the VM busy.
                    await asyncio.gather(working, return_exceptions=True)
                else:
                    reply(None, working.result() or _Done())
            except asyncio.CancelledError:
                working.cancel()
                await asyncio.gather(working, return_exceptions=True)
                raise
            except LucError as error:
                reply(error)
            except Exception as error:  # the caller must get an answer in any case
                reply(OperationFailed(f"{what} of {vm}: {error}"))
                raise
            finally:
                if not interrupts:
                    del busy[vm]
                if what == "migrate":
                    self._migrations.end(vm)

        if len(self._tasks) >= _TASKS_MAX:
            reply(Busy(f"too many calls are under way on the hypervisor of {self._config.node}"))
        elif interrupts:
            self._tasks.spawn(run())
        elif self._is_crossing(vm) and not beside:
            reply(held_error(vm))
        elif vm in self._migrations.inherited:
            reply(Busy(f"{vm} is migrating"))
        elif (vm in self._busy and not beside) or uploading or self._checkpoints.holder(vm) not in (0, hold):
            reply(Busy(f"{vm} is busy: {self._busy.get(vm, 'checkpoint')} is under way"))
        else:
            busy[vm] = what
            if what == "migrate":
                self._migrations.begin(vm)
            self._tasks.spawn(run())

    async def _in(self, pool: ThreadPool, call: Callable[[], T]) -> T:
        return await self._loop.run_in_executor(pool, call)

    async def _call(self, vm: str, call: Callable[[M], T], pool: ThreadPool | None = None) -> T:
        """Run `call` on the machines in a worker thread."""
        if (machines := self._machines) is None:
            raise Unreachable(f"{vm}: the hypervisor of {self._config.node} is not connected")
        return await self._in(pool or self._actions, lambda: call(machines))

    # --- Actions ------------------------------------------------------------------------------------

    async def _perform(self, request: Perform) -> _Done:
        """Carry out the action, or raise a LucError."""
        action, vm = request.action, request.action.vm
        if not (isinstance(action, Boot) or (isinstance(action, Resume) and request.image)):
            await self._call(vm, lambda d: d.next_state(action))
        await self._check(request)
        match action:
            case Boot() if request.arrival:
                await self._expect(request, request.arrival)
            case Boot():
                await self._boot(request)
            case Shutdown() | Kill():
                return _Done(note=await self._stop(action, request.timeout_s))
            case Pause():
                await self._call(vm, lambda d: d.pause(vm))
            case Unpause():
                await self._call(vm, lambda d: d.unpause(vm))
            case Suspend():
                await self._call(
                    vm, lambda d: d.suspend(vm, self.disks.pool_key(d.spec_of(vm))), self._savers
                )
            case Resume() if request.clones and request.spec:
                await self._clone(request.spec, request)
            case Resume() if request.image:
                await self._call(vm, lambda d: d.wake(request, self.disks), self._savers)
                await self._checkpoints.freezes.restored(vm)
            case Resume():
                await self._call(vm, lambda d: d.resume(vm, self._verdict.accel), self._savers)
            case Migrate():
                return _Done(downtime_ms=await self._migrations.run(vm, request))
            case _:
                pass
        return _Done()

    async def _describe_vm(self, request: DescribeVm, sender: str) -> None:
        try:
            if self._is_crossing(request.vm):
                raise held_error(request.vm)
            if self._in_checkpoint(request.vm):
                raise Refused(f"{request.vm} is busy: checkpoint", hint="wait for it to end")
            answer = VmDescribed(request.call_id, True, machine=await self._machine_of(request.vm))
        except LucError as error:
            answer = VmDescribed(request.call_id, False, error.in_full, error.kind)
        self._deliver(sender, answer)

    async def _cross(self, request: SendVm) -> _Done:
        return _Done(downtime_ms=await self._send(request))

    async def _abort(self, vm: str) -> None:
        what = self._busy.get(vm)
        if what not in ("suspend", "resume"):
            await self._migrations.cancel(vm)
            return
        with suppress(LucError):  # the transfer has ended, or has not started: the host actor asks again
            await self._call(
                vm, lambda d: d.abort(vm) if what == "suspend" else d.abort_resume(vm, self.disks)
            )

    async def _cut_power(self, vm: str) -> None:
        if self._busy.get(vm) != "shutdown":
            raise Refused(f"{vm} is not shutting down")
        self._power.cut(vm)

    async def _boot(self, request: Perform) -> None:
        spec = request.spec
        if spec is None or spec.id != request.action.vm:
            raise InputError(f"boot of {request.action.vm} without its specification")
        parse_workload(spec.workload)
        if spec.adopted:
            await self._adopt(spec)
            return
        vm = spec.id
        await self._call(vm, lambda d: d.check_new(vm))
        with self.disks.promise(spec, request.volumes) as volumes:
            equip, disk = (
                partial(self.disks.equip, volumes, spec, request.image, seed_files(spec)),
                volumes[vm].disk,
            )
            about, ready = await self._power.in_thread(equip)
            try:
                memory_min_mib, kind = int(about.get("memory_min_mib", 0)), self._verdict.accel
                await self._call(vm, lambda d: d.boot(ready, disk, memory_min_mib, kind))
            except BaseException:
                await self._in(self._actions, lambda: self.disks.follow(disk, "stopped", ready))
                raise

    async def _checkpoint(self, request: Hold | Checkpoint | Forget) -> _Done:
        if isinstance(request, Checkpoint):
            await self._check(request)
        kept = await self._checkpoints.take(request)
        return _Done(version=kept.version, images=kept.images, note=kept.note)

    async def _revert(self, image: str) -> _Done:
        return _Done(version=await self._in(self._actions, lambda: self.disks.ask(protocol.Revert(image))))

    async def _set_spec(self, request: SetSpec) -> _Done:
        return _Done(note=await self._spec_changes.describe(request))

    async def _run_command(self, request: RunCommand) -> _Done:
        return _Done(ran=await self._commands.run(request))

    async def _ask(self, vm: str, command: str, timeout_s: float = 8.0) -> str:
        return await ask_guest(await self._agents.mini_socket(vm), vm, command, timeout_s)

    async def _ping(self, request: Ping, sender: str) -> None:
        def excused() -> bool:
            # Narrower than `_work_on`: a guest must answer while its checkpoint is uploaded.
            vm = request.vm
            return vm in self._busy or bool(self._checkpoints.holder(vm)) or self._is_crossing(vm)

        answer = Pinged(request.call_id, True)
        with suppress(LucError):
            heard = answer if excused() else await ping(request, self._agents)
            answer = answer if excused() else heard
        self._deliver(sender, answer)

    async def migration_progress(self, vm: str) -> MigrationProgress | None:
        """The progress of the outgoing migration of `vm`, or None if there is none."""
        return await self._migrations.progress(vm)

    # --- Samples and events ---------------------------------------------------------------------------

    async def _sample(self, call_id: int, sender: str) -> None:
        leaving = {vm for vm, what in self._busy.items() if what == "migrate"}
        # Take the time first, so that any event during the reading counts as newer.
        time_s, stopped = time.monotonic(), self._checkpoints.stopped
        try:
            reading = await self._call("sample", lambda d: d.sample(leaving, stopped), self._quick)
            if self._pauses.need_health(reading.vms):
                ask = partial(ask_health, self._config.disks_dir)
                health = await self._call("sample", lambda d: ask(d.machines(asleep=False)), self._quick)
                for change in self._pauses.update(reading.vms, health, time_s):
                    self._publish(change)
                reading = reading._replace(vms=tuple(map(self._pauses.marked, reading.vms)))
        except LucError as error:
            self._deliver(sender, Sampled(call_id, time_s, error=error.message))
        else:
            took_s, reading = time.monotonic() - time_s, self._marked(reading)
            self._deliver(sender, Sampled(call_id, time_s, took_s=took_s, **reading._asdict()))

    def _conceals(self, vm: str, change: str) -> bool:
        """Checkpoints and suspends pause the VM as one of their steps. That is not reported."""
        return self._checkpoints.conceals(vm, change) or (
            change == "paused" and self._busy.get(vm) == "suspend"
        )

    async def _report(self, machines: M, uuid: str, spec: VmSpec, change: str, why: str) -> None:
        """Report a `DomainChanged` to the disk service, the ledger, waiting actions and subscribers."""
        if change == "stopped" and uuid in self._migrations.dispossessed:
            self._migrations.dispossessed.discard(uuid)
            change, why = (
                "crashed",
                "it was stopped here, because its migration destination has taken over its disks",
            )
        reported = await self._reported(spec.id, change)
        if not spec.adopted and change in ("stopped", "crashed", "arrived"):
            await self._power.in_thread(partial(self.disks.follow, uuid, change, spec))
        if change in ("stopped", "crashed"):  # or its hold would delay the restart
            self._tasks.spawn(self._checkpoints.let_go(spec.id, self._checkpoints.holder(spec.id)))
        if change == "rebooted" and self._power.is_second_reset(spec.id):
            return
        self._power.changed(spec.id, change)
        try:
            await self._in(self._event_thread, partial(machines.account, uuid, change, spec))
        except OSError as error:  # the drive is full or read-only
            log.warning("the ledger does not record that %s has %s: %s", spec.id, change, error)
        if reported:
            self._publish(DomainChanged(spec.id, reported, why, spec))

    def _publish(self, change: DomainChanged) -> None:
        if change.change in ("arrived", "resumed"):
            self._checkpoints.freezes.found(change.vm)
        for subscriber in self._subscribers:
            self._deliver(subscriber, change)
