"""Asks many hosts about settings that each host keeps for itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Protocol, TypeVar

from lucos.actors import Message, address
from lucos.common.errors import Refused, Unreachable
from lucos.common.plain import listed
from lucos.control.agent import AgentContext
from lucos.control.queries.trackers import member_of
from lucos.environments.name_lookup import unknown

NO_ANSWER = "the host does not answer"
_AT_ONCE = 64


class _Answer(Protocol):
    @property
    def error(self) -> str: ...

    @property
    def hint(self) -> str: ...


A = TypeVar("A", bound=_Answer)


async def selected_hosts(agent: AgentContext, named: Collection[str]) -> list[str]:
    """The `named` hosts, or all except witnesses."""
    joined = await agent.roster.hosts()
    hosts = {*joined, *agent.present()} - {name for name, host in joined.items() if host.witness}
    for name in sorted({*named} - hosts):
        raise unknown("host", name, sorted(hosts))
    return sorted({*named} or hosts)


async def ask_hosts(
    agent: AgentContext,
    hosts: Collection[str],
    port: str,
    question: Callable[[int], Message],
    timeout_s: float,
    silence: A,
) -> dict[str, A]:
    turns = asyncio.Semaphore(_AT_ONCE)

    async def ask(host: str) -> A:
        answer: object = None
        async with turns:
            with suppress(Unreachable):
                if (member := await member_of(agent, host)) and member.present:
                    answer = await agent.runtime.ask(address(host, port), question, timeout_s)
        return answer if isinstance(answer, type(silence)) else silence

    return dict(zip(hosts, await asyncio.gather(*map(ask, hosts)), strict=True))


def checked(answers: Mapping[str, A], hint: str) -> Mapping[str, A]:
    if failed := [host for host, answer in answers.items() if answer.error]:
        first = answers[failed[0]]
        others = f" (also failed: {listed(failed[1:], 5)})" if failed[1:] else ""
        raise Refused(f"{failed[0]}: {first.error}{others}", hint="; ".join(filter(None, (first.hint, hint))))
    return answers
