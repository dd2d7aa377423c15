"""Locks of VEs. A lock is a lease on the VE's record, and only its holder changes the VE.

Restarts, stops and kills need the lock, so its holder waits at most `COPY_S` for a copy of disks. A workflow
finishes the copy before it takes the lock, or awaits it through `Lock.during_copy`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from types import TracebackType
from typing import Self, TypeVar

from lucos.actors import Calls, Reminder, Reply, World, perform
from lucos.actors.ports import REGISTRY, RegistryReply
from lucos.common.errors import Refused, RegistryFailed
from lucos.environments.records.ves import VES
from lucos.registry.client import TIMEOUT_S
from lucos.registry.encoding import failure

# At most a host's lease, so that a dead host's locks do not delay the restart of its VMs.
LOCK_S = 10.0
PATIENCE_S = 10.0
BEAT_S = 0.25
# Well below `PATIENCE_S`, so that a command that waits for the lock gets it.
COPY_S = 3.0
# After a copy of hours, a slow shutdown is worth waiting for.
RETAKE_S = 3600.0

T = TypeVar("T")


class LocksBeat(Reminder, frozen=True):
    """Timer of the environments tracker: renew the held locks, and retry the awaited ones."""


class Locks:
    """The VE locks held by one host. The owning actor must call `beat` on each `LocksBeat`."""

    def __init__(self, world: World, calls: Calls) -> None:
        self._world = world
        self._calls = calls
        self._held: dict[str, float] = {}  # VE -> time of the next renewal
        self._waiting: list[Callable[[None], None]] = []
        self._beating = False

    async def take(self, ve: str, patience_s: float = PATIENCE_S) -> None:
        """Wait for the lock. Raises `Refused` when another holder keeps it for too long.

        A VE that is not on record has no lock, so any host gets through.
        """
        until_s = self._world.now_s() + patience_s
        while (holder := await self._holder(ve)) is not None:
            if self._world.now_s() >= until_s:
                hint = "try again when that has ended; luc kill ends VMs that take long to shut down"
                raise Refused(f"{ve} is being changed by {holder}", hint=hint)
            await Reply(self._wait)

    def release(self, ve: str) -> None:
        if self._held.pop(ve, None) is not None:
            self._lease(ve, 0.0, lambda _reply: None)

    def beat(self) -> None:
        self._beating = False
        now_s = self._world.now_s()
        for ve, due_s in self._held.items():
            if due_s <= now_s:
                self._held[ve] = now_s + LOCK_S / 3
                self._lease(ve, LOCK_S, lambda _reply: None)
        waiting, self._waiting = self._waiting, []
        for go_on in waiting:
            go_on(None)
        self._go_on()

    async def _holder(self, ve: str) -> str | None:
        """Try to take the lock: None on success, else its holder."""
        if ve in self._held:
            return self._world.node
        self._held[ve] = self._world.now_s() + LOCK_S / 3
        self._go_on()
        reply = await Reply(partial(self._lease, ve, LOCK_S))
        if reply is not None and (reply.ok or not (reply.error or reply.records)):
            return None
        del self._held[ve]
        if why := failure(reply):
            raise RegistryFailed(why, hint="try again in a moment")
        return reply.records[0].holder if reply else ""

    def _wait(self, then: Callable[[None], None]) -> None:
        self._waiting.append(then)
        self._go_on()

    def _lease(self, ve: str, ttl_s: float, then: Callable[[RegistryReply | None], None]) -> None:
        lease = VES.lease(self._world.node, ttl_s, ve)
        self._calls.ask(REGISTRY, lease.request, TIMEOUT_S, then)

    def _go_on(self) -> None:
        if not self._beating and (self._held or self._waiting):
            self._beating = True
            self._world.after(BEAT_S, LocksBeat())


class Lock:
    """Holds a VE's lock for the duration of an `async with` block."""

    def __init__(self, locks: Locks, calls: Calls, ve: str) -> None:
        self._locks = locks
        self._calls = calls
        self._ve = ve
        self._held = False

    async def __aenter__(self) -> Self:
        await self._locks.take(self._ve)
        self._held = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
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
            await self._locks.take(self._ve, RETAKE_S)
            self._held = True
        return result

    def _release(self) -> None:
        if self._held:
            self._held = False
            self._locks.release(self._ve)
