"""The volume manager's part of seals: decides which layers leave this host, and has them released."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from lucos.actors import Calls, World, perform
from lucos.actors.keeping import LocalDisk, ReleaseSeal
from lucos.actors.ports import HYPERVISOR, Performed
from lucos.model.events import EventKind
from lucos.volumes.lineage import Lineage, said
from lucos.volumes.records import STORE_S

GRACE_S = 60.0
"""How long a seal waits for a replica to reconnect or to start copying, before it is uploaded."""
RETRY_S = 5.0


class SealReleases:
    """`changed` is called with a volume's name when a release has ended."""

    def __init__(self, world: World, calls: Calls, changed: Callable[[str], None]) -> None:
        self._world = world
        self._calls = calls
        self._changed = changed
        self._running: dict[str, str] = {}  # disk -> seal
        self._single_s: dict[str, float] = {}  # seal -> since when it has one copy
        self._failures: dict[str, tuple[str, float]] = {}  # seal -> why, when to try again

    @property
    def failed(self) -> dict[str, str]:
        """By seal: why its last release has failed, unless another is running."""
        running = {*self._running.values()}
        return {seal: why for seal, (why, _) in self._failures.items() if seal not in running}

    def listed(self, disks: Sequence[LocalDisk], wanted: Collection[str]) -> None:
        """Take note of all disks, and upload the seals that commands wait for."""
        here = {seal for disk in disks for seal in disk.seals}
        single = (seal for disk in disks for seal in disk.seals if seal not in disk.replicated_seals)
        self._single_s = {seal: self._single_s.get(seal, self._world.now_s()) for seal in single}
        for disk in (disk for disk in disks if disk.vm and disk.resyncing):
            self._single_s |= dict.fromkeys(disk.seals, self._world.now_s())
        self._failures = {seal: failure for seal, failure in self._failures.items() if seal in here}
        for disk in disks:
            self._start(disk, [seal for seal in disk.seals if seal in wanted])

    def tend(self, lineage: Lineage, disk: LocalDisk, *, leaves: bool) -> bool:
        """Release the seals that must not stay. Returns whether the disk has to be looked at again.

        `leaves`: the disk or its replica is about to be deleted, or its drive is nearly full.
        """
        volume, recorded = lineage.of_disk(disk.disk, self._world.node), lineage.seals
        in_trash, now_s = volume is not None and bool(volume.why), self._world.now_s()
        due, waits = [], False
        for name in disk.seals:
            seal = recorded.get(name)
            if seal and (seal.temporary or (seal.parked and in_trash and not leaves)):
                continue
            # The destination of a migration deletes this copy soon.
            copied = seal and disk.left and {*seal.hosts} - {self._world.node}
            if seal is None or ((leaves or in_trash) and not copied):
                due.append(name)
            elif name not in disk.replicated_seals:
                waits = True
                if not disk.replicated or now_s >= self._single_s[name] + GRACE_S:
                    due.append(name)
        self._start(disk, due)
        return waits or bool(due)

    def is_reading(self, lineage: Lineage, disk: LocalDisk) -> bool:
        """Whether an upload or a backup needs the disk to stay open."""
        seals = filter(None, map(lineage.seals.get, disk.seals))
        return disk.disk in self._running or any(seal.temporary for seal in seals)

    def _start(self, disk: LocalDisk, seals: list[str]) -> None:
        """One at a time and the oldest first, so that each upload can build on the last."""
        now_s = self._world.now_s()
        ready = [seal for seal in seals if now_s >= self._failures.get(seal, ("", now_s))[1]]
        if ready and disk.disk not in self._running:
            self._running[disk.disk] = ready[0]
            perform(self._release(disk, ready[0]))

    async def _release(self, disk: LocalDisk, seal: str) -> None:
        order = partial(ReleaseSeal, disk=disk.disk, seal=seal)
        answer: Performed | None = await self._calls.reply(HYPERVISOR, order, STORE_S)
        del self._running[disk.disk]
        if not (answer and answer.ok):
            why = answer.error if answer else "its disk service does not answer"
            if seal not in self._failures:
                text = f"{self._world.node} cannot upload a checkpoint of {said(disk.volume)}: {why}"
                self._world.emit(EventKind.VOLUME_UNSAVED, disk.volume, text)
            self._failures[seal] = why, self._world.now_s() + RETRY_S
        self._changed(disk.volume)
