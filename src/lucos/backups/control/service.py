"""Backup requests from the agent to its disk service."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from threading import Thread
from typing import TypeVar

from lucos.api.backups import TargetAccess
from lucos.backups.rows import target_of
from lucos.cluster.disk_service import disks_dir
from lucos.common.errors import OperationFailed
from lucos.control.agent import AgentContext
from lucos.disks.service import control
from lucos.storage import protocol
from lucos.storage.backups.restores import Following

ASK_S = 20.0

T = TypeVar("T")


def in_thread(work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a new daemon thread, so that a hang blocks neither the thread pool nor shutdown."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(work())
        except BaseException as error:
            done.set_exception(error)

    Thread(target=run, name="backups", daemon=True).start()
    return asyncio.wrap_future(done)


async def ask_service(agent: AgentContext, request: control.Request[T], silence_s: float | None = None) -> T:
    try:
        return await in_thread(partial(control.ask, disks_dir(agent.config), request, silence_s))
    except control.NoAnswer:
        why = f"the disk service of {agent.node} has ended, or does not answer"
        raise OperationFailed(
            why, hint="try again; what has arrived at the target is not sent twice"
        ) from None


async def hand_over(agent: AgentContext, targets: Iterable[TargetAccess]) -> None:
    """Send the disk service the targets' addresses and keys, which it needs to read restored disks."""
    await ask_service(agent, protocol.UseTargets([*map(target_of, targets)]), ASK_S)


async def restores(agent: AgentContext, silence_s: float = ASK_S) -> list[Following]:
    """All disks in the cluster whose restore is still copying data into the store."""
    return await ask_service(agent, protocol.Restores(), silence_s)


async def store_room(agent: AgentContext) -> int | None:
    """The image store's free bytes for further restores. None if there is no limit."""
    return await ask_service(agent, protocol.RestoreRoom())
