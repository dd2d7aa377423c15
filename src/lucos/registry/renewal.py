"""Takes and renews a lease from an asyncio task. Actors use the sans-IO forms in `lease`."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from lucos.common.errors import LucError, Unreachable
from lucos.common.retries import Attempts
from lucos.registry.client import Agent, Ask
from lucos.registry.lease import Lease


def task_lease(node: str, key: str, ttl_s: float) -> Lease:
    """A lease that also excludes the other tasks of its host."""
    return Lease(key, f"{node} {secrets.token_hex(4)}", ttl_s)


async def wait_for(
    caller: Agent | Ask,
    lease: Lease,
    attempts: Attempts,
    waiting: Callable[[str], Awaitable[None]] | None = None,
    *,
    create: object = None,
) -> bool:
    """Acquire a `task_lease`. Returns False if its record is missing, or after the last attempt.

    `waiting` gets the holder's host, or "" without one. Only the first attempt raises `Unreachable`.
    """
    async for number in attempts:
        host = ""
        try:
            reply = await lease.acquire(caller, create=create)
        except Unreachable:
            if not number:
                raise
        else:
            if reply.ok or (not reply.records and create is None):
                return reply.ok
            host = reply.records[0].holder.partition(" ")[0] if reply.records else ""
        if waiting:
            await waiting(host)
    return False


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
