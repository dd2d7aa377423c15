"""The adapter by which a simulated agent reaches its own hypervisor in the simulated fleet."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import ceil

import msgspec

from lucos.actors import Actor, Message, Reminder, UnderWay, World, address
from lucos.actors.cargo import CargoResult, CargoStep, CreateCargoDisk
from lucos.actors.crossing import ContinueVm, DescribeVm, SendVm, VmDescribed
from lucos.actors.disks import (
    ChangeImage,
    CloneDisk,
    CloseDisk,
    CreateDisks,
    DisksListed,
    DiskStored,
    DropDisk,
    Forget,
    ImagesFound,
    ImageTask,
    ListDisks,
    LookUpImages,
    ReclaimDisk,
    RelabelDisk,
    ReleaseSeal,
    RepairDisk,
    Revert,
    RevertDisk,
    SealDisk,
    StartScrub,
    StoreDisk,
    TakeDisk,
    Verb,
)
from lucos.actors.message import actor_of
from lucos.actors.ports import (
    HYPERVISOR,
    MINI_PORT,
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
from lucos.actors.world import Timer
from lucos.common.errors import Busy, ErrorKind, LucError, Refused
from lucos.hypervisors.simulated import registry_load
from lucos.hypervisors.simulated.cargo import CargoDisks
from lucos.hypervisors.simulated.disks import STEP_S, Superseded
from lucos.hypervisors.simulated.fleet import SimulatedFleet

__all__ = ["SimulatedFleet", "SimulatedHypervisor", "SimulatedSampleDue"]


class SimulatedSampleDue(Reminder, frozen=True):
    """A timer: send `sender` a reading, if `call_id` is still that of its latest `Sample`."""

    sender: str
    call_id: int


class SimulatedHoldOver(Reminder, frozen=True):
    """A timer: the hold on a VM has expired."""

    vm: str
    hold: int


class _Waiting(msgspec.Struct):
    """A request for readings on each change. `since_s`: the last reading. `due`: one is scheduled."""

    call_id: int
    since_s: float
    period_s: float
    due: bool = False


class _LastReading(msgspec.Struct):
    """The version of a sender's last reading, and the VMs that it knows (a dict, for its order)."""

    version: int
    vms: dict[str, None]


