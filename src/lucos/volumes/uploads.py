"""Runs the uploads of a host's disks that its volume manager has decided on."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from lucos.actors import Calls, World, perform
from lucos.actors.disks import DiskStored, LocalDisk, StoreDisk
from lucos.actors.ports import HYPERVISOR, Checkpoint
from lucos.common.errors import ErrorKind, LucError, OperationFailed
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.resources.messages import HOST, Executed
from lucos.volumes.lineage import Lineage, Volume, Why, display_name
from lucos.volumes.records import STORE_S, change, read_lineage
from lucos.volumes.settings import QUIET_S, SOON_S


class Uploads:
    """Both callbacks take a volume's name."""

    def __init__(
        self, world: World, calls: Calls, is_pinned: Callable[[str], bool], ended: Callable[[str], None]
    ) -> None:
        self._world, self._calls, self._is_pinned, self._ended = world, calls, is_pinned, ended
        self.running: dict[str, bool] = {}  # disk -> whether this host has aborted its upload
        self.failures: dict[str, tuple[str, float]] = {}  # disk -> why, when to try again
        self.wanted: set[str] = set()  # ids of volumes in the trash that must be uploaded
        self._arrivals: dict[str, dict[str, str]] = {}  # VM whose first upload runs -> its volumes' ids

    def expect_abort(self, disk: str) -> None:
        if disk in self.running:
            self.running[disk] = True

    def start(self, lineage: Lineage, volume: Volume, disk: str) -> bool:
        """Returns False if the upload has to wait."""
        if disk not in self.running:
            blocked = lineage.tasks if volume.why else lineage.busy
            if blocked or self._world.now_s() < self.failures.get(disk, ("", 0.0))[1]:
                return False
            self.running[disk] = False
            perform(self._store(lineage.name, volume, disk, lineage.image_of(volume)))
        return True

    async def _store(self, name: str, volume: Volume, disk: str, image: str) -> None:
        node, request = self._world.node, partial(StoreDisk, disk=disk, image=image)
        answer: DiskStored | None = await self._calls.reply(HYPERVISOR, request, STORE_S)

        def step(lineage: Lineage) -> Lineage:
            assert answer
            now = lineage.of_disk(disk, node)
            same = now and (now.id, now.disk, lineage.image_of(now)) == (volume.id, volume.disk, image)
            if now is None or not same or self._is_pinned(name) or node not in now.hosts:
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
            self.wanted.discard(volume.id)
            self.failures.pop(disk, None)
        except LucError as error:
            await self._note_failure(name, volume, disk, error.message)
        del self.running[disk]
        self._ended(name)

    async def _note_failure(self, name: str, volume: Volume, disk: str, why: str) -> None:
        """A VM that starts again with the disk aborts its upload, too, here or on another host."""
        aborted = self.running[disk] or self._is_pinned(name)
        with suppress(LucError):
            now = (await read_lineage(self._calls, name)).find(volume.id)
            aborted |= now is not None and now.disk != volume.disk
        if not aborted:
            if disk not in self.failures and not volume.why:
                self._warn(name, why)
            self.failures[disk] = why, self._world.now_s() + SOON_S

    def _warn(self, name: str, why: str) -> None:
        text = f"{display_name(name)} is only on {self._world.node}: {why}"
        self._world.emit(EventKind.VOLUME_UNSAVED, name, text)

    def tend_arrival(self, volume: Volume, disk: LocalDisk) -> bool:
        """Returns whether the disk awaits its first upload in this site."""
        is_plain = disk.vm and not (disk.replicated or disk.asleep or disk.left or disk.arriving)
        if volume.why or not (volume.came_from and is_plain):
            return False
        if disk.vm not in self._arrivals:
            perform(self._store_arrival(disk.vm))
        self._arrivals[disk.vm][disk.volume] = volume.id
        return True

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
            self._warn(vm, answer.error)
        await self._calls.pause(SOON_S if answer and answer.ok else QUIET_S)
        del self._arrivals[vm]
