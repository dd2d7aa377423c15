"""The volume manager of a host: reconciles the host's disks with their records.

No other actor requests the upload or deletion of a disk. A volume is skipped while the host actor runs an
action on it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Actor, Calls, Message, Reminder, Timer, UnderWay, World, address, perform
from lucos.actors.conversation import together
from lucos.actors.disks import (
    BEHIND,
    Attachment,
    CloneDisk,
    CloseDisk,
    CreateDisks,
    DisksListed,
    DiskStored,
    DropDisk,
    ImageTask,
    ListDisks,
    LocalDisk,
    ReclaimDisk,
    RelabelDisk,
    RepairDisk,
    RevertDisk,
    SealDisk,
    StartScrub,
    StoreDisk,
    TakeDisk,
    Verb,
)
from lucos.actors.ports import HYPERVISOR, LEFT, Checkpoint, DomainChanged, Performed, Subscribe
from lucos.common.errors import ErrorKind, LucError, OperationFailed, Refused, Unreachable, from_wire
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.redundancy import is_temporary
from lucos.model.vm.volume import LEGACY_SEALS_MAX, memory_seal, token_of
from lucos.registry.releases import all_upgraded, count_hosts
from lucos.resources.leases import end_here
from lucos.resources.messages import (
    ENVIRONMENTS,
    HOST,
    VOLUME_MANAGER,
    DriveMeasured,
    Executed,
    PrepareVolumes,
    Purpose,
    VolumesChanged,
    VolumesDone,
    VolumesPrepared,
)
from lucos.volumes.acquisition import Acquisition, sources_of
from lucos.volumes.clones import cloned
from lucos.volumes.lineage import Lineage, Volume, Why, display_name
from lucos.volumes.messages import CheckVolumes, StopKeeping, TendVolumes, VolumesChecked
from lucos.volumes.moves import taken_over
from lucos.volumes.records import (
    AT_ONCE,
    STORE_S,
    change,
    change_image,
    finish_tasks,
    look_up,
    read_lineage,
    read_lineages,
)
from lucos.volumes.renaming import name_of
from lucos.volumes.repairs import Repairs
from lucos.volumes.reports import Duty, duty, is_doubtful, reported, unknown_disks
from lucos.volumes.safety import UNCOPIED
from lucos.volumes.seal_releases import SealReleases
from lucos.volumes.transfers import POLLS

# Intervals between disk scans: while work is in progress, and when idle.
SOON_S, QUIET_S = 5.0, 60.0
# Interval for rereading the records of unchanged disks, in case a `CheckVolumes` was lost.
REREAD_S = 900.0
# Delay before a stopped VM's disk gets a replica, in case the VM starts again.
# Replicas that get no writes are probed at this interval.
REST_S = 600.0
UNDER_WAY_S = 10.0
VOLUMES_TAG, VOLUMES_FORMAT = "volumes", "2"
"""A membership tag. A host of 0.4.0 takes a host without it for an older one, and makes no seals."""
_Forwarded = SealDisk | RevertDisk | RepairDisk | StartScrub
_CHANGES = ("stopped", "crashed", "left", "arrived", "suspended", "resumed", "migration-failed")


class _Poll(Reminder, frozen=True):
    """Timer: list the disks."""


class _StillAtWork(Reminder, frozen=True):
    """Timer: tell `asker` that its request is under way."""

    asker: str
    number: int


class _Outdated(LucError):
    """An action has begun or ended since the disks were listed."""


@dataclass
class _DiskState:
    """What the manager remembers of a disk between scans."""

    listed: LocalDisk | None = None  # None: the disk is gone, but its upload has not ended
    current: bool = False  # it is not in the trash
    crowded: bool = False  # its drive is nearly full
    doubted_s: float = inf  # since when it has been doubtful and unchanged
    evacuating: bool = False  # an evacuation must upload it
    upload_s: float = inf  # when to upload it; 0: due; inf: a VM uses it
    retry_s: float = 0.0  # when to repeat its failed upload; 0: none has failed
    probe_s: float = inf  # when to probe its asynchronous replica; inf: as soon as it should have one
    stale_replica: str = ""  # as on record at that probe
    seals: Sequence[str] = ()  # the lasting ones at that probe
    unprotected: bool = False  # that probe found none
    alone: bool = False  # no other host answered for a new one
    uncopied: bool = False  # see `Volume.uncopied`
    committed: bool = False  # the store has newer data than its last stop
    uploading: bool = False
    aborted: bool = False  # this actor has aborted the running upload

    def update(self, disk: LocalDisk, now_s: float) -> None:
        if not is_doubtful(disk):
            self.doubted_s = inf
        elif not (self.doubted and self.listed and _state(self.listed) == _state(disk)):
            self.doubted_s = now_s
        self.upload_s = inf if disk.vm else min(self.upload_s, now_s + REST_S)
        self.listed = disk

    def probe_soon(self) -> None:
        if self.probe_s < inf:
            self.probe_s = 0.0

    @property
    def stays(self) -> bool:
        return bool(self.upload_s) and not self.uploading

    @property
    def doubted(self) -> bool:
        return self.doubted_s < inf


class VolumeManager(Actor):
    def __init__(self, world: World, quiet_s: float = QUIET_S) -> None:
        super().__init__(world)
        self._quiet_s = quiet_s
        self._disks: dict[str, _DiskState] = {}
        self._calls = Calls(world)
        self._releases = SealReleases(world, self._calls, self._look_again)
        self._repairs = Repairs()
        self._pinned: dict[str, set[str]] = {}  # VM -> the volumes of its action
        self._touched: set[str] = set()  # volumes whose action began or ended since the disks were listed
        self._slept: dict[str, dict[str, Volume]] = {}  # VM -> `Acquisition.slept`
        self._givers: dict[str, dict[str, str]] = {}  # VM -> volume -> the host whose disk it takes over
        self._at_work: dict[_StillAtWork, Timer] = {}
        self._seen: dict[str, tuple[object, float]] = {}  # volume -> its disks, when to read it again
        self._due: set[str] = set()
        self._arrivals: dict[str, dict[str, str]] = {}  # VM whose first upload runs -> its volumes' ids
        self._wanted: set[str] = set()  # ids of volumes in the trash that must be uploaded
        self._undoable: set[str] = set()  # volumes whose local trash may be purged for space
        self._failed: dict[str, str] = {}
        self._asking: list[tuple[str, CheckVolumes]] = []
        self._polling = self._stopped = self._emptying = False
        self._drive = DriveMeasured({})
        self._poll_s = inf
        self._timer: Timer | None = None
        world.send(HYPERVISOR, Subscribe())
        self._poll_in(0.0)

    def receive(self, message: Message, sender: str) -> None:
        # An acquisition may send a request to this same actor. Do not mistake that request for its answer.
        if self._stopped or (
            not isinstance(message, CheckVolumes | CreateDisks | _Forwarded | TakeDisk | CloneDisk)
            and self._calls.settle(message)
        ):
            return
        match message:
            case _Poll():
                self._poll_s = inf
                if not self._polling:
                    perform(self._poll())
                else:
                    self._poll_s = 0.0
            case DomainChanged(change=how) if how in _CHANGES:
                self._poll_in(0.0)
            case StopKeeping():
                self._stopped = True
            case VolumesChanged(records=records):
                for state in self._disks.values():
                    if state.listed and state.listed.vm and state.listed.volume in message.committed:
                        state.committed = True
                        state.probe_soon()
                self._due.update(self._seen if records else ())
                self._poll_in(0.0)
            case CheckVolumes():
                self._asking.append((sender, message))
                if message.call_id:
                    self._keep_waiting(_StillAtWork(sender, message.call_id))
                self._poll_in(0.0)
            case RepairDisk(disk=disk, image="") if disk not in self._disks or not self._disks[disk].stays:
                kind = ErrorKind.REFUSED if disk in self._disks else ErrorKind.NONE
                self.world.send(sender, Performed(message.call_id, False, "it is leaving its host", kind))
            case TakeDisk() | CloneDisk():
                perform(self._take_over(message, sender))
            case RevertDisk(dry_run=True):
                perform(self._check_revert(message, sender))
            case SealDisk() | RepairDisk() | StartScrub():
                perform(self._forward(message, sender))
            case CreateDisks():
                perform(self._create_disks(message, sender))
            case PrepareVolumes():
                perform(self._prepare(message, sender))
            case _StillAtWork() if message in self._at_work:
                self.world.send(message.asker, UnderWay(message.number))
                self._keep_waiting(message)
            case VolumesDone(vm=vm):
                for each in [vm] if vm else [*self._pinned]:
                    perform(self._done(each, failed=message.failed))
            case _:
                pass

    async def _check_revert(self, request: RevertDisk, sender: str) -> None:
        disk = self._disks.get(request.disk, _DiskState()).listed
        with suppress(LucError):
            if not disk or len(disk.seals) <= LEGACY_SEALS_MAX - 2 or await all_upgraded(self._calls):
                await self._forward(request, sender)
                return
        self.world.send(sender, Performed(request.call_id, False, "it has too many seals for 0.4.0"))

    async def _forward(self, request: _Forwarded, sender: str) -> None:
        if answer := await self._calls.reply(HYPERVISOR, lambda id_: replace(request, call_id=id_), STORE_S):
            self.world.send(sender, replace(answer, call_id=request.call_id))
        if isinstance(request, RepairDisk) and (state := self._disks.get(request.disk)):
            state.probe_soon()

    def _keep_waiting(self, asker: _StillAtWork) -> None:
        self._at_work[asker] = self.world.after(UNDER_WAY_S, asker)

    def _answer(self, sender: str, answer: VolumesPrepared | VolumesChecked | Performed) -> None:
        if timer := self._at_work.pop(_StillAtWork(sender, answer.call_id), None):
            timer.cancel()
        self.world.send(sender, answer)

    async def _take_over(self, request: TakeDisk | CloneDisk, sender: str) -> None:
        """Like a start, an action with the volume pinned; see `volumes.moves` and `volumes.clones`."""
        name, action = request.volume, _move_of(request.volume)
        if any(name in names for names in self._pinned.values()):
            self.world.send(sender, Performed(request.call_id, False, f"{display_name(name)} is in use"))
            return
        if isinstance(request, CloneDisk):  # a disk in the trash must stay open, and keep its unrecorded seal
            names, record = {name} if request.seal else {name, request.original}, partial(cloned, request)
        else:
            names, record = {name}, partial(taken_over, request)
        self._pinned[action] = names
        self._touched |= names
        self._keep_waiting(_StillAtWork(sender, request.call_id))
        answer = Performed(request.call_id, True)
        try:
            step = partial(record, self.world.node, self.world.random.randrange(2**40))
            volume = (await change(self._calls, name, step)).current
            assert volume
            await self._order(lambda call_id: replace(request, call_id=call_id, disk=volume.disk))
        except LucError as error:
            answer = Performed(request.call_id, False, error.in_full, error.kind)
        await self._done(action, failed=not answer.ok)
        self._answer(sender, answer)

    # --- Actions of the host actor ----------------------------------------------------------------------

    async def _prepare(self, request: PrepareVolumes, sender: str) -> None:
        spec = request.spec
        every = sources_of(spec, request.image)
        sources = {name: source for name, source in every.items() if name in (request.only or every)}
        names = {*sources, request.memory} - {""}
        self._pinned.setdefault(request.action, set()).update(names)
        self._touched.update(names)
        self._keep_waiting(_StillAtWork(sender, request.call_id))
        volumes: dict[str, Attachment] = {}
        while any(_move_of(name) in self._pinned for name in names):
            await self._calls.pause(POLLS.after(0.0))
        try:
            if request.purpose is Purpose.OPEN:
                opening = Acquisition(
                    self.world,
                    self._calls,
                    spec,
                    lambda _, how: self.world.send(sender, UnderWay(request.call_id, how)),
                )
                self._slept[request.action] = opening.slept
                if request.memory:
                    volumes = await opening.open_memory(request.memory, new=not sources)
                volumes |= await opening.open(sources)
                self._givers[request.action] = {
                    it: volumes[it].source for it in sources if volumes[it].source
                }
            else:
                for name in sources:
                    await change(self._calls, name, partial(_prepared, request, self.world.node))
            answer = VolumesPrepared(request.call_id, volumes)
        except LucError as error:
            answer = VolumesPrepared(request.call_id, error=error.in_full, kind=error.kind)
        self._answer(sender, answer)

    async def _create_disks(self, request: CreateDisks, sender: str) -> None:
        spec, sources = request.spec, sources_of(request.spec, LEFT)
        self._pinned.setdefault(spec.id, set()).update(sources)
        self._touched.update(sources)
        self._keep_waiting(_StillAtWork(sender, request.call_id))
        answer = Performed(request.call_id, True)
        try:
            volumes = await Acquisition(self.world, self._calls, spec, lambda *_: None).open(sources)
            await self._order(partial(CreateDisks, spec=spec, volumes=volumes))
        except LucError as error:
            answer = Performed(request.call_id, False, error=error.in_full)
        await self._done(spec.id, failed=not answer.ok)
        self._poll_in(0.0)
        self._answer(sender, answer)

    async def _done(self, vm: str, *, failed: bool) -> None:
        names, slept = self._pinned.pop(vm, set()), self._slept.pop(vm, {})
        self._touched |= names
        self._poll_in(0.0 if failed else SOON_S)
        givers = self._givers.pop(vm, {})
        if not failed:
            return
        self._due |= names
        for name, giver in givers.items():
            with suppress(LucError):  # the giver also reads the record by itself
                store = () if await all_upgraded(self._calls) else (name,)
                self.world.send(address(giver, VOLUME_MANAGER), CheckVolumes(0, (name,), store))
        for name, before in slept.items():
            with suppress(LucError):  # then its VM boots
                await change(self._calls, name, partial(_still_asleep, before))

    # --- Comparing disks and records --------------------------------------------------------------------

    def _poll_in(self, delay_s: float) -> None:
        if (due_s := self.world.now_s() + delay_s) < self._poll_s:
            self._poll_s = due_s
            if self._timer:
                self._timer.cancel()
            self._timer = self.world.after(delay_s, _Poll())

    def _look_again(self, name: str) -> None:
        self._due.add(name)
        self._poll_in(0.0)

    async def _poll(self) -> None:
        self._polling = True
        asking, self._asking = self._asking, []
        self._touched.clear()
        report: DisksListed | None = await self._calls.reply(HYPERVISOR, ListDisks, STORE_S)
        error = report.error if report else "its disk service does not answer"
        if report:
            report = replace(report, disks=tuple(map(self._with_risk, report.disks)))
        disks = report.disks if report and not error else ()
        questions = [question for _, question in asking]
        for question in questions:
            self._due.update(question.names)
            self._wanted.update({*question.store} - {*question.names})
        if report and not error:
            self._drive = _measured(report, {name for name, state in self._disks.items() if state.current})
            self.world.send(HOST, self._drive)
            self._track(report, [question for question in questions if question.evacuate])
            self._schedule_uploads(disks, questions)
            self._schedule_repairs(disks)
            self._releases.listed(disks)
            await self._compare(disks)
            self._releases.upload(disks, {seal for question in questions for seal in question.seals})
        else:  # an old reading of a full drive must not keep VMs away
            self._drive = replace(self._drive, room_mib=None)
            self.world.send(HOST, self._drive)
        for sender, question in (each for each in asking if each[1].call_id):
            mine = tuple(disk for disk in disks if question.everything or disk.volume in question.names)
            failed = self._failures(question.names, mine)
            replicas = report.replicas if report and question.everything else {}
            self._answer(sender, VolumesChecked(question.call_id, mine, failed, error, replicas))
        if any(self._disks[it.disk].crowded and it.volume in self._undoable for it in disks):
            spared = frozenset(it.disk for it in disks if not self._disks[it.disk].crowded)
            self.world.send(ENVIRONMENTS, TendVolumes(self.world.node, spared))
        self._polling = False
        if self._poll_s == 0.0:  # a scan fell due during this one
            self._poll_s = inf
            self._poll_in(0.0)
        elif error or self._due or any(self._disks[it.disk].doubted or _is_changing(it) for it in disks):
            self._poll_in(SOON_S)
        elif disks or self._drive.room_mib is not None:
            self._poll_in(self._quiet_s)

    def _failures(self, asked: Iterable[str], disks: tuple[LocalDisk, ...]) -> dict[str, str]:
        """The last errors of these volumes and disks, by volume or seal."""
        names = {*asked, *(disk.volume for disk in disks)}
        names -= {disk.volume for disk in disks if self._disks[disk.disk].uploading}  # this try may succeed
        failed = {name: why for name, why in self._failed.items() if name in names}
        unreleased = self._releases.failed
        for disk, seal in ((it, seal) for it in disks for seal in it.seals if seal in unreleased):
            failed[seal] = failed[disk.volume] = unreleased[seal]
        return failed

    def _track(self, report: DisksListed, evacuations: list[CheckVolumes]) -> None:
        listed, self._emptying = {disk.disk: disk for disk in report.disks}, bool(evacuations)
        for name in self._disks.keys() - listed.keys():
            if (gone := self._disks.pop(name)).uploading:
                self._disks[name] = _DiskState(uploading=True, aborted=gone.aborted)
        for name, disk in listed.items():
            state = self._disks.setdefault(name, _DiskState())
            state.update(disk, self.world.now_s())
            crowded = report.full if disk.pool_full is None else disk.pool_full
            if (
                evacuations
                or self.world.now_s() >= state.probe_s
                or (crowded and not state.crowded and not disk.vm)
            ):
                self._due.add(disk.volume)
            state.crowded = crowded
            state.evacuating |= any(_uploads(it, disk) for it in evacuations)

    def _schedule_uploads(self, disks: Iterable[LocalDisk], questions: list[CheckVolumes]) -> None:
        now_s = self.world.now_s()
        named = {name for question in questions for name in question.store}
        for disk in disks:
            state = self._disks[disk.disk]
            if disk.vm or not state.upload_s:
                continue
            asked = any(it.stopped and _uploads(it, disk) for it in questions) and not disk.is_redundant
            urgent = state.evacuating or asked or disk.volume in named
            rested = now_s >= state.upload_s
            if rested and not urgent and _may_copy(disk):
                state.upload_s = now_s + REST_S
                self._repairs.requested.add(disk.disk)
            elif urgent or (rested and not (disk.is_redundant or disk.stays_in_pools)):
                self._end_rest(disk)
            elif rested:
                state.upload_s = now_s + REST_S
                perform(self._probe_replica(disk))

    def _schedule_repairs(self, disks: Iterable[LocalDisk]) -> None:
        resting = [it for it in disks if self._disks[it.disk].current and self._disks[it.disk].upload_s]
        self._repairs.listed(resting, self.world.now_s())
        self._due.update(it.volume for it in resting if it.disk in self._repairs.due)

    def _end_rest(self, disk: LocalDisk) -> None:
        if state := self._disks.get(disk.disk):
            state.upload_s = 0.0
        self._due.add(disk.volume)

    async def _probe_replica(self, disk: LocalDisk) -> None:
        """A stopped disk sends no writes, so nothing else notices the loss of its replica."""
        with suppress(LucError):
            task = ImageTask(Verb.PROBE, disk.volume, fence=disk.disk)
            if (await change_image(self._calls, task)).images:
                self._repairs.unconfirmed.discard(disk.disk)
            else:
                self._repairs.unconfirmed.add(disk.disk)

    async def _probe_asynchronous(self, disk: LocalDisk) -> None:
        """The replica may be lost, or have become this disk, or the VM may have migrated to its host."""
        state, now_s = self._disks[disk.disk], self.world.now_s()
        state.probe_s, committed = (
            now_s + REST_S,
            state.committed or not (disk.unsaved_bytes or disk.restored),
        )
        try:
            seals = state.seals
            task = ImageTask(Verb.PROBE, disk.volume, BEHIND, disk.disk, seals[-1] if seals else "")
            found = await change_image(self._calls, task)
            if state.committed and seals:
                await change(self._calls, disk.volume, partial(Lineage.committed, disk=disk.disk))
            host = min({*found.images} - {self.world.node}, default="")
            missing = not host and bool(seals or not (committed or found.version))
            if missing and seals and not state.unprotected and _may_copy(disk):
                state.alone |= await count_hosts(self._calls, ()) == 1
                self._look_again(disk.volume)
            state.unprotected = missing and _may_copy(disk)
            if state.unprotected:
                self._repairs.requested.add(disk.disk)
                state.probe_s = min(state.probe_s, now_s + QUIET_S)
            elif not missing:
                state.stale_replica, state.alone = host, False
                self._repairs.requested.discard(disk.disk)
                step = partial(Lineage.with_stale_replica, disk=disk.disk, host=host, seals=seals)
                await change(
                    self._calls, disk.volume, step if host else partial(Lineage.committed, disk=disk.disk)
                )
        except LucError:
            state.probe_s = 0.0

    def _watch_asynchronous(self, volume: Volume | None, disk: LocalDisk, seals: list[str]) -> None:
        state = self._disks[disk.disk]
        if not (volume and volume.asynchronous and state.current and disk.vm and _is_copyable(disk)):
            state.probe_s, state.unprotected = inf, False
        elif disk.resyncing:
            state.probe_s = inf
        elif not self.world.now_s() < state.probe_s < inf or (state.stale_replica, state.seals) != (
            volume.stale_replica,
            seals,
        ):
            state.stale_replica, state.seals = volume.stale_replica, seals
            state.committed |= not (volume.has_local_seals or volume.has_unsealed_stop)  # as an uploaded seal
            perform(self._probe_asynchronous(disk))

    def _with_risk(self, disk: LocalDisk) -> LocalDisk:
        """A cluster of one host is not degraded."""
        state = self._disks.get(disk.disk)
        if state and state.uncopied and not disk.replicated:
            return replace(disk, at_risk=disk.at_risk or UNCOPIED)
        if not (state and state.unprotected and disk.vm) or (state.alone and not state.stale_replica):
            return disk
        return replace(disk, at_risk=disk.at_risk or "its asynchronous replica is missing")

    async def _copy(self, disk: LocalDisk) -> None:
        """Give an unreplicated disk a replica; see `moves.secure`."""
        upload = not await all_upgraded(self._calls)
        self._repairs.ordered(disk.disk, self.world.now_s())
        try:
            if not upload:
                await self._order(partial(RepairDisk, disk=disk.disk))
        except LucError as error:
            self._disks[disk.disk].alone = isinstance(error, Unreachable)
            upload = isinstance(error, Refused)
        if upload and disk.ended:
            self._end_rest(disk)
        elif not await all_upgraded(self._calls):
            self._releases.upload([disk], self._disks[disk.disk].seals)

    async def _repair(self, lineage: Lineage, disk: LocalDisk, task: Duty) -> None:
        self._repairs.ordered(disk.disk, self.world.now_s())
        volume = lineage.current
        if (
            task is Duty.REST
            and volume
            and volume.is_closed
            and disk.disk in (volume.disk, volume.former)  # a failed takeover leaves the former name
            and not lineage.busy
        ):
            try:
                await self._order(partial(RepairDisk, disk=disk.disk, other_site=volume.other_site))
            except LucError as error:
                text = f"{display_name(disk.volume)} gets no new replica: {error.message}"
                self.world.emit(EventKind.VOLUME_UNSAVED, disk.volume, text)

    async def _compare(self, disks: Iterable[LocalDisk]) -> None:
        now_s, by_name = self.world.now_s(), dict[str, list[LocalDisk]]()
        for disk in disks:
            by_name.setdefault(disk.volume, []).append(disk)
        pinned = {name for names in self._pinned.values() for name in names}
        work = []
        for name in sorted({*by_name, *self._seen, *self._due} - pinned):
            mine = by_name.get(name, [])
            state, (before, reread_s) = [*map(_state, mine)], self._seen.get(name, (None, 0.0))
            doubted = any(self._disks[disk.disk].doubted for disk in mine)
            if name in self._due or state != before or now_s >= reread_s or doubted:
                self._seen[name] = state, now_s + REREAD_S
                work.append(partial(self._reconcile, name, mine))
        await together(work, AT_ONCE)

    async def _reconcile(self, name: str, disks: list[LocalDisk]) -> None:
        self._due.discard(name)
        since_s = self.world.now_s() - SOON_S + 1e-6
        lasting = {disk.disk for disk in disks if self._disks[disk.disk].doubted_s <= since_s}
        try:
            lineage = await self._report(name, disks, lasting)
            if lineage.tasks and any(disk.ended or disk.left or disk.seals for disk in disks):
                await self._try_tasks(lineage)
            for disk in disks:
                await self._act(lineage, disk, lasting=disk.disk in lasting)
            if not disks:
                self._seen.pop(name, None)
                await finish_tasks(self._calls, lineage)
        except _Outdated:
            self._due.add(name)
        except LucError as error:
            self._due.add(name)
            self._failed[name] = error.message
        else:
            if not any(self._disks[disk.disk].retry_s for disk in disks):
                self._failed.pop(name, None)

    async def _try_tasks(self, lineage: Lineage) -> None:
        """Run pending store tasks, whose initiator may have failed. Errors must not block dropping a disk."""
        self._due.add(lineage.name)
        try:
            await finish_tasks(self._calls, lineage)
        except LucError:
            if lineage.busy:
                raise

    async def _report(self, name: str, disks: list[LocalDisk], lasting: set[str]) -> Lineage:
        """Write the disks into their record."""
        node, image = self.world.node, None
        seen: list[Lineage] = []
        unknown: set[LocalDisk] = set()

        def step(lineage: Lineage) -> Lineage:
            self._check_untouched(name)
            self._check_labels(lineage)
            if image and not unknown_disks(lineage, node, disks) <= unknown:
                raise _Outdated(name)
            seen.append(lineage)
            return reported(lineage, node, disks, lasting, image)

        lineage = await change(self._calls, name, step)
        before = seen[-1]
        if unknown := unknown_disks(lineage, node, disks):
            await self._relabel([disk for disk in disks if disk in unknown])
            image = (await look_up(self._calls, [name])).images[name]
            lineage = await change(self._calls, name, step)
        mine = [volume for volume in lineage.trash if node in volume.hosts]
        for volume in mine:
            was = before.find(volume.id)
            known = was and was.state is volume.state and node in was.hosts
            new = volume.state is VolumeState.ASIDE and not known
            if new and volume.is_unexpected:
                text = (
                    f"{display_name(name)} on {node} is in the trash; "
                    f"luc trash restore disk {volume.id} brings "
                    "it back"
                )
                self.world.emit(EventKind.VOLUME_SET_ASIDE, name, text, id=volume.id)
        self._undoable.discard(name)
        self._undoable.update(name for it in lineage.trash if it.undoable and lineage.disk_on(it, node))
        return lineage

    async def _relabel(self, unknown: list[LocalDisk]) -> None:
        """Give the disks of renamed volumes their new labels. Raises `_Outdated` if there were any."""
        if all(disk.vm and not token_of(disk.disk) for disk in unknown):
            return  # after an upgrade from 0.2.0, each VM would read all records
        lineages = (await read_lineages(self._calls)).values()
        new = {it: name for it in unknown if (name := name_of(it, self.world.node, lineages)) != it.volume}
        for disk, name in new.items():
            state = self._disks[disk.disk]
            state.aborted = state.uploading
            await self._order(partial(RelabelDisk, disk=disk.disk, volume=name))
        if new:
            raise _Outdated("")

    def _check_labels(self, lineage: Lineage) -> None:
        """A disk that still has its label from before a rename must not be reported as missing."""
        own = (name for it in lineage.volumes if self.world.node in it.hosts for name in (it.disk, it.former))
        for disk in (self._disks[name].listed for name in own if name in self._disks):
            if disk and disk.volume != lineage.name and not (disk.fresh or disk.arriving):
                self._due.add(disk.volume)
                raise OperationFailed(why) if (why := self._failed.get(disk.volume)) else _Outdated("")

    def _check_untouched(self, name: str) -> None:
        if name in self._touched:
            raise _Outdated(name)

    async def _act(self, lineage: Lineage, disk: LocalDisk, *, lasting: bool) -> None:
        node, name = self.world.node, lineage.name
        self._check_untouched(name)
        volume = lineage.of_disk(disk.disk, node)
        state = self._disks[disk.disk]
        state.current = volume is not None and not volume.why
        if state.uncopied != bool(volume and state.current and volume.uncopied):
            state.uncopied = not state.uncopied
            self._look_again(name)
        if volume and volume.recovering and state.current:
            await self._reclaim(lineage, volume, disk)
            return
        if self._releases.revert(lineage, disk):
            self._due.add(name)
            return
        wanted = state.evacuating or (volume is not None and volume.id in self._wanted)
        if volume and volume is lineage.spare:
            wanted |= state.crowded or self._emptying
        elif state.current:
            wanted |= state.upload_s == 0.0
        if volume and volume.came_from and not volume.why and _needs_first_upload(disk):
            self._due.add(name)
            if disk.vm not in self._arrivals:
                perform(self._store_arrival(disk.vm))
            self._arrivals[disk.vm][name] = volume.id
        task = duty(lineage, node, disk, lasting=lasting, wanted=wanted)
        leaves = task in (Duty.STORE, Duty.DROP, Duty.RELEASE)
        if disk.seals and self._releases.tend(lineage, disk, leaves=leaves):
            self._due.add(name)
            task = Duty.NOTHING if leaves else task
        plain = volume and state.current and not (volume.replicated and disk.replicated)
        is_owed = volume and volume.asynchronous and disk.vm and _may_copy(disk)
        self._watch_asynchronous(volume, disk, lineage.lasting_seals(disk))
        if disk.disk in self._repairs.due and plain and (is_owed or task is Duty.REST) and not lineage.busy:
            await self._copy(disk)
        elif disk.disk in self._repairs.due:
            await self._repair(lineage, disk, task)
        elif task is Duty.REST and disk.disk in self._repairs.finished:
            task = Duty.CLOSE
        if task is Duty.CLOSE and disk.ended and self._releases.is_reading(lineage, disk):
            task = Duty.NOTHING
        if task is not Duty.STORE:
            state.retry_s = 0.0
        if task in (Duty.CLOSE, Duty.DROP):
            state.aborted = state.uploading
        match task:
            case Duty.END_VM:
                self.world.emit(
                    EventKind.VM_FENCED,
                    disk.vm,
                    f"{display_name(name)} was moved to the trash meanwhile: the VM stops here",
                )
                end_here(self.world, self._calls, disk.vm)
                self._due.add(name)
            case Duty.CLOSE:
                await self._order(partial(CloseDisk, disk=disk.disk))
            case Duty.DROP | Duty.RELEASE:
                await self._order(partial(DropDisk, disk=disk.disk, left=task is Duty.RELEASE))
                self._due.add(name)
            case Duty.ASK if volume:
                self._due.add(name)
                for host in volume.hosts[volume.hosts.index(node) + 1 :]:
                    self.world.send(address(host, VOLUME_MANAGER), CheckVolumes(0, (name,)))
            case Duty.STORE if volume and not state.uploading:
                blocked = lineage.tasks if volume.why else lineage.busy
                if blocked or self.world.now_s() < state.retry_s:
                    self._due.add(name)
                else:
                    perform(self._store(name, volume, disk.disk, lineage.image_of(volume)))
            case _:
                pass

    async def _reclaim(self, lineage: Lineage, volume: Volume, disk: LocalDisk) -> None:
        def done(now: Lineage) -> Lineage:
            same = now.current and now.current.disk == volume.disk
            return now.with_current(recovering=False, former="", replicated=disk.replicated) if same else now

        self._due.add(lineage.name)
        await finish_tasks(self._calls, lineage)
        await self._order(partial(ReclaimDisk, disk=volume.disk, former=disk.disk))
        await change(self._calls, lineage.name, done)

    async def _order(self, order: Callable[[int], Message]) -> None:
        answer: Performed | None = await self._calls.reply(HYPERVISOR, order, STORE_S)
        if answer is None:
            raise Unreachable("its disk service does not answer")
        if not answer.ok:
            raise from_wire(answer.kind, answer.error)
        self._poll_in(0.0)

    async def _store_arrival(self, vm: str) -> None:
        """Upload the disks of a VM that came from another site. A later scan repeats a failed upload."""
        ids = self._arrivals[vm] = {}

        def step(lineage: Lineage) -> Lineage:
            same = lineage.current and lineage.current.id == ids[lineage.name]
            return lineage.with_current(came_from="") if same else lineage

        answer: Executed | None = await self._calls.reply(HOST, partial(Checkpoint, vm=vm), STORE_S)
        if answer and answer.ok:
            with suppress(LucError):
                for name in sorted(ids.keys() & {vm, *(image.partition("@")[0] for image in answer.images)}):
                    await change(self._calls, name, step)
        elif answer and answer.kind is not ErrorKind.REFUSED:
            text = f"{display_name(vm)} is only on {self.world.node}: {answer.error}"
            self.world.emit(EventKind.VOLUME_UNSAVED, vm, text)
        await self._calls.pause(SOON_S if answer and answer.ok else QUIET_S)
        del self._arrivals[vm]

    async def _store(self, name: str, volume: Volume, disk: str, image: str) -> None:
        node = self.world.node
        self._disks[disk].uploading = True
        answer: DiskStored | None = await self._calls.reply(
            HYPERVISOR, partial(StoreDisk, disk=disk, image=image), STORE_S
        )

        def step(lineage: Lineage) -> Lineage:
            assert answer
            now = lineage.of_disk(disk, node)
            pinned = any(name in names for names in self._pinned.values())
            same = now and (now.id, now.disk, lineage.image_of(now)) == (volume.id, volume.disk, image)
            if now is None or not same or pinned or node not in now.hosts:
                return lineage
            if now.state is VolumeState.DELETED:  # its image may have come after it was removed
                return lineage.delete(now)
            if answer.superseded:
                return lineage.fork(Why.LOST).put(now.off_hosts("untrack", version=0))
            return lineage.stored(now, disk, answer.version)

        try:
            if answer is None or answer.error:
                raise OperationFailed(answer.error if answer else "its disk service does not answer")
            await change(self._calls, name, step)
        except LucError as error:
            # A VM that starts again with the disk ends its upload, too, here or on another host.
            ended = self._disks[disk].aborted or any(name in names for names in self._pinned.values())
            with suppress(LucError):
                now = (await read_lineage(self._calls, name)).find(volume.id)
                ended |= now is not None and now.disk != volume.disk
            if not ended:
                if not self._disks[disk].retry_s and not volume.why:
                    text = f"{display_name(name)} is only on {node}: {error.message}"
                    self.world.emit(EventKind.VOLUME_UNSAVED, name, text)
                self._failed[name] = error.message
                self._disks[disk].retry_s = self.world.now_s() + SOON_S
        else:
            self._wanted.discard(volume.id)
            self._disks[disk].retry_s = 0.0
        self._disks[disk].uploading = self._disks[disk].aborted = False
        self._touched.add(name)
        self._due.add(name)
        self._poll_in(0.0)


def _move_of(volume: str) -> str:
    return f"move of {volume}"


def _state(disk: LocalDisk) -> object:
    """The part of a disk's state that affects its volume record."""
    return replace(
        disk,
        progress="",
        at_risk="",
        caveat=UNSET,
        unsaved_bytes=disk.unsaved_bytes.bit_length(),
        local_bytes=0,
        sealed_bytes=0,
    )


