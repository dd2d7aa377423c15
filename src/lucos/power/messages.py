"""Messages to the power service of a host. The reply is `PowerAnswer`."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors import Message, address
from lucos.common.jsonlines import Failure
from lucos.control.agent import AgentContext

POWER_SERVICE = "power"


class FollowPower(Message, frozen=True):
    """Act on your power record now, and report your `progress`."""

    call_id: int


class CheckShutdown(Message, frozen=True):
    """Fails if the host knows of a reason to stay on."""

    call_id: int


class UseSwitch(Message, frozen=True):
    """Report whether `host` `was_on`. With `switch_on`, then switch it on if needed."""

    call_id: int
    host: str
    switch_on: bool = False


class PowerAnswer(Message, frozen=True):
    call_id: int
    progress: str = ""
    was_on: bool | None = None
    failure: Failure | None = None


async def ask_power(
    agent: AgentContext, host: str, question: Callable[[int], Message], timeout_s: float
) -> PowerAnswer:
    answer = await agent.runtime.ask(address(host, POWER_SERVICE), question, timeout_s)
    assert isinstance(answer, PowerAnswer)
    if answer.failure:
        raise answer.failure.error()
    return answer
