"""The volume manager's part of seals: has layers released from this host, and disks reverted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from lucos.actors import Calls, Message, World, address, perform
from lucos.actors.disks import CloseDisk, LocalDisk, ReleaseSeal, RevertDisk
from lucos.actors.ports import HYPERVISOR, Performed
from lucos.common.errors import LucError, OperationFailed
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.messages import ANSWER_S, CheckVolumes, VolumesChecked
from lucos.volumes.records import STORE_S, change, read_lineage
from lucos.volumes.seals import stale_holder

RETRY_S = 5.0

_Work = Callable[[LocalDisk, str], Awaitable[None]]


class SealReleases:
    """`changed` is called with a volume's name when a release has ended."""

    def __init__(self, world: World, calls: Calls, changed: Callable[[str], None]) -> None:
        self._world = world
        self._calls = calls
        self._changed = changed
        self._running: dict[str, str] = {}  # disk -> seal
        self._reverting: dict[str, str] = {}  # disk -> the seal that it must keep
        self._closing: set[str] = set()  # disks that are being closed, to abort an upload
        self._disks: Sequence[LocalDisk] = ()
        self._failures: dict[str, tuple[str, float]] = {}  # seal -> why, when to try again

    @property
    def failed(self) -> dict[str, str]:
        """By seal: why its last release has failed, unless another is running."""
        running = {*self._running.values()}
        return {seal: why for seal, (why, _) in self._failures.items() if seal not in running}

    def listed(self, disks: Sequence[LocalDisk]) -> None:
        """Take note of all disks."""
        self._disks = disks
        self._reverting = {it.disk: self._reverting[it.disk] for it in disks if it.disk in self._reverting}
        here = {seal for disk in disks for seal in disk.seals}
        self._failures = {seal: failure for seal, failure in self._failures.items() if seal in here}

    def upload(self, disks: Sequence[LocalDisk], wanted: Collection[str]) -> None:
        """Upload the seals that commands wait for."""
        for disk in disks:
            self._start(disk, [seal for seal in disk.seals if seal in wanted], self._release)

    def revert(self, lineage: Lineage, disk: LocalDisk) -> bool:
        """Continue the disk's revert. Returns whether one is unfinished."""
        volume = lineage.of_disk(disk.disk, self._world.node)
        if not (volume and volume.reverting and disk.ended):
            self._reverting.pop(disk.disk, None)
            return False
        if disk.disk not in self._reverting:  # the VM is off, so no upload may delay or fail the revert
            self._failures = {seal: it for seal, it in self._failures.items() if seal not in disk.seals}
            if disk.disk in self._running:
                perform(self._abort_upload(disk))
        self._reverting[disk.disk] = volume.reverting
        if not disk.unavailable:
            self._start(disk, [volume.reverting], self._revert)
        return True

    def tend(self, lineage: Lineage, disk: LocalDisk, *, leaves: bool) -> bool:
        """Release the seals that must not stay. Returns whether the disk has to be looked at again.

        `leaves`: the disk or its replica is about to be deleted.
        """
        volume, recorded = lineage.of_disk(disk.disk, self._world.node), lineage.seals
        in_trash = volume is not None and bool(volume.why)
        leftover = disk.left and not (volume and self._world.node in volume.hosts)
        due, twins = [], lineage.twin_hosts(volume) if volume else set()
        for name in disk.seals:
            seal = recorded.get(name)
            may_stay = seal and (seal.parked or not twins.isdisjoint(seal.hosts))
            if seal and (seal.temporary or (may_stay and in_trash and not leaves)):
                continue
            if seal is None or leaves or in_trash or leftover:
                due.append(name)
        successor = lineage.current if in_trash or leftover else None
        work: _Work = partial(self._release, successor=successor)
        if volume and volume.state is VolumeState.DELETED:
            work = partial(self._drop_if_moved, lineage, work)
        self._start(disk, due, work)
        return bool(due)

    def is_reading(self, lineage: Lineage, disk: LocalDisk) -> bool:
        """Whether an upload or a backup needs the disk to stay open."""
        seals = filter(None, map(lineage.seals.get, disk.seals))
        return disk.disk in self._running or any(seal.temporary for seal in seals)

    async def _abort_upload(self, disk: LocalDisk) -> None:
        self._closing.add(disk.disk)
        with suppress(LucError):  # then the revert waits for the upload
            await self._order(partial(CloseDisk, disk=disk.disk))
        self._closing.discard(disk.disk)
        self._changed(disk.volume)

    def _start(self, disk: LocalDisk, seals: list[str], work: _Work) -> None:
        """One at a time and the oldest first, so that each upload can build on the last."""
        now_s = self._world.now_s()
        ready = [seal for seal in seals if now_s >= self._failures.get(seal, ("", now_s))[1]]
        if ready and disk.disk not in self._running and disk.disk not in self._closing:
            self._running[disk.disk] = ready[0]
            perform(self._run(disk, ready[0], work))

    async def _run(self, disk: LocalDisk, seal: str, work: _Work) -> None:
        try:
            await work(disk, seal)
            self._failures.pop(seal, None)
        except LucError as error:
            if work == self._revert:
                self._note_failure(disk, seal, "restore", error)
            elif not any(seal in it.seals for it in self._disks if it.disk in self._reverting):
                self._note_failure(disk, seal, "upload", error)
        del self._running[disk.disk]
        self._changed(disk.volume)

    def _note_failure(self, disk: LocalDisk, seal: str, verb: str, error: LucError) -> None:
        if seal not in self._failures:
            text = f"{self._world.node} cannot {verb} a checkpoint of {display_name(disk.volume)}"
            self._world.emit(EventKind.VOLUME_UNSAVED, disk.volume, f"{text}: {error.message}")
        self._failures[seal] = error.message, self._world.now_s() + RETRY_S

    async def _release(self, disk: LocalDisk, seal: str, successor: Volume | None = None) -> None:
        """After a failover or a migration, the disk's `successor` may have the same seals."""
        there = await self._disk_with(seal, disk.volume, successor) if successor else None
        if there and seal not in there.replicated_seals and not await self._has_stale_copy(seal, there):
            await self._calls.pause(RETRY_S)  # that host makes the second copy
            return
        drop = seal != self._reverting.get(disk.disk)
        await self._order(partial(ReleaseSeal, disk=disk.disk, seal=seal, upload=not there, drop=drop))

    async def _has_stale_copy(self, seal: str, disk: LocalDisk) -> bool:
        lineage = await read_lineage(self._calls, disk.volume)
        return not disk.replicated and bool(await stale_holder(self._calls, lineage, seal))

    async def _disk_with(self, seal: str, name: str, volume: Volume) -> LocalDisk | None:
        if len(volume.hosts) != 1 or self._world.node in volume.hosts:
            return None
        manager, question = address(volume.hosts[0], VOLUME_MANAGER), partial(CheckVolumes, names=(name,))
        answer: VolumesChecked | None = await self._calls.reply(manager, question, ANSWER_S)
        disks = answer.disks if answer else ()
        return next((it for it in disks if it.disk == volume.disk and seal in it.seals and not it.left), None)

    async def _drop_if_moved(self, lineage: Lineage, otherwise: _Work, disk: LocalDisk, seal: str) -> None:
        """A disk that has moved within the trash takes over the duty to keep the seal."""
        hosts = {*lineage.seals[seal].hosts} - {self._world.node} if seal in lineage.seals else set()
        for volume in (it for it in lineage.trash if it.is_trashed_whole and it.hosts[0] in hosts):
            if await self._disk_with(seal, disk.volume, volume):
                await self._order(partial(ReleaseSeal, disk=disk.disk, seal=seal, upload=False))
                return
        await otherwise(disk, seal)

    async def _revert(self, disk: LocalDisk, seal: str) -> None:
        # The caller's record may be from before the last revert has ended.
        lineage = await read_lineage(self._calls, disk.volume)
        if not any((it.disk, it.reverting) == (disk.disk, seal) for it in lineage.volumes):
            return
        if done := seal in disk.seals:
            await self._order(partial(RevertDisk, disk=disk.disk, seal=seal))
        await change(
            self._calls, disk.volume, partial(Lineage.reverted, disk=disk.disk, seal=seal, done=done)
        )

    async def _order(self, order: Callable[[int], Message]) -> None:
        answer: Performed | None = await self._calls.reply(HYPERVISOR, order, STORE_S)
        if not (answer and answer.ok):
            raise OperationFailed(answer.error if answer else "its disk service does not answer")
