"""Freezes and thaws the file systems of guests, for checkpoints.

A guest that cannot be thawed at once is flagged. The flag survives agent restarts and migrates with the VM.
The VM's host retries the thaw until the flag is cleared.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from lucos.actors.ports import FREEZE_S
from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.common.retries import Attempts
from lucos.hypervisors.common.guest.agent import Guests, NoAgent, NoAnswer, Rejected

NO_AGENT = "its guest runs no qemu-guest-agent"
_SILENT = "its guest's agent does not answer"
_STATUS = "guest-fsfreeze-status"
_TRIES = 3
_POLL_S, _PAUSE_MAX_S = 0.2, 10.0


class Freezes:
    """`held` says whether a checkpoint of a VM is under way."""

    def __init__(self, agents: Guests, held: Callable[[str], object]) -> None:
        self._agents, self._held = agents, held
        self._retries: dict[str, asyncio.Task[None]] = {}

    def close(self) -> None:
        for task in self._retries.values():
            task.cancel()

    async def obstacle(self, vm: str) -> str:
        """Why the guest cannot be asked to freeze, or "". A silent agent would freeze when it wakes up."""
        for _ in range(_TRIES):
            try:
                with suppress(Rejected):
                    await self._agents.ask(vm, "guest-ping", timeout_s=5)
            except NoAgent:
                return NO_AGENT
            except NoAnswer:
                continue
            return ""
        return _SILENT

    async def freeze(self, vm: str, wanted: Callable[[], bool]) -> str:
        """Wait for a freeze while it is `wanted`. Return why it failed, or "". `thaw` must follow always."""
        until_s = time.monotonic() + FREEZE_S
        try:
            with suppress(NoAnswer):
                count = await self._agents.ask(vm, "guest-fsfreeze-freeze")
                return "" if count else "its guest has no file system that can be frozen"
            # One long call would occupy a worker of libvirtd. The agent answers this one after the freeze.
            while wanted() and time.monotonic() < until_s:
                with suppress(NoAnswer):
                    frozen = await self._agents.ask(vm, _STATUS) == "frozen"
                    return "" if frozen else "the freeze failed in its guest"
                await asyncio.sleep(_POLL_S)
        except NoAgent:
            return "its guest's agent ended during the freeze"
        except Rejected as error:
            return f"its guest's agent says: {error.text}"
        return f"its guest did not finish the freeze within {FREEZE_S:g} s"

    async def thaw(self, vm: str) -> str:
        """Thaw the guest, now or as soon as it answers. Return why the freeze may not have lasted, or ""."""
        for _ in range(_TRIES):
            # A VM that was paused for its disk refuses, for any length of time.
            with suppress(NoAgent, NoAnswer, Refused):
                return await self._thaw(vm)
        await self._agents.note_frozen(vm, True)
        self.found(vm)
        return f"{_SILENT}; it is thawed as soon as it does"

    async def restored(self, vm: str) -> None:
        """Thaw a guest that was restored from a checkpoint, whose memory was saved during the freeze."""
        if await self._agents.has_agent(vm):
            await self.thaw(vm)

    def found(self, vm: str) -> None:
        """Keep retrying the thaw if the VM is flagged as frozen."""
        if earlier := self._retries.get(vm):
            earlier.cancel()
        self._retries[vm] = asyncio.create_task(self._retry(vm))

    async def _thaw(self, vm: str) -> str:
        try:
            count = await self._agents.ask(vm, "guest-fsfreeze-thaw")
        except Rejected as error:
            # Windows ends a freeze by itself after 10 s, and reports that here.
            with suppress(Rejected):
                if await self._agents.ask(vm, _STATUS) == "frozen":
                    raise NoAnswer(error.message) from None
            return f"its guest's agent says: {error.text}"
        return "" if count else "its guest ended the freeze early"

    async def _retry(self, vm: str) -> None:
        async for _ in Attempts(Backoff(_POLL_S, _PAUSE_MAX_S)):
            try:
                if not await self._agents.is_noted(vm):
                    break
                if not self._held(vm):
                    await self._thaw(vm)
                    await self._agents.note_frozen(vm, False)
                    break
            except UnknownObject:
                break
            except LucError:
                pass
        del self._retries[vm]
