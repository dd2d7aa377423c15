"""Renews a lease from an asyncio task. Actors use the sans-IO forms in `lease`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from lucos.common.errors import Unreachable
from lucos.registry.client import Agent, Ask
from lucos.registry.lease import Lease


@asynccontextmanager
async def renewing(caller: Agent | Ask, lease: Lease) -> AsyncIterator[None]:
    """Renew an acquired lease during the block, then release it. A lost lease does not stop the block."""

    async def renew() -> None:
        while True:
            await asyncio.sleep(lease.renewal_s)
            with suppress(Unreachable):
                await lease.acquire(caller)

    task = asyncio.create_task(renew())
    try:
        yield
    finally:
        task.cancel()
        with suppress(Unreachable):
            await lease.release(caller)