class SimulatedHypervisor(Actor):
    """The Hypervisor port (`actors.ports`) of one simulated host."""

    def __init__(self, world: World, fleet: SimulatedFleet) -> None:
        super().__init__(world)
        self._fleet = fleet
        self._store, self._disks, self._checkpoints = fleet.storage_of(world.node)
        self._subscribers: list[str] = []
        self._waiting: dict[str, _Waiting] = {}
        # What each sender had last: the version of that reading, and the VMs known from it.
        self._last_readings: dict[str, _LastReading] = {}
        self._holds: dict[str, tuple[Hold, Timer]] = {}
        self._host = fleet.attach(world.node, self._changed)
        self._node = fleet.simulation.nodes[world.node]
        self._address = address(world.node, HYPERVISOR)

    def _changed(self, change: DomainChanged) -> None:
        for subscriber in self._subscribers:
            self.world.send(subscriber, change)

    def receive(self, message: Message, sender: str) -> None:
        match message:
            case Sample():
                self._sample(message, sender)
            case SimulatedSampleDue(sender=asker, call_id=call_id):
                waiting = self._waiting.get(asker)
                if waiting is not None and waiting.call_id == call_id:
                    waiting.due, waiting.since_s = False, self.world.now_s()
                    if self._last_readings[asker].version != self._host.version:
                        self._node.deliver(actor_of(asker), self._address, self._changes(asker, call_id))
                    self._host.watcher = self._poll
            case Guard(until_s=until_s, vms=vms, call_id=call_id):
                self._fleet.guard(self.world.node, until_s, vms)
                if call_id:
                    self._answer(call_id, sender)
            case Perform():
                tell = partial(self._under_way, message.call_id, sender)
                self._fleet.perform(
                    self.world.node, message, lambda done: self.world.send(sender, done), tell
                )
            case CutPower(call_id=call_id, vm=vm):
                self._attempt(call_id, sender, lambda: self._fleet.cut_power(self.world.node, vm))
            case AbortMigration(vm=vm):
                self._fleet.abort_migration(self.world.node, vm)
            case SetWorkload(call_id=call_id, vm=vm, workload=workload):
                self._attempt(
                    call_id, sender, lambda: self._fleet.set_workload(self.world.node, vm, workload)
                )
            case Reboot(call_id=call_id, vm=vm):
                self._attempt(call_id, sender, lambda: self._fleet.reboot(self.world.node, vm))
            case RunCommand(call_id=call_id, vm=vm) if self._fleet.is_held(self.world.node, vm):
                self._answer(call_id, sender, Busy(f"{vm} is paused: checkpoint is under way"))
            case RunCommand(call_id=call_id, vm=vm) if self._fleet.answers(self.world.node, vm):
                self.world.send(sender, Performed(call_id, True, ran=Ran(1, 0)))  # nothing is run
            case RunCommand(call_id=call_id, vm=vm):
                self._answer(call_id, sender, Refused(f"{vm}: its guest has no agent that answers"))
            case SetSpec(call_id=call_id, spec=spec, only=only, volumes=volumes):
                self._attempt(
                    call_id, sender, lambda: self._fleet.set_spec(self.world.node, spec, only, volumes)
                )
            case GiveBack(call_id=call_id, vm=vm):
                self._attempt(call_id, sender, lambda: self._fleet.give_back(self.world.node, vm))
            case Ping(call_id=call_id, vm=vm):
                self.world.send(
                    sender, Pinged(call_id, self._fleet.answers(self.world.node, vm), port=MINI_PORT)
                )
            case Curb(call_id=call_id, until_s=until_s):
                host = self._host
                self._fleet.guard(host.name, min(until_s, host.guard_until_s), tuple(host.guarded))
                self._answer(call_id, sender)
            case Hold():
                self._hold(message, sender)
            case RenewHold(vm=vm, hold=hold) if vm in self._holds and self._holds[vm][0].hold == hold:
                self._time(self._holds[vm][0])
            case LetGo(vm=vm, hold=hold) | SimulatedHoldOver(vm=vm, hold=hold):
                self._checkpoints.let_go(self._host, vm, hold)
            case Checkpoint():
                self._checkpoint(message, sender)
            case DescribeVm() | SendVm() | ContinueVm():
                self._cross(message, sender)
            case CargoStep() | CreateCargoDisk():
                self._carry(message, sender)
            case Subscribe():
                # A subscriber has just started or restarted, so it knows no earlier reading.
                self._last_readings.pop(sender, None)
                self._waiting.pop(sender, None)
                self._host.calm_pct = None
                if sender not in self._subscribers:
                    self._subscribers.append(sender)
            case _:
                self._keep(message, sender)

    def _cross(self, request: DescribeVm | SendVm | ContinueVm, sender: str) -> None:
        crossings, call_id, began_s = self._fleet.crossings, request.call_id, self.world.now_s()

        def sent(error: LucError | None, downtime_ms: float) -> None:
            why = (error.message, error.kind) if error else ("", ErrorKind.NONE)
            took_s = self.world.now_s() - began_s
            self.world.send(sender, Performed(call_id, error is None, *why, took_s, downtime_ms))

        if isinstance(request, SendVm):
            crossings.send(self._host, request, sent, partial(self._under_way, call_id, sender))
        elif isinstance(request, ContinueVm):
            self._attempt(call_id, sender, partial(crossings.release, self._host, request))
        else:
            try:
                answer = VmDescribed(call_id, True, machine=crossings.describe(self._host, request.vm))
            except LucError as error:
                answer = VmDescribed(call_id, False, error.in_full, error.kind)
            self.world.send(sender, answer)

    def _carry(self, request: CargoStep | CreateCargoDisk, sender: str) -> None:
        cargo = CargoDisks(self._host, self._disks, self._store)
        if isinstance(request, CreateCargoDisk):
            self._attempt(request.call_id, sender, partial(cargo.create, request))
            return
        try:
            self._send_slowly(sender, *cargo.step(request))
        except LucError as error:
            self.world.send(sender, request.error_reply(error))

    def _send_slowly(self, sender: str, result: CargoResult, left_s: float) -> None:
        self.world.send(sender, UnderWay(result.call_id) if left_s > 0.0 else result)
        if left_s > 0.0:
            rest = sender, result, left_s - STEP_S
            self._fleet.simulation.schedule(min(left_s, STEP_S), self._send_slowly, self._node, rest)

    def _keep(self, message: Message, sender: str) -> None:
        """Answer the messages of `actors.disks`."""
        host, disks, store = self._host, self._disks, self._store
        match message:
            case ListDisks(call_id=call_id):
                full, available_bytes = host.name in disks.full, disks.available_bytes(host)
                self.world.send(
                    sender, DisksListed(call_id, disks.report(host), full, room_bytes=available_bytes)
                )
            case StoreDisk():
                self._store_disk(message, sender)
            case SealDisk(call_id=call_id):
                self._attempt(call_id, sender, partial(disks.seal_stopped, host, message))
            case RevertDisk(call_id=call_id):
                disks.revert(host, message, partial(self._answer, call_id, sender))
            case ReleaseSeal(call_id=call_id):
                tell = partial(self._under_way, call_id, sender)
                disks.release_seal(host, message, tell, partial(self._answer, call_id, sender))
            case CloseDisk(call_id=call_id, disk=disk):
                self._attempt(call_id, sender, lambda: disks.close(host, disk))
            case RepairDisk(call_id=call_id):
                self._attempt(call_id, sender, partial(disks.repair, host, message))
            case CreateDisks(call_id=call_id, spec=spec, volumes=volumes):
                self._attempt(call_id, sender, partial(disks.create_stopped, host, spec, volumes))
            case CloneDisk(call_id=call_id):
                self._attempt(call_id, sender, partial(disks.clone, host, message))
            case TakeDisk(call_id=call_id):
                self._attempt(call_id, sender, partial(disks.take_stopped, host, message))
            case StartScrub(call_id=call_id, disk=disk):
                self._attempt(call_id, sender, partial(disks.scrub, host, disk))
            case ReclaimDisk(call_id=call_id):
                self._attempt(call_id, sender, partial(disks.reclaim, host, message.disk, message.former))
            case RelabelDisk(call_id=call_id, disk=disk, volume=volume):
                self._attempt(call_id, sender, lambda: disks.relabel(host, disk, volume))
            case DropDisk(call_id=call_id, disk=disk, left=left):
                self._attempt(call_id, sender, lambda: disks.drop(host, disk, left=left))
            case LookUpImages(call_id=call_id, names=names) if store.answers(host):
                images = {name: store.look_up(name) for name in names}
                self._send_after(
                    registry_load.LOOK_UP * len(names), sender, ImagesFound(call_id, images, store.full)
                )
            case LookUpImages(call_id=call_id):
                self.world.send(sender, ImagesFound(call_id, error="the image store does not answer"))
            case ChangeImage(call_id=call_id, task=task):
                self._change_image(call_id, task, sender)
            case Revert(call_id=call_id, image=image):
                name, _, number = image.partition("@")
                verb = Verb.REVERT if number else Verb.SNAPSHOT
                self._change_image(call_id, ImageTask(verb, name, image, store.writer(name)), sender)
            case Forget(call_id=call_id, images=versions):
                self._attempt(call_id, sender, lambda: self._forget(versions))
            case _:
                pass

    def _forget(self, versions: tuple[str, ...]) -> None:
        self._store.require(self._host)
        self._store.forget(versions)

    def _change_image(self, call_id: int, task: ImageTask, sender: str) -> None:
        try:
            version, images = self._store.change(self._host, task)
        except LucError as error:
            self._answer(call_id, sender, error)
        else:
            done = Performed(call_id, True, version=version, time_s=self.world.now_s(), images=images)
            requests = registry_load.PROMOTE if task.verb is Verb.PROMOTE else registry_load.CHANGE_IMAGE
            self._send_after(requests, sender, done)

    def _send_after(self, requests: int, sender: str, answer: Message) -> None:
        """Answer once the disk service has made so many registry requests."""
        if delay_s := self._store.ask_registry(self._host, requests):
            self._fleet.simulation.schedule(delay_s, self.world.send, self._node, (sender, answer))
        else:
            self.world.send(sender, answer)

    def _store_disk(self, request: StoreDisk, sender: str) -> None:
        def stored(version: int, error: LucError | None) -> None:
            superseded = isinstance(error, Superseded)
            why = error.message if error and not superseded else ""
            self.world.send(sender, DiskStored(request.call_id, version, superseded, why))

        tell = partial(self._under_way, request.call_id, sender)
        try:
            self._disks.save(self._host, request.disk, request.image, tell, stored)
        except LucError as error:
            stored(0, error)

    def _under_way(self, call_id: int, sender: str, progress: str) -> None:
        self.world.send(sender, UnderWay(call_id, progress))

    def _attempt(self, call_id: int, sender: str, call: Callable[[], None]) -> None:
        try:
            call()
        except LucError as error:
            self._answer(call_id, sender, error)
        else:
            self._answer(call_id, sender)

    def _answer(self, call_id: int, sender: str, error: LucError | None = None) -> None:
        why = (error.message, error.kind) if error else ("", ErrorKind.NONE)
        done = Performed(
            call_id, error is None, *why, time_s=self.world.now_s(), busy=isinstance(error, Busy)
        )
        self.world.send(sender, done)

    def _hold(self, request: Hold, sender: str) -> None:
        try:
            self._checkpoints.hold(self._host, request.vm, request.hold, request.still)
        except LucError as error:
            self._answer(request.call_id, sender, error)
            return
        self._time(request)
        if not (request.freeze or request.still):
            self._answer(request.call_id, sender)
            return
        tell = partial(self._under_way, request.call_id, sender)
        self._fleet.long.flush(request.vm, tell, partial(self._answer, request.call_id, sender))

    def _time(self, hold: Hold) -> None:
        if hold.vm in self._holds:
            self._holds[hold.vm][1].cancel()
        self._holds[hold.vm] = hold, self.world.after(hold.for_s, SimulatedHoldOver(hold.vm, hold.hold))

    def _checkpoint(self, request: Checkpoint, sender: str) -> None:
        def kept(version: int, images: tuple[str, ...], error: LucError | None) -> None:
            if error:
                self._answer(request.call_id, sender, error)
            else:
                now_s = self.world.now_s()
                self.world.send(
                    sender, Performed(request.call_id, True, version=version, time_s=now_s, images=images)
                )

        tell = partial(self._under_way, request.call_id, sender)
        try:
            self._checkpoints.keep(
                self._host,
                request.vm,
                request.hold,
                kept,
                memory=request.memory,
                only=request.disk,
                boot_only=request.boot_only,
                volumes=request.volumes,
                seals=request.seals,
                temporary=request.temporary,
                degraded=request.degraded,
                tell=tell,
            )
        except LucError as error:
            self._answer(request.call_id, sender, error)

    # --- Readings -------------------------------------------------------------------------------------

    def _tell(self, asker: str, request: Sample) -> None:
        """Send all VMs. Only requests with a period get `wanted_pct`; others measure, as on real hosts."""
        call_id, vms = request.call_id, self._fleet.sample(self.world.node)
        if not request.period_s:
            vms = tuple(msgspec.structs.replace(vm, wanted_pct=-1.0) for vm in vms)
        self._last_readings[asker] = _LastReading(self._host.version, {vm.spec.id: None for vm in vms})
        others, counted = self._host.others, self._host.counted
        self.world.send(asker, Sampled(call_id, self.world.now_s(), vms, others=others, counted=counted))

    def _changes(self, asker: str, call_id: int) -> Sampled:
        """A partial reading: the VMs that changed since the asker's last reading."""
        reported, present = self._last_readings[asker], self._host.domains
        vms = self._fleet.sample(self.world.node, reported.version)
        reported.version = self._host.version
        for sample in vms:
            reported.vms[sample.spec.id] = None
        gone = (
            ()
            if reported.vms.keys() <= present.keys()
            else tuple(vm for vm in reported.vms if vm not in present)
        )
        for vm in gone:
            del reported.vms[vm]
        now_s, others = self.world.now_s(), self._host.others
        return Sampled(call_id, now_s, vms, partial=True, gone=gone, others=others)

    def _sample(self, request: Sample, sender: str) -> None:
        if request.period_s <= 0.0 or sender not in self._last_readings:
            self._tell(sender, request)
        if request.period_s > 0.0:
            self._waiting[sender] = _Waiting(request.call_id, self.world.now_s(), request.period_s)
            # Small changes may be held back only if a single sender waits for readings.
            self._host.calm_pct = request.calm_pct if len(self._waiting) == 1 else None
            self._node.before[actor_of(sender)] = partial(self._catch_up, sender)
            self._poll()

    def _catch_up(self, asker: str, source: str) -> None:
        """Before `asker` gets a message from `source`, deliver the changes that `calm_pct` held back."""
        host = self._host
        if host.calm_pct is None or source == self._address:
            return
        waiting = self._waiting.get(asker)
        if waiting is not None and self._last_readings[asker].version != host.version:
            self._node.deliver(actor_of(asker), self._address, self._changes(asker, waiting.call_id))

    def _poll(self) -> None:
        """Schedule a reading for each requester with stale data. Keep watching the host for the others."""
        for asker, waiting in self._waiting.items():
            if waiting.due or self._last_readings[asker].version == self._host.version:
                continue
            waiting.due = True
            waited = (self.world.now_s() - waiting.since_s) / waiting.period_s
            periods = max(ceil(waited - 1e-9), 1)
            delay_s = (periods - waited) * waiting.period_s
            self.world.after(delay_s, SimulatedSampleDue(asker, waiting.call_id))
        if not all(waiting.due for waiting in self._waiting.values()):
            self._host.watcher = self._poll
