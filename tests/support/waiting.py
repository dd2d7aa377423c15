"""Waits for a condition on the running event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


async def holds_within(condition: Callable[[], object], timeout_s: float = 120.0) -> bool:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not condition():
        if loop.time() >= deadline_s:
            return False
        await asyncio.sleep(0.01)
    return True


async def until(condition: Callable[[], object], what: str = "the condition") -> None:
    if not await holds_within(condition):
        raise TimeoutError(f"waited in vain for: {what}")
