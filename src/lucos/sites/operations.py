"""Operations on sites."""

from __future__ import annotations

import asyncio
import re

import msgspec
from msgspec.structs import replace

from lucos.access.site_login import signer_of
from lucos.api import requests
from lucos.api.answers import SiteRow
from lucos.api.requests.nodes import SelectedSite
from lucos.cluster.authorities import parse_authorities
from lucos.cluster.join.client import find_route, read_place
from lucos.cluster.join.token import read_token
from lucos.common.clock import unix_s
from lucos.common.errors import Refused
from lucos.control.context import Context, Permission
from lucos.control.federation.directory import DNS_NAME
from lucos.control.federation.link import LINK_OFFSET, RELAY_LOST, decode
from lucos.control.federation.summary import OUTAGES, State, last_known
from lucos.control.table import OwnerAccess, operation
from lucos.environments.records.standbys import STANDBYS
from lucos.model.host_port import at_port
from lucos.model.site_selector import SiteSelector
from lucos.sites import admission
from lucos.sites.copies.lag import aged
from lucos.sites.exchange import contact_all, summarise
from lucos.sites.reachability import check_new_link
from lucos.sites.shared.backup_offers import served_sites, warn_of_dropped
from lucos.sites.shared.store import require_copy
from lucos.sites.shared.tags import change_tags, site_tags


@operation(requests.SiteJoin, needs=Permission.GOVERN, recorded=False, local=True, always_audited=True)
async def site_join(context: Context, request: requests.SiteJoin) -> list[str]:
    agent, place, token = context.agent, read_place(request.address), read_token(request.token)
    await agent.sites.refresh()
    known = (parse_authorities(agent.sites.cells[name].ca.encode()) for name in agent.sites.others)
    if agent.sites.federated and not any(each.has_or_had(token.authority) for each in known):
        raise Refused(
            f"{agent.sites.name} is a site of another cluster than the one that the token invites to",
            hint="luc site ls lists the sites of its cluster",
        )
    target, hidden = await asyncio.to_thread(find_route, place, token)
    dialled = at_port(target, place.port + LINK_OFFSET)
    has_name = re.match(DNS_NAME, place.host) and ":" not in target
    named = at_port(place.host.lower(), place.port + LINK_OFFSET) if has_name else ""

    async def propose(proposal: admission.Proposal) -> admission.Welcome:
        proposal = replace(proposal, dialled=dialled, named=named)
        return await asyncio.to_thread(admission.send, place, token, proposal)

    texts = await admission.join(agent, agent.sites, propose, hidden=hidden)
    return [*await check_new_link(agent, agent.sites, dialled), *texts]


@operation(requests.AdmitSite, needs=Permission.GOVERN, recorded=False, local=True, forwarded=True)
async def admit_site(context: Context, request: requests.AdmitSite) -> str:
    proposal = decode(request.proposal.encode(), admission.Proposal)
    return msgspec.json.encode(await admission.admit(context.agent, context.agent.sites, proposal)).decode()


@operation(requests.SelectSites, needs=Permission.LOOK, owners=OwnerAccess.PUBLIC)
async def select_sites(context: Context, request: requests.SelectSites) -> list[SelectedSite]:
    agent = context.agent
    await agent.sites.refresh()
    tags, lost = await site_tags(agent), {outage.cell for outage in await OUTAGES.values(agent)}
    names = SiteSelector.parse(request.sites).select(tags)
    if request.check_login and {*names} - {agent.sites.name}:
        signer_of(context)
    return [SelectedSite(name, tags[name], name == agent.sites.name, name in lost) for name in names]


@operation(requests.TagSites, needs=Permission.GOVERN, always_audited=True)
async def tag_sites(context: Context, request: requests.TagSites) -> list[SelectedSite]:
    await require_copy(context.agent)
    sites = await select_sites(context, requests.SelectSites(request.sites))
    if request.add or request.remove:
        served = await served_sites(context.agent)
        await change_tags(context, [site.name for site in sites], request.add, request.remove)
        await warn_of_dropped(context, served)
    tags = await site_tags(context.agent)
    return [replace(site, tags=tags.get(site.name, ())) for site in sites]


@operation(requests.SiteLs, needs=Permission.LOOK)
async def site_ls(context: Context, request: requests.SiteLs) -> list[SiteRow]:
    agent, sites = context.agent, context.agent.sites
    own = None if request.others else await summarise(agent)
    await sites.refresh()
    if not request.cached:
        await contact_all(agent, sites)
    states, tags, rows = await last_known(agent), await site_tags(agent), []
    if own:
        states[sites.name] = State(own, unix_s())
    for cell, state in states.items():
        age_s = round(max(unix_s() - state.heard_s, 0.0), 1) if state.summary else None
        primary = sites.federated and cell == sites.primary
        relayed, relay_lost = cell in sites.cells and sites.cells[cell].relayed, RELAY_LOST in state.error
        for row in (state.summary and state.summary.sites) or [SiteRow(cell)]:
            named = replace(
                row, name=row.name or cell, registry=cell, primary=primary, tags=tags.get(cell, ())
            )
            rows.append(
                replace(named, age_s=age_s, error=state.error, relayed=relayed, relay_lost=relay_lost)
            )
    held = await STANDBYS.values(agent) if any(row.error for row in rows) else []
    return sorted((aged(row, held) for row in rows), key=lambda row: (row.registry, row.name))
