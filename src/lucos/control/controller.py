"""The base class of periodic background work."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from lucos.common.tasks import Tasks
from lucos.control.agent import AgentContext
from lucos.control.calls import Handlers, sending_as, serve

log = logging.getLogger("lucos.agent")


class Controller(ABC):
    """Work that a `ControllerSupervisor` repeats. Take time and random numbers from `lucos.common.clock`."""

    name: str
    period_s: float
    """The pause after each step. A step may change the period."""
    initial_delay_s = 0.0
    lease = ""
    """A registry key. If set, only the host that holds the key's lease runs steps."""

    def __init__(self) -> None:
        self._woken = asyncio.Event()
        self._spawned = Tasks()
        self.running = False
        self.report: Callable[[BaseException], None] = lambda _: None
        """Records a failure as an event. The supervisor sets this function."""

    def start(self) -> None:
        """The supervisor calls this once, before the first step. Override to register ports."""
        self.running = True

    def listen(self, agent: AgentContext, port: str, handlers: Handlers) -> None:
        """Register a port, and `serve` it with this controller's tasks."""
        agent.runtime.register_port(port, serve(sending_as(agent, port), handlers, self.spawn))

    def cancel(self) -> None:
        """Cancel the steps and the spawned tasks."""
        self.running = False
        for task in self._spawned:
            task.cancel()

    async def close(self) -> None:
        """Cancel, and wait for the tasks to end."""
        self.cancel()
        await asyncio.gather(*self._spawned, return_exceptions=True)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` beside the steps. A failure is reported, and does not delay the steps."""
        task = self._spawned.spawn(work, self.name)
        task.add_done_callback(self._report_failure)
        return task

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            log.warning("a task of controller %s failed", self.name, exc_info=error)
            self.report(error)

    @property
    def enabled(self) -> bool:
        return True

    @abstractmethod
    async def step(self) -> None:
        """Do one round of work. `Unreachable` postpones the work; any other exception is a failure."""

    def wake(self) -> None:
        """Cut the current or next pause short."""
        self._woken.set()

    async def pause(self, pause_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._woken.wait()
        self._woken.clear()
