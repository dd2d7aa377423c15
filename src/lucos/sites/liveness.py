"""The guard of all commands that treat a site as lost. Any sign of life refuses such a command."""

from __future__ import annotations

from functools import partial
from math import ceil, inf

from lucos.actors import Answer, Ask
from lucos.common.clock import now_s
from lucos.common.errors import Refused, UnknownObject, Unreachable
from lucos.common.plain import lasted
from lucos.common.tasks import successes
from lucos.control.calls import call_each, sending_as, serve
from lucos.control.components import AgentComponents
from lucos.control.federation.link import RELAY_LOST
from lucos.control.federation.service import Sites
from lucos.sites.exchange import CELLS_PER_PERIOD, PERIOD_S

PORT, PROBE = "site-liveness", "standby.probe"
HOST_ANSWER_S, PROBE_S = 3.0, 30.0
MARGIN_S = 50.0
"""Covers a failed exchange, or the failover of the host that asks."""


class AskSiteHeard(Ask["SiteHeard"], frozen=True):
    """Asks a host of the same cell whether `cell` has called that host recently."""

    cell: str


class SiteHeard(Answer, frozen=True):
    heard: bool = False


def serve_probes(agent: AgentComponents) -> None:
    def on_ask(request: AskSiteHeard, _sender: str) -> SiteHeard:
        return SiteHeard(request.call_id, _has_called(agent.sites, request.cell))

    agent.runtime.register_port(PORT, serve(sending_as(agent, PORT), {AskSiteHeard: on_ask}))
    agent.sites.answer(PROBE, str, lambda _, cell: is_alive(agent, cell))


def silence_min_s(sites: Sites) -> float:
    """A running cell calls each cell that it can dial within this time."""
    return MARGIN_S + PERIOD_S * ceil(len(sites.others) / CELLS_PER_PERIOD)


def _has_called(sites: Sites, cell: str) -> bool:
    return now_s() < sites.heard_s.get(cell, -inf) + silence_min_s(sites)


async def answers(sites: Sites, cell: str) -> bool:
    """Whether any host of the cell accepts a connection, also through a relay. That needs no quorum."""
    return not await _probe_error(sites, cell)


async def _probe_error(sites: Sites, cell: str) -> str:
    try:
        await (await sites.open(cell, PROBE)).close()
    except (Unreachable, UnknownObject) as error:
        return error.message
    return ""


async def is_alive(agent: AgentComponents, cell: str) -> bool:
    """Whether the cell has recently called any host of this cell, or answers now."""
    return await _was_heard(agent, cell) or await answers(agent.sites, cell)


async def _was_heard(agent: AgentComponents, cell: str) -> bool:
    hosts = (host for host in agent.present() if host != agent.node)
    replies = await call_each(agent, hosts, PORT, partial(AskSiteHeard, cell=cell), HOST_ANSWER_S)
    return _has_called(agent.sites, cell) or any(reply.heard for reply in replies.values())


async def check_silent(
    agent: AgentComponents, site: str, risk: str = "its VMs would run twice", override: str = ""
) -> bool:
    """Raises `Refused` if any site finds `site` alive. Returns whether a third site confirms the silence."""
    sites, override = agent.sites, override or f"if they are stolen or destroyed: luc site rm {site}"
    others = [name for name in sites.others if name != site]
    found = await successes(others, lambda prober: sites.call(prober, PROBE, site, bool, PROBE_S))
    why = await _probe_error(sites, site)  # last, as the site may return while slow sites are asked
    alive = {sites.name: not why or await _was_heard(agent, site), **found}
    if prober := next((name for name in alive if alive[name]), ""):
        wait = lasted(silence_min_s(sites))
        raise Refused(
            f"{site} answers {prober}, or has called it in the last {wait}, so {risk}",
            hint=f"repeat the command when all hosts of {site} have been off for {wait}; {override}",
        )
    if RELAY_LOST in why:
        hint = f"restore the relay, so that the hosts of {site} can answer; {override}"
        raise Refused(f"nothing shows that {site} is off: {why}", hint=hint)
    return bool(found)
