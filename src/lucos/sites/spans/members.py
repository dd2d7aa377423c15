"""Adds sites to a VE, and drops sites."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import UNSET
from msgspec.structs import replace

from lucos.api.requests import DetachPart, GetPart
from lucos.common.errors import LucError, Refused, UnknownObject, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.environments.records.spans import Span, check_divisible, described, unfinished
from lucos.environments.records.ves import VES
from lucos.model import VeState
from lucos.model.ve.span import SpanChange
from lucos.sites.liveness import check_silent
from lucos.sites.spans.coordinator import (
    Parts,
    ask,
    ask_each,
    changing,
    finish,
    next_revision,
    owners_of,
    read_parts,
    revision_of,
    site_named,
    span_of,
    try_each,
)
from lucos.sites.spans.images import check_members, copy_images
from lucos.sites.spans.lost_parts import declare_lost


async def add_member(context: Context, name: str, site: str) -> Span:
    """Share a VE with a site, and tell all members the current specs of this site's VMs.

    Needs no signature and no other site if they know both already.
    """
    agent, site = context.agent, await site_named(context, site)
    span, part = await span_of(context, name), await VES.get(agent, name)
    if part is None:
        raise UnknownObject(f"no VE is called {name}", hint="luc ve ls lists the VEs")
    recorded = {vm.id: described(vm) for vm in span.ve.vms} if span else {}
    specs = recorded | {vm.id: described(vm) for vm in part.vms}
    if span and site in span.members and not span.pending and specs == recorded:
        return span
    parts = await read_parts(context, name, (*(span.members if span else [agent.sites.name]), site))
    if change := _unfinished_work(parts):
        raise unfinished(name, change)
    owners = owners_of(parts)
    for vm in sorted(owners.keys() - specs.keys()):
        raise Refused(f"this site has no description of {vm}", hint="luc apply with sites joins the parts")
    whole = replace(span.ve if span else part, vms=tuple(specs.values()), state=VeState.WAITING, settled=True)
    whole = replace(whole, off=(), stopping=(), deleting=(), leaving=(), life=0, restored=0, sleep=0)
    whole = replace(whole, rebooting=UNSET, booted_mib=UNSET)
    check_divisible(whole, owners)
    whole = next_revision(whole, parts, owners)
    await copy_images(context, await check_members(context, whole))
    async with changing(context, whole, parts, SpanChange.ADD_SITE):
        await finish(context, whole)
    return await _existing(context, name)


async def drop_members(context: Context, name: str, sites: Collection[str], *, lost: bool) -> list[str]:
    """Returns the remaining members. Dropping the last member leaves an ordinary VE."""
    here, span = context.agent.sites.name, await _existing(context, name)
    if (strangers := {*sites} - {*span.members}) and not span.pending:
        raise UnknownObject(f"{name} has no site {min(strangers)!r}", hint=f"it has {listed(span.members)}")
    if here in sites:
        if span.members != (here,):
            raise Refused(f"{here} cannot drop itself from {name}", hint="run this in a site that stays")
        await ask(
            context, here, DetachPart(name, span.revision, (*(await ask(context, here, GetPart(name))).vms,))
        )
        return []
    parts = await read_parts(context, name, (site for site in span.members if site not in sites))
    leaving = {}
    for site, part in (
        await try_each(context, {s: GetPart(name) for s in span.members if s in sites})
    ).items():
        if isinstance(part, LucError):
            if not isinstance(part, Unreachable | UnknownObject):
                raise part
            if not lost:
                hint = f"if {site} is off permanently, --lost gives up its VMs"
                raise Refused(f"{site} may still run VMs of {name}: {part.message}", hint=hint)
            if site in context.agent.sites.cells:
                await check_silent(context.agent, site)
                await declare_lost(context, span, site)
        elif part.span and part.span.id == span.id and here in part.members:
            if part.vms:
                hint = "luc migrate moves a VM to another site, and luc rm deletes a VM"
                raise Refused(f"{site} answers, and still has {listed(part.vms, 3)}", hint=hint)
            leaving[site] = DetachPart(name, revision_of(part))
    await ask_each(context, leaving)
    whole, earlier = next_revision(span.ve, parts, {}), _unfinished_work(parts)
    async with changing(context, whole, parts, SpanChange.DROP_SITE):
        await finish(context, whole, earlier)
    return [*parts]


def _unfinished_work(parts: Parts) -> SpanChange:
    changes = (part.pending for part in parts.values())
    return next((each for each in changes if each in (SpanChange.APPLY, SpanChange.REMOVE)), SpanChange.NONE)


async def _existing(context: Context, name: str) -> Span:
    if span := await span_of(context, name):
        return span
    raise UnknownObject(f"no VE called {name} spans sites", hint=f"luc info {name} shows the sites of a VE")