def _uploads(question: CheckVolumes, disk: LocalDisk) -> bool:
    """Whether a request to empty this host uploads the disk."""
    return not question.pooled or (disk.ended and not disk.stays_in_pools)


def _may_copy(disk: LocalDisk) -> bool:
    """Whether a replica would add a copy to an unreplicated disk."""
    return _is_copyable(disk) and bool(disk.unsaved_bytes or disk.seals)


def _is_copyable(disk: LocalDisk) -> bool:
    return disk.whole and not (disk.replicated or disk.fresh or disk.left or disk.unavailable)


def _needs_first_upload(disk: LocalDisk) -> bool:
    return bool(disk.vm) and not (disk.replicated or disk.asleep or disk.left or disk.arriving)


def _is_changing(disk: LocalDisk) -> bool:
    return not disk.whole or bool(disk.vm and is_temporary(disk.at_risk, disk.caveat))


def _measured(report: DisksListed, current: Container[str]) -> DriveMeasured:
    disk_mib: dict[str, int] = {}
    replica_mib: dict[str, dict[str, int]] = {}
    degraded: dict[str, LocalDisk] = {}
    coming_bytes = 0
    unfetched_mib: dict[str, int] = {}
    pool_mib: dict[str, dict[str, int]] = {}
    for disk in report.disks:
        if disk.vm and not (disk.arriving or disk.left or memory_seal(disk.volume)):
            disk_mib[disk.vm] = disk_mib.get(disk.vm, 0) + (disk.moved_bytes >> 20)
            if disk.replica:
                there = replica_mib.setdefault(disk.vm, {})
                there[disk.replica] = there.get(disk.replica, 0) + (disk.moved_bytes >> 20)
            earlier = degraded.get(disk.vm)
            if disk.at_risk and not (earlier and is_temporary(earlier.at_risk, earlier.caveat)):
                degraded[disk.vm] = disk
            elif disk.fetch_error and not earlier:
                degraded[disk.vm] = replace(disk, at_risk=f"its disk is incomplete: {disk.fetch_error}")
            if disk.pool != DEFAULT_POOL:
                pools = pool_mib.setdefault(disk.vm, {})
                pools[disk.pool] = pools.get(disk.pool, 0) + (disk.moved_bytes >> 20)
                if not (disk.whole or disk.shared):
                    left_mib = (disk.moved_bytes - disk.local_bytes) >> 20
                    unfetched_mib[disk.pool] = unfetched_mib.get(disk.pool, 0) + left_mib
            elif not disk.whole:
                coming_bytes += disk.moved_bytes - disk.local_bytes
    available_mib = None if report.room_bytes is None else max(report.room_bytes - coming_bytes, 0) >> 20
    stopped = {
        it.volume: it.at_risk for it in report.disks if it.at_risk and it.disk in current and not it.vm
    }
    return DriveMeasured(
        disk_mib,
        available_mib,
        replica_mib,
        {vm: disk.at_risk for vm, disk in degraded.items()},
        stopped,
        pool_mib,
        _failing_over(report),
        unfetched_mib,
        {vm: disk.caveat for vm, disk in degraded.items() if disk.caveat},
        {it.volume: it.scrub for it in report.disks if it.scrub and it.disk in current and not it.left},
    )


