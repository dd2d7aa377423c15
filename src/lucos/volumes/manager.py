"""The volume manager of a host: reconciles the host's disks with their records.

No other actor requests the upload or deletion of a disk. A volume is skipped while the host actor runs an
action on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Actor, Answer, Calls, Message, Reminder, Timer, UnderWay, World, address, perform
from lucos.actors.cargo import CargoResult, CargoStep, CreateCargoDisk
from lucos.actors.conversation import together
from lucos.actors.disks import (
    Attachment,
    CloneDisk,
    CloseDisk,
    CreateDisks,
    DisksListed,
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
    TakeDisk,
    Verb,
)
from lucos.actors.ports import HYPERVISOR, LEFT, DomainChanged, Performed, Subscribe
from lucos.common.errors import ErrorKind, LucError, OperationFailed, Refused, Unreachable, from_wire
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.redundancy import is_temporary
from lucos.model.vm.volume import LEGACY_SEALS_MAX, token_of
from lucos.registry.releases import all_sites_upgraded, all_upgraded
from lucos.resources.messages import (
    ENVIRONMENTS,
    HOST,
    VOLUME_MANAGER,
    DriveMeasured,
    EndVm,
    PrepareVolumes,
    Purpose,
    VolumesChanged,
    VolumesDone,
    VolumesPrepared,
)
from lucos.volumes.acquisition import Acquisition, sources_of
from lucos.volumes.asynchronous import ReplicaWatch, may_copy
from lucos.volumes.cargo import with_cargo_disk
from lucos.volumes.clones import cloned
from lucos.volumes.drive_report import measured
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.messages import CheckVolumes, StopKeeping, TendVolumes, VolumesChecked
from lucos.volumes.moves import taken_over
from lucos.volumes.records import AT_ONCE, STORE_S, change, change_image, finish_tasks, look_up, read_lineages
from lucos.volumes.renaming import name_of
from lucos.volumes.repairs import Repairs
from lucos.volumes.reports import Duty, duty, is_doubtful, reported, unknown_disks
from lucos.volumes.safety import UNCOPIED
from lucos.volumes.seal_releases import SealReleases
from lucos.volumes.settings import QUIET_S, REREAD_S, REST_S, SOON_S
from lucos.volumes.transfers import POLLS
from lucos.volumes.uploads import Uploads

UNDER_WAY_S = 10.0
VOLUMES_TAG, VOLUMES_FORMAT = "volumes", "2"
"""A membership tag. A host of 0.4.0 takes a host without it for an older one, and makes no seals."""
_Forwarded = SealDisk | RevertDisk | RepairDisk | StartScrub
_NewDisk = TakeDisk | CloneDisk | CreateCargoDisk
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
class _Action:
    pinned: set[str] = field(default_factory=set)  # volumes
    slept: dict[str, Volume] = field(default_factory=dict)  # see `Acquisition.slept`
    givers: dict[str, str] = field(default_factory=dict)  # volume -> the host whose disk it takes over


@dataclass
class _DiskState:
    """What the manager remembers of a disk between scans."""

    listed: LocalDisk
    replica: ReplicaWatch
    current: bool = False  # it is not in the trash
    uncopied: bool = False  # see `Volume.uncopied`
    crowded: bool = False  # its drive is nearly full
    doubted_s: float = inf  # since when it has been doubtful and unchanged
    evacuating: bool = False  # an evacuation must upload it
    upload_s: float = inf  # when to upload it; 0: due; inf: a VM uses it

    def update(self, disk: LocalDisk, now_s: float) -> None:
        if not is_doubtful(disk):
            self.doubted_s = inf
        elif not (self.doubted and _state(self.listed) == _state(disk)):
            self.doubted_s = now_s
        self.upload_s = inf if disk.vm else min(self.upload_s, now_s + REST_S)
        self.listed = disk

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
        self._uploads = Uploads(world, self._calls, self._is_pinned, self._upload_ended)
        self._actions: dict[str, _Action] = {}  # by VM, or by `_move_of` a volume
        self._touched: set[str] = set()  # volumes whose action began or ended since the disks were listed
        self._at_work: dict[_StillAtWork, Timer] = {}
        self._seen: dict[str, tuple[object, float]] = {}  # volume -> its disks, when to read it again
        self._due: set[str] = set()
        self._undoable: set[str] = set()  # volumes whose local trash may be purged for space
        self._failed: dict[str, str] = {}
        self._asking: list[tuple[str, CheckVolumes]] = []
        self._polling = self._stopped = self._emptying = self._all_upgraded = False
        self._drive = DriveMeasured({})
        self._poll_s = inf
        self._timer: Timer | None = None
        world.send(HYPERVISOR, Subscribe())
        self._poll_in(0.0)

    def receive(self, message: Message, sender: str) -> None:
        # An acquisition may send a request to this same actor. Do not mistake that request for its answer.
        if self._stopped or (
            not isinstance(message, CheckVolumes | CreateDisks | CargoStep | _Forwarded | _NewDisk)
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
                    if state.listed.vm and state.listed.volume in message.committed:
                        state.replica.probe_soon(committed=True)
                self._due.update(self._seen if records else ())
                self._poll_in(0.0)
            case CheckVolumes():
                self._asking.append((sender, message))
                if message.call_id:
                    self._keep_waiting(_StillAtWork(sender, message.call_id))
                self._poll_in(0.0)
            case RepairDisk(disk=disk, image="") if not self._stays(disk):
                kind = ErrorKind.REFUSED if disk in self._disks else ErrorKind.NONE
                self.world.send(sender, Performed(message.call_id, False, "it is leaving its host", kind))
            case CargoStep():
                perform(self._carry(message, sender))
            case TakeDisk() | CloneDisk() | CreateCargoDisk():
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
                for each in [vm] if vm else [*self._actions]:
                    perform(self._done(each, failed=message.failed))
            case _:
                pass

    async def _check_revert(self, request: RevertDisk, sender: str) -> None:
        seals = state.listed.seals if (state := self._disks.get(request.disk)) else ()
        with suppress(LucError):
            if len(seals) <= LEGACY_SEALS_MAX - 2 or await all_upgraded(self._calls):
                await self._forward(request, sender)
                return
        self.world.send(sender, Performed(request.call_id, False, "it has too many seals for 0.4.0"))

    async def _forward(self, request: _Forwarded, sender: str) -> None:
        if answer := await self._calls.reply(HYPERVISOR, lambda id_: replace(request, call_id=id_), STORE_S):
            self.world.send(sender, replace(answer, call_id=request.call_id))
        if isinstance(request, RepairDisk) and (state := self._disks.get(request.disk)):
            state.replica.probe_soon()

    async def _carry(self, request: CargoStep, sender: str) -> None:
        self._keep_waiting(_StillAtWork(sender, request.call_id))
        result: CargoResult | None = await self._calls.reply(
            HYPERVISOR, lambda call_id: replace(request, call_id=call_id), STORE_S
        )
        result = result or CargoResult.of_error(0, Unreachable("its disk service does not answer"))
        self._answer(sender, replace(result, call_id=request.call_id))

    def _stays(self, disk: str) -> bool:
        return disk in self._disks and self._disks[disk].upload_s > 0.0 and disk not in self._uploads.running

    def _keep_waiting(self, asker: _StillAtWork) -> None:
        self._at_work[asker] = self.world.after(UNDER_WAY_S, asker)

    def _answer(self, sender: str, answer: Answer) -> None:
        if timer := self._at_work.pop(_StillAtWork(sender, answer.call_id), None):
            timer.cancel()
        self.world.send(sender, answer)

    async def _take_over(self, request: _NewDisk, sender: str) -> None:
        """Like a start, an action with the volume pinned; see `volumes.moves` and `volumes.clones`."""
        name, action = request.volume, _move_of(request.volume)
        if self._is_pinned(name):
            self.world.send(sender, Performed(request.call_id, False, f"{display_name(name)} is in use"))
            return
        if isinstance(request, CloneDisk):  # a disk in the trash must stay open, and keep its unrecorded seal
            names, record = {name} if request.seal else {name, request.original}, partial(cloned, request)
        elif isinstance(request, CreateCargoDisk):
            names, record = {name}, partial(with_cargo_disk, request)
        else:
            names, record = {name}, partial(taken_over, request)
        self._begin(action, names, _StillAtWork(sender, request.call_id))
        answer = Performed(request.call_id, True)
        try:
            step = partial(record, self.world.node, self.world.random.randrange(2**40))
            volume = (lineage := await change(self._calls, name, step)).current
            if isinstance(request, CreateCargoDisk):
                volume = lineage.trash[-1]
                request = replace(request, image=volume.image)
            assert volume
            await self._order(lambda call_id: replace(request, call_id=call_id, disk=volume.disk))
        except LucError as error:
            answer = Performed(request.call_id, False, error.in_full, error.kind)
        await self._done(action, failed=not answer.ok)
        self._answer(sender, answer)

    # --- Actions of the host actor ----------------------------------------------------------------------

    def _begin(self, key: str, names: Collection[str], asker: _StillAtWork) -> _Action:
        (action := self._actions.setdefault(key, _Action())).pinned.update(names)
        self._touched.update(names)
        self._keep_waiting(asker)
        return action

    def _is_pinned(self, name: str) -> bool:
        return any(name in action.pinned for action in self._actions.values())

    async def _prepare(self, request: PrepareVolumes, sender: str) -> None:
        spec = request.spec
        every = sources_of(spec, request.image)
        sources = {name: source for name, source in every.items() if name in (request.only or every)}
        names = {*sources, request.memory} - {""}
        action = self._begin(request.action, names, _StillAtWork(sender, request.call_id))
        volumes: dict[str, Attachment] = {}
        while any(_move_of(name) in self._actions for name in names):
            await self._calls.pause(POLLS.after(0.0))
        try:
            if request.purpose is Purpose.OPEN:
                opening = Acquisition(
                    self.world,
                    self._calls,
                    spec,
                    lambda _, how: self.world.send(sender, UnderWay(request.call_id, how)),
                )
                action.slept = opening.slept
                self._all_upgraded = self._all_upgraded or await all_sites_upgraded(self._calls)
                if request.memory:
                    volumes = await opening.open_memory(request.memory, new=not sources)
                volumes |= await opening.open(sources)
                if not self._all_upgraded:  # 0.4.0 cannot load memory that has a generation ID
                    volumes = {name: replace(it, generation_share="") for name, it in volumes.items()}
                action.givers = {it: volumes[it].source for it in sources if volumes[it].source}
            else:
                for name in sources:
                    await change(self._calls, name, partial(_prepared, request, self.world.node))
            answer = VolumesPrepared(request.call_id, volumes)
        except LucError as error:
            answer = VolumesPrepared(request.call_id, error=error.in_full, kind=error.kind)
        self._answer(sender, answer)

    async def _create_disks(self, request: CreateDisks, sender: str) -> None:
        spec, sources = request.spec, sources_of(request.spec, LEFT)
        self._begin(spec.id, sources, _StillAtWork(sender, request.call_id))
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
        action = self._actions.pop(vm, _Action())
        self._touched |= action.pinned
        self._poll_in(0.0 if failed else SOON_S)
        if not failed:
            return
        self._due |= action.pinned
        for name, giver in action.givers.items():
            with suppress(LucError):  # the giver also reads the record by itself
                store = () if await all_upgraded(self._calls) else (name,)
                self.world.send(address(giver, VOLUME_MANAGER), CheckVolumes(0, (name,), store))
        for name, before in action.slept.items():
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

    def _upload_ended(self, name: str) -> None:
        self._touched.add(name)
        self._look_again(name)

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
            self._uploads.wanted.update({*question.store} - {*question.names})
        if report and not error:
            self._drive = measured(report, {name for name, state in self._disks.items() if state.current})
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
        names -= {it.volume for it in disks if it.disk in self._uploads.running}  # this try may succeed
        unstored = self._uploads.failures
        failed = {it.volume: unstored[it.disk][0] for it in disks if it.disk in unstored} | self._failed
        failed = {name: why for name, why in failed.items() if name in names}
        unreleased = self._releases.failed
        for disk, seal in ((it, seal) for it in disks for seal in it.seals if seal in unreleased):
            failed[seal] = failed[disk.volume] = unreleased[seal]
        return failed

    def _track(self, report: DisksListed, evacuations: list[CheckVolumes]) -> None:
        before, self._disks, self._emptying = self._disks, {}, bool(evacuations)
        now_s = self.world.now_s()
        for disk in report.disks:
            state = self._disks[disk.disk] = before.get(disk.disk) or _DiskState(
                disk, ReplicaWatch(self.world, self._calls, self._repairs, self._look_again)
            )
            state.update(disk, now_s)
            crowded = report.full if disk.pool_full is None else disk.pool_full
            if evacuations or now_s >= state.replica.probe_s or (crowded and not (state.crowded or disk.vm)):
                self._due.add(disk.volume)
            state.crowded = crowded
            state.evacuating |= any(_uploads(it, disk) for it in evacuations)
        for name in self._uploads.failures.keys() - self._disks.keys():
            del self._uploads.failures[name]

    def _schedule_uploads(self, disks: Iterable[LocalDisk], questions: list[CheckVolumes]) -> None:
        now_s = self.world.now_s()
        named = {name for question in questions for name in question.store}
        for disk in disks:
            state = self._disks[disk.disk]
            if disk.vm or not state.upload_s:
                continue
            asked = any(it.stopped and _uploads(it, disk) for it in questions) and not disk.is_redundant
            if state.evacuating or asked or disk.volume in named:
                self._end_rest(disk)
            elif now_s >= state.upload_s:
                state.upload_s = now_s + REST_S
                if may_copy(disk):
                    self._repairs.requested.add(disk.disk)
                elif disk.is_redundant or disk.stays_in_pools:
                    perform(self._probe_replica(disk))
                else:
                    self._end_rest(disk)

    def _schedule_repairs(self, disks: Iterable[LocalDisk]) -> None:
        resting = [it for it in disks if self._disks[it.disk].current and self._disks[it.disk].upload_s]
        self._repairs.listed(resting, self.world.now_s())
        self._due.update(it.volume for it in resting if it.disk in self._repairs.due)

    def _end_rest(self, disk: LocalDisk) -> None:
        self._disks[disk.disk].upload_s = 0.0
        self._due.add(disk.volume)

    async def _probe_replica(self, disk: LocalDisk) -> None:
        """A stopped disk sends no writes, so nothing else notices the loss of its replica."""
        with suppress(LucError):
            task = ImageTask(Verb.PROBE, disk.volume, fence=disk.disk)
            if (await change_image(self._calls, task)).images:
                self._repairs.unconfirmed.discard(disk.disk)
            else:
                self._repairs.unconfirmed.add(disk.disk)

    def _with_risk(self, disk: LocalDisk) -> LocalDisk:
        state = self._disks.get(disk.disk)
        if state and state.uncopied and not disk.replicated:
            return replace(disk, at_risk=disk.at_risk or UNCOPIED)
        return replace(disk, at_risk=disk.at_risk or state.replica.risk) if state and disk.vm else disk

    async def _repair(self, lineage: Lineage, volume: Volume | None, disk: LocalDisk, *, rests: bool) -> None:
        if not volume or volume.why or lineage.busy:
            return
        if not (volume.replicated and disk.replicated):
            if rests or (volume.asynchronous and disk.vm and may_copy(disk)):
                await self._copy(disk)
        # A failed takeover leaves the former name.
        elif rests and volume.is_closed and disk.disk in (volume.disk, volume.former):
            try:
                await self._order(partial(RepairDisk, disk=disk.disk, other_site=volume.other_site))
            except LucError as error:
                text = f"{display_name(disk.volume)} gets no new replica: {error.message}"
                self.world.emit(EventKind.VOLUME_UNSAVED, disk.volume, text)

    async def _copy(self, disk: LocalDisk) -> None:
        """Give an unreplicated disk a replica; see `moves.secure`."""
        watch = self._disks[disk.disk].replica
        if await all_upgraded(self._calls):
            try:
                await self._order(partial(RepairDisk, disk=disk.disk))
            except LucError as error:
                watch.alone = isinstance(error, Unreachable)
                if isinstance(error, Refused) and disk.ended:
                    self._end_rest(disk)
        elif disk.ended:
            self._end_rest(disk)
        else:
            self._releases.upload([disk], watch.seals)

    async def _compare(self, disks: Iterable[LocalDisk]) -> None:
        now_s, by_name = self.world.now_s(), dict[str, list[LocalDisk]]()
        for disk in disks:
            by_name.setdefault(disk.volume, []).append(disk)
        pinned = {name for action in self._actions.values() for name in action.pinned}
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
            self._uploads.expect_abort(disk.disk)
            await self._order(partial(RelabelDisk, disk=disk.disk, volume=name))
        if new:
            raise _Outdated("")

    def _check_labels(self, lineage: Lineage) -> None:
        """A disk that still has its label from before a rename must not be reported as missing."""
        own = (name for it in lineage.volumes if self.world.node in it.hosts for name in (it.disk, it.former))
        for disk in (self._disks[name].listed for name in own if name in self._disks):
            if disk.volume != lineage.name and not (disk.fresh or disk.arriving):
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
        wanted = state.evacuating or (volume is not None and volume.id in self._uploads.wanted)
        if volume and volume is lineage.spare:
            wanted |= state.crowded or self._emptying
        elif state.current:
            wanted |= state.upload_s == 0.0
        if volume and self._uploads.tend_arrival(volume, disk):
            self._due.add(name)
        task = duty(lineage, node, disk, lasting=lasting, wanted=wanted)
        leaves = task in (Duty.STORE, Duty.DROP, Duty.RELEASE)
        if disk.seals and await self._releases.tend(lineage, disk, leaves=leaves):
            self._due.add(name)
            task = Duty.NOTHING if leaves else task
        state.replica.tend(volume, disk, lineage.lasting_seals(disk))
        if disk.disk in self._repairs.due:
            await self._repair(lineage, volume, disk, rests=task is Duty.REST)
            self._repairs.ordered(disk.disk, self.world.now_s())
        elif task is Duty.REST and disk.disk in self._repairs.finished:
            task = Duty.CLOSE
        if task is Duty.CLOSE and disk.ended and self._releases.is_reading(lineage, disk):
            task = Duty.NOTHING
        await self._carry_out(task, lineage, volume, disk)

    async def _carry_out(self, task: Duty, lineage: Lineage, volume: Volume | None, disk: LocalDisk) -> None:
        node, name = self.world.node, lineage.name
        if task is not Duty.STORE:
            self._uploads.failures.pop(disk.disk, None)
        if task in (Duty.CLOSE, Duty.DROP):
            self._uploads.expect_abort(disk.disk)
        match task:
            case Duty.END_VM:
                self.world.emit(
                    EventKind.VM_FENCED,
                    disk.vm,
                    f"{display_name(name)} was moved to the trash meanwhile: the VM stops here",
                )
                self.world.send(HOST, EndVm(disk.vm))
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
            case Duty.STORE if volume:
                if not self._uploads.start(lineage, volume, disk.disk):
                    self._due.add(name)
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


def _is_changing(disk: LocalDisk) -> bool:
    return not disk.whole or bool(disk.vm and is_temporary(disk.at_risk, disk.caveat))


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
