"""The hand-over of a VM between two cells. Sans-IO: the agent and the model checker each supply a `Cell`.

1. The source marks the VM's volume record as offered. Both cells record a `Move`.
2. The target boots a held VM. The source sends disks and memory, and its guest stays paused.
3. One compare-and-swap turns the offer into a tombstone. An abort or a failover removes the offer instead.
4. The source tells the target, until the target has recorded the outcome. Then the source records it.
5. The owner runs its copy, and the other cell kills its copy.

The owner keeps its `Move` until the other cell knows the outcome. Meanwhile the VM cannot go to a third cell.
So a cell in doubt may run the VM once an admin has declared the peer lost. No timeout decides an outcome.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from lucos.common.errors import Busy, LucError, Refused
from lucos.environments.records.moves import Move, Owner
from lucos.volumes.handover import Handover, aborted, check_not_given, committed


class Role(Enum):
    """Who settles a move: its host, or another host in place of a silent or removed one."""

    HOST = "host"
    FOR_SILENT = "for silent"
    FOR_REMOVED = "for removed"


class Cell(Protocol):
    """The steps on one VM in the own cell. A step that raises `LucError` may still have taken effect."""

    async def change_move(self, change: Callable[[Move | None], Move | None]) -> Move | None:
        """Compare-and-swap."""

    async def change_handover(self, change: Callable[[Handover | None], Handover | None]) -> Handover | None:
        """Compare-and-swap."""

    async def update_part(self, move: Move) -> None:
        """Add the VM to the VE's part, or remove it and trash its disks. A no-op once the move is applied."""

    async def unlock(self, move: Move) -> None:
        """Allow changes of the VE again."""

    async def is_peer_lost(self, move: Move) -> bool:
        """Whether an admin has declared that the peer is off permanently."""

    async def tell(self, move: Move, given: bool) -> None:
        """Run `learn` in the target."""

    async def is_open_at_source(self, move: Move) -> bool:
        """Run `is_open` in the source."""

    async def release_if_complete(self, move: Move) -> bool:
        """Let this host's copy run if all of the VM has arrived. Returns whether it has."""

    async def release(self, move: Move) -> None:
        """Let this host's copy run, if the copy still exists."""

    async def kill(self, move: Move) -> None: ...


class Source(Cell, Protocol):
    async def offer(self, move: Move) -> None:
        """Lock the VE against changes, and run `arrive` in the target."""

    async def send(self, move: Move) -> None:
        """On success the guest is paused, and the target has its memory and all flushed writes."""


class Target(Cell, Protocol):
    async def boot_held(self, move: Move) -> None:
        """Lock the VE against changes, and boot a VM that waits for the source's data."""


async def depart(cell: Source, move: Move) -> None:
    """Try to give the VM away. `settle` must follow, also after an error."""

    def offered(before: Handover | None) -> Handover:
        check_not_given(move.vm, before)
        return Handover(move.key, move.peer)

    # The offer comes first: a host that finds the move must also find the offer, to abort it.
    await cell.change_handover(offered)
    await cell.change_move(partial(_created, move))
    try:
        await cell.offer(move)
    except LucError:  # the target has no data, so the VM need not wait for the target
        await cell.change_handover(partial(aborted, move.key))
        await cell.unlock(move)
        await _close(cell, move)
        raise
    await cell.send(move)
    if not _is_given(move, await cell.change_handover(partial(committed, move.key))):
        raise Refused(f"another host has restarted {move.vm}, or has aborted its migration")


async def arrive(cell: Target, move: Move) -> None:
    """Prepare for the VM. `settle` must follow, also after an error."""
    await cell.change_move(partial(_created, move))
    try:
        await cell.boot_held(move)
    except LucError:
        await _conclude(cell, move, Owner.PEER)
        raise


async def learn(cell: Cell, peer: str, key: str, given: bool) -> Move | None:
    """Record the source's decision, on any host of the target. Returns None if the move is over."""
    move = await cell.change_move(lambda same: same)
    if not (move and move.incoming and (move.peer, move.key) == (peer, key)):
        return None
    return await _conclude(cell, move, Owner.HERE if given else Owner.PEER)


async def is_open(cell: Cell, key: str) -> bool:
    """Whether the source has yet to record the outcome."""
    move = await cell.change_move(lambda same: same)
    return move is not None and move.key == key and move.owner is None


async def settle(cell: Cell, key: str, role: Role) -> bool:
    """Advance a move, and abort it if it is not committed. Returns whether it is over; else repeat.

    On the move's host, this must not run beside `depart`, `arrive` or itself.
    """
    move = await cell.change_move(lambda same: same)
    if move and move.key == key and move.owner is None:
        owner = await (_arrival_owner(cell, move, role) if move.incoming else _departure_owner(cell, move))
        if owner is None:
            return False
        move = await _conclude(cell, move, owner)
    if move is None or move.key != key:
        return True
    if not move.applied:
        await _apply(cell, move, role)
    if role is not Role.FOR_SILENT:
        await cell.unlock(move)  # local changes must not wait for the peer
    if not await _may_close(cell, move) or role is Role.FOR_SILENT:
        return False
    await _close(cell, move)
    return True


async def _departure_owner(cell: Cell, move: Move) -> Owner:
    handover = await cell.change_handover(partial(aborted, move.key))
    if not _is_given(move, handover) or await cell.is_peer_lost(move):
        return Owner.HERE
    await cell.tell(move, True)
    return Owner.PEER


async def _arrival_owner(cell: Cell, move: Move, role: Role) -> Owner | None:
    if not await cell.is_peer_lost(move):
        # After a commit, the source records the outcome only after this cell has.
        return None if await cell.is_open_at_source(move) else Owner.PEER
    if role is Role.FOR_SILENT:
        return None
    return Owner.HERE if role is Role.HOST and await cell.release_if_complete(move) else Owner.PEER


async def _apply(cell: Cell, move: Move, role: Role) -> None:
    if role is Role.HOST:
        await (cell.release(move) if move.owner is Owner.HERE else cell.kill(move))
    if move.owner is Owner.HERE and not move.incoming:
        await cell.change_handover(lambda now: None if _is_given(move, now) else now)
    else:
        await cell.update_part(move)
    if role is not Role.FOR_SILENT:
        await cell.change_move(lambda now: replace(now, applied=True) if now and now.key == move.key else now)


async def _may_close(cell: Cell, move: Move) -> bool:
    if await cell.is_peer_lost(move):
        return True
    if move.incoming:
        return move.owner is Owner.PEER or not await cell.is_open_at_source(move)
    if move.owner is Owner.HERE:
        await cell.tell(move, False)
    else:
        with suppress(LucError):  # this only saves the target a wait
            await cell.tell(move, True)
    return True


async def _close(cell: Cell, move: Move) -> None:
    await cell.change_move(lambda now: None if now and now.key == move.key else now)


async def _conclude(cell: Cell, move: Move, owner: Owner) -> Move | None:
    def concluded(now: Move | None) -> Move | None:
        return replace(now, owner=owner) if now and now.key == move.key and now.owner is None else now

    return await cell.change_move(concluded)


def _created(move: Move, before: Move | None) -> Move:
    if before:
        raise unfinished(before)
    return move


def _is_given(move: Move, handover: Handover | None) -> bool:
    return handover is not None and handover.key == move.key and handover.given


def unfinished(move: Move) -> Busy:
    text = f"a migration of {move.vm} between {move.host} and the site {move.peer} is not finished"
    return Busy(text, hint="it finishes when both answer; luc doctor says what to do if one is lost")
