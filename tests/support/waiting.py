"""Waits for a condition on the running event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

TIMEOUT_S = 120.0


async def holds_within(condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> bool:
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not condition():
        if loop.time() >= deadline_s:
            return False
        await asyncio.sleep(0.01)
    return True


async def until(
    condition: Callable[[], object], what: str = "the condition", timeout_s: float = TIMEOUT_S
) -> None:
    if not await holds_within(condition, timeout_s):
        raise TimeoutError(f"waited in vain for: {what}")