def _failing_over(report: DisksListed) -> dict[str, str]:
    """The VMs with `restart` that have lost a pool, but no data. The promotion checks the replica again."""
    failed = [it for it in report.disks if it.unavailable and it.vm and not (it.left or it.arriving)]
    unsafe = {it.vm for it in failed if not (it.fresh or it.replica or (it.replicated and not it.served))}
    unsafe |= {it.vm for it in failed if it.awaited}
    return {it.vm: it.unavailable for it in failed if it.leased and not it.asleep and it.vm not in unsafe}


def _prepared(request: PrepareVolumes, node: str, lineage: Lineage) -> Lineage:
    """Update a volume's record before its VM resumes on this host or migrates."""
    lineage = lineage.claimed()
    volume = lineage.current
    if request.purpose is Purpose.RESUME and volume and volume.hosts and node not in volume.hosts:
        raise Refused(
            f"{display_name(lineage.name)} is on {volume.hosts[-1]} by now", hint="luc disk ls shows it"
        )
    if volume is None or volume.state is not VolumeState.OPEN:
        return lineage
    if request.purpose is Purpose.RESUME:
        return lineage.put(replace(volume, asleep=False, slept=(), maybe_slept=()))
    before = dict.fromkeys(host for host in (*volume.hosts, request.source) if host != node)
    return lineage.put(replace(volume, hosts=(*before, node)))


def _still_asleep(before: Volume, lineage: Lineage) -> Lineage:
    volume = lineage.current
    if not (volume and volume.disk == before.disk):
        return lineage
    return lineage.put(replace(volume, asleep=before.asleep, slept=before.slept))
