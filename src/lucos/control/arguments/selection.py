"""Resolves what a request names: one target, or all VEs that have some tags."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from lucos.common.errors import InputError, LucError, Refused
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.control.queries.trackers import documents_of
from lucos.environments.ownership import select
from lucos.environments.records.ves import VES
from lucos.model import Outcome, VirtualEnvironment

VES_AT_ONCE = 8


async def selected(context: Context, target: str, tags: Sequence[str]) -> list[VirtualEnvironment]:
    """The VEs that have all the `tags`; none if there is a `target` instead."""
    if bool(target) == bool(tags):
        what = f"both {target} and tags are named" if target else "no VM or VE is named"
        raise InputError(what, hint="give a name, or --tag")
    return select(await documents_of(context.agent, VES), tags) if tags else []


async def for_each(
    context: Context,
    target: str,
    tags: Sequence[str],
    act: Callable[[str], Awaitable[list[Outcome]]],
    confirmed: Sequence[str] = (),
) -> list[Outcome]:
    """Call `act` on the target, or on each selected VE. One VE's failure does not stop the others."""
    names = sorted(ve.name for ve in await selected(context, target, tags))
    if not names:
        return await act(target)
    if confirmed and (more := sorted({*names} - {*confirmed})):
        hint = "nothing was done; repeat the command to see the current selection"
        raise Refused(f"the tags now also select {listed(more)}", hint=hint)
    turn = asyncio.Semaphore(VES_AT_ONCE)

    async def one(ve: str) -> list[Outcome]:
        async with turn:
            try:
                return await act(ve)
            except LucError as error:
                return [Outcome(ve, False, error=error.in_full)]
            except asyncio.CancelledError:
                if not context.cancellation.ordered:
                    raise
                # Work on the other VEs has started, so their outcomes must still be reported.
                return [Outcome(ve, False, error=f"not done: {context.cancellation.why}")]

    return [outcome for outcomes in await asyncio.gather(*map(one, names)) for outcome in outcomes]
