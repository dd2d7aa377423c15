"""The progress of a migration, for the client that asked. `luc events` shows only its start and end."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from lucos.actors import Message, address
from lucos.actors.real import RealRuntime
from lucos.agent.description import AGENT
from lucos.errors import LucError
from lucos.hypervisors.adapters import Hypervisor
from lucos.model import Event

MIGRATION_S = 86400.0
"""The agent's wait for a migration. The client times out earlier if no progress arrives."""
_FIRST_S, _LAST_S = 1.0, 60.0
"""The shortest and the longest interval between reports. It grows as the migration goes on."""
_ANSWER_S = 5.0


class AskProgress(Message, frozen=True):
    """To the agent of the host that a VM leaves; answered by `Progress`."""

    call_id: int
    vm: str


class Progress(Message, frozen=True):
    """The share of memory already copied (None: no migration), and the time left (None: unknown)."""

    call_id: int
    done_pct: float | None = None
    rate_mibps: float = 0.0
    left_s: float | None = None

    def __str__(self) -> str:
        if self.done_pct is None:
            return "being prepared"
        end = "slowing the guest down, which writes too fast"
        if self.left_s is not None:
            end = f"{self.left_s:.0f} s left"
        return f"{self.done_pct:.0f} %, {self.rate_mibps:.0f} MiB/s, {end}"


async def progress_of(hypervisor: Hypervisor, question: AskProgress) -> Progress:
    with suppress(LucError):  # the VM has just left
        if found := await hypervisor.migration_progress(question.vm):
            return Progress(question.call_id, found.done_pct, found.rate_mibps, found.left_s)
    return Progress(question.call_id)


async def tell_progress(
    runtime: RealRuntime, vm: str, node: str, tell: Callable[[Event], Awaitable[None]]
) -> None:
    """Report the progress of `vm`'s migration from `node`, until cancelled or the client disconnects."""
    begun_s = time.monotonic()
    with suppress(ConnectionError):
        while True:
            await asyncio.sleep(min(max(_FIRST_S, (time.monotonic() - begun_s) / 50), _LAST_S))
            with suppress(LucError):  # the source runs an older release, or is busy
                progress = await runtime.ask(address(node, AGENT), lambda c: AskProgress(c, vm), _ANSWER_S)
                await tell(Event(time.time(), node, "migration.progress", vm, str(progress)))
