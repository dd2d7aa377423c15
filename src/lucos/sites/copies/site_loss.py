"""`luc site recover`: has each holder start the VEs of a lost cell. Works in any other cell."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import RecoveryRow
from lucos.api.requests.backups import HeldCopy
from lucos.common.errors import InputError, LucError, Refused, UnknownObject, Unreachable
from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.federation.directory import record_name
from lucos.control.federation.summary import OUTAGES, State, last_known
from lucos.control.table import operation
from lucos.model.names import VE_NAME_RULE, is_ve_name
from lucos.sites.copies.approval import approve_or_warn
from lucos.sites.copies.holdings import (
    best_copies,
    holdings_of,
    is_due,
    order_for,
    running_elsewhere,
)
from lucos.sites.copies.records import PROTECTED
from lucos.sites.copies.steps import step
from lucos.sites.liveness import check_silent, is_alive
from lucos.sites.names.memory import recall, remember
from lucos.sites.unfenced import signs_with, warn_if_unfenced

PROBE_PAUSE_S = 2.0


@operation(requests.RecoverSite, needs=Permission.GOVERN, always_audited=True)
async def recover_site(context: Context, request: requests.RecoverSite) -> list[RecoveryRow]:
    agent, site = context.agent, request.site.lower()
    request = replace(request, site=site, holder=request.holder.lower(), standby=request.standby.lower())
    await _check(context, request)
    state, rows = (await last_known(agent, [site])).get(site, State()), []
    copies = await _chosen(context, request, state)
    returned = asyncio.create_task(_await_return(agent, site))
    try:
        for copy in copies:
            row = RecoveryRow(copy.ve, copy.data_s, site=copy.holder)
            try:
                if returned.done():
                    raise Refused(f"{site} answers again, and boots this VE itself", hint="luc site ls")
                row = replace(row, data_s=await _recover(context, request, copy))
            except LucError as error:
                row = replace(row, error=error.in_full)
            rows.append(replace(row, missing_s=max(state.heard_s - row.data_s, 0.0) if row.data_s else 0.0))
    finally:
        returned.cancel()
    return rows


async def _check(context: Context, request: requests.RecoverSite) -> None:
    sites, site = context.agent.sites, request.site
    if request.name and not (request.ve and is_ve_name(request.name)):
        raise InputError("--as needs --ve, and a valid name", hint=f"use {VE_NAME_RULE}")
    await sites.refresh()
    if site == sites.name:
        raise InputError(f"this host is in {site}", hint="run the command in another site")
    for name in sorted({request.holder, request.standby} - {"", *sites.cells}):
        raise UnknownObject(f"there is no autonomous site {name!r}", hint="luc site ls lists the sites")
    if site in sites.cells and not await check_silent(context.agent, site) and not request.site_is_off:
        await context.warn(
            site, f"{sites.name} reaches no other site: if its own uplink is down, {site} still runs"
        )


async def _chosen(context: Context, request: requests.RecoverSite, state: State) -> list[HeldCopy]:
    """Omits the copies that have ended, or whose VMs run, unless the request asks for them."""
    site = request.site
    holdings = await holdings_of(context, site) if context.agent.sites.federated else {}
    every = [it for each in holdings.values() for it in each.copies]
    copies = best_copies(
        it for it in every if request.ve in ("", it.ve) and request.holder in ("", it.holder)
    )
    if not copies:
        why = f"found no standby copy of {request.ve or 'a VE'} of {site}"
        raise UnknownObject(why, hint="luc site ls names the sites that have such copies")
    if request.ve and not request.name and (running := running_elsewhere(holdings, copies[0])):
        hint = f"luc stop {running[0]} first, or add --as NAME for a separate copy"
        raise Refused(f"{listed(running, 3)} would run twice", hint=hint)
    chosen = [it for it in copies if request.ve or is_due(holdings, it, request.before_s)]
    omitted = [it.ve for it in copies if it not in chosen]
    why = f"recovered already, moved, or no longer copied: {listed(omitted)}"
    hint = "--ve NAME recovers such a VE"
    if not chosen:
        raise Refused(why, hint=hint)
    if not request.site_is_off:
        if omitted:
            await context.warn(site, f"{why}; {hint}")
        if not request.ve:
            await warn_of_uncopied(context, site, state, every)
    if not all(signs_with(context, it.admin_keys) for it in chosen if it.data_s):
        await warn_if_unfenced(context, site, is_final=request.site_is_off, is_new_order=False)
    return chosen


async def warn_of_uncopied(context: Context, site: str, state: State, copies: list[HeldCopy]) -> None:
    known = {row.name for row in state.summary.ves} if state.summary else set()
    if others := known - {it.ve for it in copies}:
        ways = f"try luc backup restore; for a VE that spans sites: luc ve drop-site VE {site} --lost"
        await context.warn(site, f"found no standby copy of {listed(sorted(others))}; {ways}")


async def _await_return(agent: AgentComponents, site: str) -> None:
    while True:
        await asyncio.sleep(PROBE_PAUSE_S)
        if site in agent.sites.cells and await is_alive(agent, site):
            return


async def _recover(context: Context, request: requests.RecoverSite, copy: HeldCopy) -> float:
    standby = await _next_holder(context.agent, request, copy)
    order = order_for(context, request.site, copy) if request.site_is_off else None
    data_s = await step(
        context, copy.holder, requests.RecoverCopy(copy, replace(request, standby=standby), order)
    )
    name = request.name or copy.ve
    if order:
        with suppress(Unreachable):
            await _redirect_name(context.agent, request.site, copy, name)
    if standby not in ("", request.site):
        if order:
            await approve_or_warn(context, copy.holder, name, lambda site: site == standby)
    elif not order:
        why = f"{name} will have no standby copy until {request.site} is back or replaced"
        await context.warn(name, f"{why}; --standby SITE names a site for one")
    return data_s


async def _redirect_name(agent: AgentComponents, lost: str, copy: HeldCopy, name: str) -> None:
    await OUTAGES.update(
        agent,
        record_name(copy.cell_number),
        lambda it: it and replace(it, recovered=it.recovered | {copy.ve}),
    )
    if name == copy.ve and (place := await recall(agent, [name.lower()])) and lost in place.sites:
        await remember(
            agent, [name], [copy.holder], foreign=place.foreign or place.removed, migrated=place.migrated
        )


async def _next_holder(agent: AgentComponents, request: requests.RecoverSite, copy: HeldCopy) -> str:
    """Only a site that is trusted with such data already. No shop gets another shop's disks unasked."""
    sites = agent.sites
    in_use = sorted({it.site for it in await PROTECTED.values(agent)}) if copy.holder == sites.name else []
    wanted = [it for it in (sites.primary, *in_use) if it != request.site]
    return next(
        (it for it in (request.standby, *wanted, request.site) if it in sites.cells and it != copy.holder), ""
    )
