"""Asks many hosts about settings that each host keeps for itself."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import TypeVar

from lucos.actors import Fallible
from lucos.common.errors import Refused, Unreachable
from lucos.common.plain import listed
from lucos.control.agent import AgentContext
from lucos.control.calls import NoAnswer, Question, call_each
from lucos.control.queries.trackers import member_of
from lucos.environments.name_lookup import unknown
from lucos.overlay import Member

_AT_ONCE = 64

F = TypeVar("F", bound=Fallible)


async def selected_hosts(agent: AgentContext, named: Collection[str]) -> list[str]:
    """The `named` hosts, or all except witnesses."""
    joined = await agent.roster.hosts()
    hosts = {*joined, *agent.present()} - {name for name, host in joined.items() if host.witness}
    for name in sorted({*named} - hosts):
        raise unknown("host", name, sorted(hosts))
    return sorted({*named} or hosts)


async def known_members(agent: AgentContext, hosts: Collection[str]) -> dict[str, Member]:
    """The membership records of those `hosts` that the overlay can find."""
    turns = asyncio.Semaphore(_AT_ONCE)

    async def look_up(host: str) -> Member | None:
        with suppress(Unreachable):
            async with turns:
                return await member_of(agent, host)
        return None

    return {member.node: member for member in await asyncio.gather(*map(look_up, hosts)) if member}


async def ask_hosts(
    agent: AgentContext, hosts: Collection[str], port: str, question: Question[F], timeout_s: float
) -> dict[str, F]:
    """Like `call_each`, but it does not wait for absent hosts, and silence counts as an error reply."""
    present = [host for host, member in (await known_members(agent, hosts)).items() if member.present]
    replies = await call_each(agent, present, port, question, timeout_s)
    silence = question(0).reply_type().of_error(0, NoAnswer("the host does not answer"))
    return {host: replies.get(host, silence) for host in hosts}


def checked(answers: Mapping[str, F], hint: str) -> Mapping[str, F]:
    if failed := [host for host, answer in answers.items() if answer.error]:
        first = answers[failed[0]]
        others = f" (also failed: {listed(failed[1:], 5)})" if failed[1:] else ""
        raise Refused(f"{failed[0]}: {first.error}{others}", hint="; ".join(filter(None, (first.hint, hint))))
    return answers
