"""Asks many hosts at once, from outside an actor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from lucos.actors import Message
from lucos.agent.context import AgentContext
from lucos.errors import Unreachable

AT_ONCE = 256


class Questions:
    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent

    @property
    def node(self) -> str:
        return self._agent.node

    def now_s(self) -> float:
        return asyncio.get_running_loop().time()

    async def replies(
        self, questions: Mapping[str, tuple[str, Callable[[int], Message]]], timeout_s: float
    ) -> dict[str, Any]:
        """As `Calls.replies`."""
        answers: dict[str, Any] = dict.fromkeys(questions)
        waiting = iter(questions.items())

        async def ask() -> None:
            for key, (to, question) in waiting:
                try:
                    answers[key] = await self._agent.runtime.ask(to, question, timeout_s)
                except Unreachable:
                    continue

        await asyncio.gather(*(ask() for _ in range(min(AT_ONCE, len(questions)))))
        return answers
