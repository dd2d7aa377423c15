"""Runs asyncio code without waiting for its timers."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class Clock(selectors.SelectSelector):
    """Jumps where a real loop would sleep."""

    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        self.now_s += timeout or 0.0
        return []


def in_virtual_time(work: Coroutine[Any, Any, Any]) -> tuple[Any, float]:
    clock = Clock()
    loop: Any = asyncio.SelectorEventLoop(clock)
    loop.time = lambda: clock.now_s
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(work), clock.now_s
