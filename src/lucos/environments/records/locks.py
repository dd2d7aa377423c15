"""Locks of VEs. A lock is a lease on the VE's record, and only its holder changes the VE.

Restarts, stops and kills need the lock, so its holder waits at most `COPY_S` for a copy of disks. A workflow
finishes the copy before it takes the lock, or awaits it through `Lock.during_copy`.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Self, TypeVar

from lucos.actors import Calls, Reminder, Reply, World, perform
from lucos.common.errors import LucError, RegistryFailed
from lucos.environments.records.ves import VES, check_not_midway, create, name_taken
from lucos.environments.waiting.queue import Occupied
from lucos.model import VirtualEnvironment, to_json
from lucos.registry.encoding import failure
from lucos.registry.lease import HeldLeases, Lease
from lucos.volumes.outages import despite_outage

# At most a host's lease, so that a dead host's locks do not delay the restart of its VMs.
LOCK_S = 10.0
PATIENCE_S = 10.0
BEAT_S = 0.25
# A command that has not got the lock by then waits in the queue, and starts again with fresh records.
QUEUE_S = 1.0
# Well below `PATIENCE_S`, so that a failover that waits for the lock gets it.
COPY_S = 3.0
_MIDWAY = re.compile(b'"renaming"|"boot_swaps"')

T = TypeVar("T")


class LocksBeat(Reminder, frozen=True):
    """Timer of the environments tracker: renew the held locks, and retry the awaited ones."""


def locked(ve: str, holder: str) -> Occupied:
    return Occupied(ve, f"{ve} is being changed by {holder}", hint="luc operation ls lists the commands")


class Locks:
    """The VE locks held by one host. The owning actor must call `beat` on each `LocksBeat`."""

    def __init__(self, world: World, calls: Calls) -> None:
        self._world = world
        self._calls = calls
        self._held = HeldLeases(world, calls)
        self._waiting: list[Callable[[None], None]] = []
        self._beating = False

    async def take(self, ve: str, patience_s: float = inf, *, finishing: bool = False) -> None:
        """Wait for the lock. Raises `Occupied` when another holder keeps it for too long.

        A VE that is not on record has no lock, so any host gets through. During a rename or a swap of
        boot disks, only the `finishing` workflow gets the lock.
        """
        until_s = self._world.now_s() + patience_s
        while (holder := await self._holder(ve, finishing)) is not None:
            if self._world.now_s() >= until_s:
                raise locked(ve, holder)
            await Reply(self._wait)

    async def create(self, ve: VirtualEnvironment) -> None:
        """Create a VE's record, and take its lock. Raises `AlreadyExists` if its name is taken."""
        if (lease := self._lease(ve.name)) in self._held:
            await create(self._calls, ve)
            await self.take(ve.name)
            return
        self._schedule_beat()
        reply = await Reply(partial(self._held.acquire, lease, create=to_json(ve)))
        if not (reply and reply.ok):
            self._held.forget(lease)
            raise RegistryFailed(why) if (why := failure(reply)) else name_taken(ve.name)

    def release(self, ve: str) -> None:
        self._held.release(self._lease(ve))

    def beat(self) -> None:
        self._beating = False
        self._held.renew_due()
        waiting, self._waiting = self._waiting, []
        for go_on in waiting:
            go_on(None)
        if self._held or self._waiting:
            self._schedule_beat()

    async def _holder(self, ve: str, finishing: bool) -> str | None:
        """Try to take the lock: None on success, else its holder."""
        if (lease := self._lease(ve)) in self._held:
            return self._world.node
        self._schedule_beat()
        reply = await Reply(partial(self._held.acquire, lease))
        if reply is not None and (reply.ok or not (reply.error or reply.records)):
            for record in (each for each in reply.records if not finishing and _MIDWAY.search(each.value)):
                try:
                    check_not_midway(VES.value(record))
                except LucError:
                    self.release(ve)
                    raise
            return None
        self._held.forget(lease)
        if why := failure(reply):
            raise RegistryFailed(why, hint="try again in a moment")
        return reply.records[0].holder if reply else ""

    def _wait(self, then: Callable[[None], None]) -> None:
        self._waiting.append(then)
        self._schedule_beat()

    def _lease(self, ve: str) -> Lease:
        return VES.lease(self._world.node, LOCK_S, ve)

    def _schedule_beat(self) -> None:
        if not self._beating:
            self._beating = True
            self._world.after(BEAT_S, LocksBeat())


class Lock:
    """Holds a VE's lock for the duration of an `async with` block."""

    def __init__(
        self,
        locks: Locks,
        calls: Calls,
        ve: str,
        patience_s: float,
        new: VirtualEnvironment | None = None,
        *,
        finishing: bool = False,
    ) -> None:
        """Entering creates the record `new`, if one is given."""
        self._new = new
        self._patience_s = patience_s
        self._finishing = finishing
        self._locks = locks
        self._calls = calls
        self._ve = ve
        self._held = False

    async def __aenter__(self) -> Self:
        if self._new:
            await self._locks.create(self._new)
        else:
            await self._locks.take(self._ve, self._patience_s, finishing=self._finishing)
        self._held = True
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # Python closes the coroutines of an actor that was restarted. These must send nothing.
        if kind is not GeneratorExit:
            self._release()

    async def during_copy(self, copy: Awaitable[T]) -> T:
        """Await `copy`. If it takes longer than `COPY_S`, release the lock until it has succeeded.

        The VE may have changed by then: the caller must read its records again.
        """
        copying = True

        async def release_later() -> None:
            await self._calls.pause(COPY_S)
            if copying:
                self._release()

        perform(release_later())
        try:
            result = await copy
        finally:
            copying = False
        if not self._held:
            await despite_outage(self._calls, partial(self._locks.take, self._ve))
            self._held = True
        return result

    def _release(self) -> None:
        if self._held:
            self._held = False
            self._locks.release(self._ve)
