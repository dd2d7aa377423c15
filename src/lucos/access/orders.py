"""Sends orders that change VEs, and keeps the owners' accounts in sync."""

from __future__ import annotations

import asyncio

from lucos.access.owners.reuse import reusing_names
from lucos.api.answers import Outcome
from lucos.common.errors import Unreachable
from lucos.control.calls import Question
from lucos.control.context import Context
from lucos.control.orders import ask_tracker
from lucos.control.queries.trackers import warn_of_overloads
from lucos.environments.messages import Managed, SwitchVe
from lucos.model import VmState


async def managed(
    context: Context, question: Question[Managed], about: set[str], limit_s: float | None = None
) -> list[Outcome]:
    """Send a request to the environments tracker, and wait while it works, up to `limit_s` if given."""
    async with reusing_names(context, question(0)):
        context.begin_step()
        try:
            async with asyncio.timeout(limit_s):
                answer = await ask_tracker(context, question, about)
        except TimeoutError:
            hint = "the hosts continue what they have begun; luc events --follow shows that"
            raise Unreachable(f"{min(about)} is not done after {limit_s:g} s", hint=hint) from None
    return list(answer.outcomes)


async def placed(
    context: Context, question: Question[Managed], about: set[str], limit_s: float | None = None
) -> list[Outcome]:
    """Like `managed`, for a request that places VMs. Also warns about overloaded hosts."""
    outcomes = await managed(context, question, about, limit_s)
    nodes = (outcome.node for outcome in outcomes if outcome.ok and outcome.state == VmState.RUNNING)
    await warn_of_overloads(context.agent, nodes, context.emit)
    return outcomes


async def switch(context: Context, event: str, ve: str) -> list[Outcome]:
    return await placed(context, lambda c: SwitchVe(c, ve, event), {ve, f"{ve}.*"})
