"""Queries to the batch queue."""

from __future__ import annotations

from lucos.common.errors import AlreadyExists, Refused
from lucos.control.calls import Question, call
from lucos.control.context import Context
from lucos.model import VjobRow
from lucos.model.names import spelled
from lucos.model.ve.vjob import VJOBS_MAX
from lucos.resources.messages import SCHEDULER
from lucos.resources.schedulers.queue import ListVjobs, Queued

# The jobs of an array are written one after the other.
ANSWER_TIMEOUT_S = 15.0 + 0.2 * VJOBS_MAX


async def vjobs_of(context: Context) -> dict[str, VjobRow]:
    """The queued jobs by name; empty if the scheduler is not `queue`."""
    if context.agent.config.scheduler.strategy != "queue":
        return {}
    return {row.name: row for row in await ask_queue(context, ListVjobs)}


async def check_name(context: Context, ve: str) -> None:
    if vjob := spelled(ve, await vjobs_of(context)):
        hint = f"luc info {vjob} shows it; choose another name"
        raise AlreadyExists(f"a vjob called {vjob} is in the queue", hint=hint)


def check_strategy(context: Context) -> None:
    strategy = context.agent.config.scheduler.strategy
    if strategy != "queue":
        raise Refused(
            f"this cluster has no queue: its scheduler is {strategy}",
            hint='strategy = "queue" under [scheduler] of every agent\'s configuration switches it on; '
            "in a lab, luc lab up --scheduler queue",
        )


async def ask_queue(context: Context, question: Question[Queued]) -> list[VjobRow]:
    check_strategy(context)
    answer = await call(context.agent, SCHEDULER, question, ANSWER_TIMEOUT_S)
    return list(answer.vjobs)
