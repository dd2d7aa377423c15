"""The steps of a command that spans sites. The site where the user is logged in sends them all."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TypeVar

from lucos.access.dispatch import answer
from lucos.access.forwarding.calls import SILENCE_S, call_site
from lucos.api.requests import Request
from lucos.control.context import Context
from lucos.control.table import operation

BRIEF_S = 30.0

T = TypeVar("T")

step_operation = partial(operation, recorded=False, local=True, forwarded=True)


async def step(context: Context, site: str, request: Request[T], silence_s: float = SILENCE_S) -> T:
    """`site` may be this site."""
    context = replace(context, agent=context.whole_agent, unconfined=None)
    if site != context.agent.sites.name:
        return await call_site(context, site, request, silence_s)
    caller = replace(context.caller, from_site=site)
    return await answer(replace(context, caller=caller, one_site=True), request)
