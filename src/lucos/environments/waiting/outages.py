"""Lets a command wait for the hosts of a transfer that an outage has ended. A repeated transfer resumes."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.environments.context import TrackerContext
from lucos.environments.name_lookup import ve_of
from lucos.volumes.outages import OUTAGE_S, RETRY_S

OUTAGE_MAX_S = 300.0


async def hosts_return(ctx: TrackerContext, subject: str, hosts: Iterable[str], began_s: float) -> bool:
    """Whether some of the hosts are unreachable, and return. The wait grows with the transfer's age."""
    if not (ctx.ticket and (away := ctx.gone.intersection(hosts))):
        return False
    now_s = ctx.world.now_s()
    until_s = now_s + min(max(now_s - began_s, OUTAGE_S), OUTAGE_MAX_S)
    text = f"waiting: {min(away)} does not answer; this resumes if it returns within {until_s - now_s:.0f} s"
    ctx.progress(subject, text)
    while ctx.world.now_s() < until_s and not ctx.ticket.withdrawn:
        await ctx.ticket.pause(ctx.calls, RETRY_S)
        if away.isdisjoint(ctx.gone):
            survey = await ctx.poll(ve_of(subject), away)
            if not (survey.silent or survey.error):
                return not ctx.ticket.withdrawn
    return False
