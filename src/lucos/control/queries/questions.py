"""Asks many hosts at once, from outside an actor."""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator, Mapping
from functools import partial
from typing import Any

from lucos.actors import Message
from lucos.common.errors import Unreachable
from lucos.control.agent import AgentContext
from lucos.environments.surveyor import Found, Surveyor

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
        """Send the requests concurrently, like `Calls.replies`. A missing reply is None."""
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

    async def survey(self, in_thread: Callable[[Callable[[], Any]], Awaitable[Any]]) -> Found:
        """Survey all hosts. The steps run in a thread, because one of them decodes all snapshots."""
        world = types.SimpleNamespace(node=self.node, now_s=asyncio.get_running_loop().time)
        surveyor = Surveyor(world, types.SimpleNamespace(replies=_handed_out))  # type: ignore[arg-type]
        surveyor.members = {member.node: member for member in self._agent.members()}
        surveyor.whole = self._agent.whole
        steps = surveyor.all_hosts(quick=surveyor.whole)

        def step(answers: dict[str, Any] | None) -> Any:
            try:
                return steps.send(answers)
            except StopIteration as end:
                return end.value

        asked = step(None)
        while not isinstance(asked, Found):
            asked = await in_thread(partial(step, await self.replies(*asked)))
        return asked


@types.coroutine
def _handed_out(*arguments: object) -> Generator[object, object, object]:
    return (yield arguments)
