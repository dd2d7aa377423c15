"""Asks the environments tracker to change this site's part."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors import Message
from lucos.common.errors import from_wire
from lucos.control.agent import AgentContext
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, Managed


async def ask_tracker(agent: AgentContext, question: Callable[[int], Message]) -> None:
    answer = await agent.runtime.ask(ENVIRONMENTS, question, ACTION_TIMEOUT_S)
    assert isinstance(answer, Managed)
    if answer.error:
        raise from_wire(answer.kind, answer.error, answer.hint)
