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
from lucos.registry.releases import all_upgraded
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, Seal, Volume, display_name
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
        self._retry_s: dict[str, float] = {}  # disk -> when to ask its heirs again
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
        self._retry_s = {disk: at_s for disk, at_s in self._retry_s.items() if at_s > self._world.now_s()}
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

    async def tend(self, lineage: Lineage, disk: LocalDisk, *, leaves: bool) -> bool:
        """Release the seals that must not stay. Returns whether the disk has to be looked at again.

        `leaves`: the disk or its replica is about to be deleted.
        """
        volume, recorded = lineage.of_disk(disk.disk, self._world.node), lineage.seals
        in_trash = volume is not None and bool(volume.why)
        # A disk that another host has taken over cannot be copied or recovered.
        leaves |= disk.left and (in_trash or not (volume and self._world.node in volume.hosts))
        no_twins = in_trash and not await all_upgraded(self._calls)

        def is_due(seal: Seal | None) -> bool:
            return seal is None or (not seal.temporary and (leaves or (no_twins and not seal.parked)))

        due = [seal for seal in disk.seals if is_due(recorded.get(seal))]
        if disk.disk not in self._retry_s:
            hands_over = in_trash or (disk.left and leaves)
            self._start(disk, due, partial(self._hand_over, lineage) if hands_over else self._release)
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

    async def _release(self, disk: LocalDisk, seal: str, *, upload: bool = True) -> None:
        drop = seal != self._reverting.get(disk.disk)
        await self._order(partial(ReleaseSeal, disk=disk.disk, seal=seal, upload=upload, drop=drop))

    async def _hand_over(self, lineage: Lineage, disk: LocalDisk, seal: str) -> None:
        """Leave the seal to the current disk, or a deleted disk's to one in the trash. Else upload it."""
        own = lineage.of_disk(disk.disk, self._world.node)
        is_deleted = own and own.state is VolumeState.DELETED
        heirs = lineage.holders(seal) if is_deleted and seal in lineage.seals else []
        waits = bool(heirs)
        for volume in heirs or [it for it in lineage.volumes if not it.why]:
            if there := await self._disk_with(seal, disk.volume, volume):
                waits = True  # its host makes the second copy
                if volume.why or await self._has_second_copy(lineage, seal, there):
                    await self._release(disk, seal, upload=False)
                    return
        if waits:  # a pause here would block the uploads that commands wait for
            self._retry_s[disk.disk] = self._world.now_s() + RETRY_S
        else:
            await self._release(disk, seal)

    async def _has_second_copy(self, lineage: Lineage, seal: str, disk: LocalDisk) -> bool:
        """Also true if the disk is on this host, where another copy protects nothing."""
        if seal in disk.replicated_seals or any(it.disk == disk.disk and not it.left for it in self._disks):
            return True
        return not disk.replicated and bool(await stale_holder(self._calls, lineage, seal))

    async def _disk_with(self, seal: str, name: str, volume: Volume) -> LocalDisk | None:
        if len(volume.hosts) != 1:
            return None
        manager, question = address(volume.hosts[0], VOLUME_MANAGER), partial(CheckVolumes, names=(name,))
        answer: VolumesChecked | None = await self._calls.reply(manager, question, ANSWER_S)
        disks = answer.disks if answer else ()
        return next((it for it in disks if it.disk == volume.disk and seal in it.seals and not it.left), None)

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
