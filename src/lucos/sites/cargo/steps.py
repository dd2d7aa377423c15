"""The steps that carry stopped disks and history. Without them, a site with checkpoints stays in its span."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

from lucos.common.errors import Refused
from lucos.control.components import AgentComponents


async def send(
    _agent: AgentComponents,
    _ve: str,
    _key: str,
    _peer: str,
    vms: Collection[str],
    _progress: Callable[[str, str], Awaitable[None]],
    *,
    whole: bool = False,  # noqa: ARG001
) -> list[str]:
    for vm in vms:
        raise Refused(f"{vm} is stopped", hint=f"luc start {vm}")
    return []


async def is_complete(_agent: AgentComponents, _ve: str, _key: str) -> bool:
    return False


async def adopt(_agent: AgentComponents, _ve: str, _key: str) -> None:
    pass


async def discard(_agent: AgentComponents, _ve: str, _key: str) -> None:
    pass


async def hand_over_history(
    _agent: AgentComponents, _ve: str, _peer: str, _progress: Callable[[str, str], Awaitable[None]]
) -> None:
    pass
