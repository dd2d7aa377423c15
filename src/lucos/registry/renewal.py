"""Renews a lease from an asyncio task. Actors use the sans-IO forms in `lease`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from lucos.common.errors import LucError, Unreachable
from lucos.registry.client import Agent, Ask
from lucos.registry.lease import Lease


@asynccontextmanager
async def renewing(
    caller: Agent | Ask, lease: Lease, renew: Callable[[], Awaitable[None]] | None = None
) -> AsyncIterator[None]:
    """Renew an acquired lease during the block, then release it. A lost lease does not stop the block.

    `renew` replaces the plain renewal.
    """

    async def keep_renewing() -> None:
        while True:
            await asyncio.sleep(lease.renewal_s)
            with suppress(LucError):
                await (renew() if renew else lease.acquire(caller))

    task = asyncio.create_task(keep_renewing())
    try:
        yield
    finally:
        task.cancel()
        with suppress(Unreachable):
            await lease.release(caller)
