"""The end of a temporary span. Sans-IO: the agent and the model checker supply a `Member`.

1. A member does nothing while it has a `Move`, or a command moves the VE.
2. A member drops each peer that says that it has left. So a site can remove only itself.
3. A member without VMs hands its history to a peer with VMs, and leaves. It waits while a peer is busy.
4. A member without peers makes its part an ordinary VE.

Steps 2 to 4 are refused if a hand-over or a command has changed the part meanwhile.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Protocol


class Standing(StrEnum):
    """A site's answer about its part."""

    BUSY = "busy"
    OWNER = "owner"
    EMPTY = "empty"
    LEFT = "left"


class Member(Protocol):
    """The steps on one revision of a span. A step that raises `LucError` may still have taken effect."""

    async def standing(self) -> Standing: ...

    async def peers(self) -> tuple[tuple[str, Standing], ...]:
        """Ask each other member. A silent member counts as busy."""

    async def drop(self, peer: str) -> None: ...

    async def hand_history(self, heir: str) -> None:
        """Move the part's checkpoints and backup history."""

    async def leave(self) -> None:
        """Delete the empty part, and the span record."""

    async def become_ordinary(self) -> None:
        """Delete the span record."""


async def shrink(member: Member) -> None:
    """Repeat this while the span record exists."""
    own = await member.standing()
    if own not in (Standing.OWNER, Standing.EMPTY):
        return
    peers = await member.peers()
    left = [peer for peer, standing in peers if standing is Standing.LEFT]
    for peer in left:
        await member.drop(peer)
    if own is Standing.OWNER:
        if len(left) == len(peers):
            await member.become_ordinary()
    elif all(standing is not Standing.BUSY for _, standing in peers):
        if heirs := [peer for peer, standing in peers if standing is Standing.OWNER]:
            await member.hand_history(heirs[0])
        await member.leave()


async def leave_if_all_empty(member: Member) -> None:
    """A permanent span ends when no member has a VM, or can restore one. The abandoned peers follow."""
    if await member.standing() is not Standing.EMPTY:
        return
    if {standing for _, standing in await member.peers()} == {Standing.EMPTY}:
        await member.leave()
