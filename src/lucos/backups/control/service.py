"""Backup requests from the agent to its disk service."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import TypeVar

from lucos.api.backups import TargetAccess
from lucos.backups.rows import target_of
from lucos.cluster.disk_service import disks_dir
from lucos.common.errors import OperationFailed
from lucos.common.tasks import in_thread as in_thread
from lucos.control.agent import AgentContext
from lucos.disks.service import control
from lucos.storage import protocol
from lucos.storage.backups.restores import Following

ASK_S = 20.0

T = TypeVar("T")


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


async def store_free_bytes(agent: AgentContext) -> int | None:
    """The image store's free bytes for further restores. None if there is no limit."""
    return await ask_service(agent, protocol.RestoreRoom())
