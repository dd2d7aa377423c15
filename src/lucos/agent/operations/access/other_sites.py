"""Lists the VMs and hosts of other autonomous sites from their summaries, which need no login."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import asdict, replace

from lucos.access.owners.ledger import accounts_named
from lucos.api import requests
from lucos.api.answers import SiteNodeRow, SiteVeRow, SiteVmRow
from lucos.common.clock import unix_s
from lucos.common.errors import Unreachable
from lucos.common.plain import lasted, listed
from lucos.common.tasks import try_all
from lucos.control.context import Context, Permission
from lucos.control.federation.summary import State, Summary, last_known, unpack
from lucos.control.table import OwnerAccess, operation
from lucos.model.tags import has_tags
from lucos.monitoring.operations.overview import answers_for
from lucos.sites.exchange import EXCHANGE, Query, Report
from lucos.sites.spans.coordinator import is_local, span_of

ANSWER_S = 2.0
"""For all sites together."""
SITES_AT_ONCE = 64
REGISTRY_S = 3.0
_SUBJECT = "sites"


@operation(requests.SiteVms, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def site_vms(context: Context, request: requests.SiteVms) -> list[SiteVmRow]:
    span = None
    if request.ve and not request.sites:
        with suppress(TimeoutError, Unreachable):
            span = await asyncio.wait_for(span_of(context, request.ve), REGISTRY_S)
        if span is None or await is_local(context, span):
            return []
    may_see = await _visibility(context)
    return [
        SiteVmRow(**asdict(replace(row, id=f"{site}/{row.id}", ve=f"{site}/{row.ve}")), age_s=age_s)
        for site, summary, age_s in await _summaries(context, span.members if span else request.sites)
        for row in summary.vms
        if may_see(row.owner, summary.accounts.get(row.ve))
        and (request.stopped or row.state != "stopped")
        and request.ve in ("", row.ve)
        and has_tags(row.tags, request.tags)
    ]


@operation(requests.SiteVes, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def site_ves(context: Context, request: requests.SiteVes) -> list[SiteVeRow]:
    if request.cached:
        answers = await answers_for(context, all_sites=True)
        return [row for row in await answers.other_ves(request.sites) if has_tags(row.tags, request.tags)]
    may_see = await _visibility(context)
    return [
        SiteVeRow(**asdict(replace(row, name=f"{site}/{row.name}")), age_s=age_s)
        for site, summary, age_s in await _summaries(context, request.sites)
        for row in summary.ves
        if may_see(row.owner, summary.accounts.get(row.name)) and has_tags(row.tags, request.tags)
    ]


async def _visibility(context: Context) -> Callable[[str, float | None], bool]:
    """Whether the caller may see a VE, given its owner and the `since_s` of the account that holds the VE."""
    accounts = await accounts_named(context.agent, context.own_names) if context.agent.sites.others else []
    own = {(each.owner, each.since_s) for each in accounts}
    return lambda owner, since_s: not context.caller.confined_to or (owner, since_s) in own


@operation(requests.SiteNodes, needs=Permission.LOOK)
async def site_nodes(context: Context, request: requests.SiteNodes) -> list[SiteNodeRow]:
    return [
        SiteNodeRow(**asdict(replace(row, name=f"{site}/{row.name}")), age_s=age_s)
        for site, summary, age_s in await _summaries(context, request.sites)
        for row in summary.hosts
    ]


async def _summaries(context: Context, only: tuple[str, ...] = ()) -> list[tuple[str, Summary, float]]:
    """Each site with its summary and the summary's age. Sites with a known outage are not waited for."""
    sites = context.agent.sites
    if not (others := [site for site in sites.others if not only or site in only]):
        return []
    states = dict.fromkeys(others, State())
    with suppress(TimeoutError, Unreachable):
        states |= await asyncio.wait_for(last_known(context.agent, others), REGISTRY_S)
    current = await _ask(context, [site for site in others if not states[site].failed_s])
    await _warn_of_silent(context, {site: state for site, state in states.items() if site not in current})
    found = [
        (site, summary, 0.0 if site in current else _age_s(state))
        for site, state in states.items()
        if (summary := current.get(site, state.summary))
    ]
    if partial := [site for site, summary, _ in found if summary.omitted or summary.silent]:
        text = f"the list of {listed(partial)} may be incomplete; see luc --site {partial[0]} ps"
        await context.warn(_SUBJECT, text)
    return found


async def _ask(context: Context, sites: list[str]) -> dict[str, Summary]:
    current, query = dict[str, Summary](), Query(b"", fresh=True, rows_only=True)

    async def ask(site: str) -> None:
        report = await context.agent.sites.call(site, EXCHANGE, query, Report, ANSWER_S)
        current[site] = unpack(report.summary)

    with suppress(TimeoutError):
        await asyncio.wait_for(try_all(sites, ask, SITES_AT_ONCE), ANSWER_S)
    return current


async def _warn_of_silent(context: Context, states: dict[str, State]) -> None:
    if len(states) == 1:
        ((site, state),) = states.items()
        known = (
            f"showing its state of {lasted(_age_s(state))} ago" if state.summary else "its state is unknown"
        )
        await context.warn(_SUBJECT, f"the site {site} does not answer; {known}")
    elif states:
        text = f"the sites {listed(states)} do not answer; showing their last known state"
        unknown = listed(site for site, state in states.items() if not state.summary)
        await context.warn(_SUBJECT, f"{text}, but that of {unknown} is unknown" if unknown else text)


def _age_s(state: State) -> float:
    return round(max(unix_s() - state.heard_s, 1.0), 1)
