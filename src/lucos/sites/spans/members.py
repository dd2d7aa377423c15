"""Adds sites to a VE, and drops sites."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import UNSET
from msgspec.structs import replace

from lucos.api.requests import DetachPart, GetPart, RecordPart
from lucos.common.errors import LucError, Refused, UnknownObject, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.environments.records.spans import Span, check_divisible, described, described_ve, unfinished
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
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
    whole = described_ve(span, part)
    is_member = span and site in span.members and not (span.pending or span.temporary)
    if span and is_member and whole.vms == tuple(map(described, span.ve.vms)):
        return span
    parts = await read_parts(context, name, (*(span.members if span else [agent.sites.name]), site))
    if change := unfinished_work(parts):
        raise unfinished(name, change)
    owners = owners_of(parts)
    for vm in sorted(owners.keys() - {vm.id for vm in whole.vms}):
        raise Refused(f"this site has no description of {vm}", hint="luc apply with sites joins the parts")
    check_divisible(whole, owners)
    whole = with_span(next_revision(whole, parts, owners), temporary=False)
    await copy_images(context, await check_members(context, whole, parts))
    async with changing(context, whole, parts, SpanChange.ADD_SITE):
        await finish(context, whole)
    return await _existing(context, name)


async def drop_members(context: Context, name: str, sites: Collection[str], *, lost: bool) -> list[str]:
    """Returns the remaining members. A span that is left with one member ends by itself."""
    here = context.agent.sites.name
    if not await span_of(context, name) and await VES.record(context.agent, name):
        # Programs for 0.4.0 drop the sites after a migration, whose span has ended by now.
        return [*{here} - {await site_named(context, site) for site in sites}]
    span = await _existing(context, name)
    if (strangers := {*sites} - {*span.members}) and not (span.pending or span.temporary):
        raise UnknownObject(f"{name} has no site {min(strangers)!r}", hint=f"it has {listed(span.members)}")
    staying = [site for site in span.members if site not in sites]
    if here in sites and (lost or not staying) and span.members != (here,):
        raise Refused(f"{name} needs a site that stays", hint=f"leave out {here}")
    if not staying:
        vms = (await ask(context, here, GetPart(name))).vms
        await ask(context, here, DetachPart(name, span.revision, (*vms,)))
        return []
    parts = {
        s: part for s, part in (await read_parts(context, name, (*staying, here))).items() if s in staying
    }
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
            if site in (*context.agent.sites.cells, *context.agent.sites.directory.removed.values()):
                await declare_lost(context, span, site)
        elif part.span and part.span.id == span.id and here in part.members:
            if part.vms:
                hint = f"luc migrate {min(part.vms)} {staying[0]} moves a VM, and luc rm deletes a VM"
                raise Refused(f"{site} answers, and still has {listed(part.vms, 3)}", hint=hint)
            leaving[site] = DetachPart(name, revision_of(part))
    await ask_each(context, leaving)
    whole, earlier = next_revision(span.ve, parts, {}), unfinished_work(parts)
    kept = {vm for part in parts.values() for vm in (*part.vms, *part.moving)}
    if lost and any(vm.id not in kept for vm in whole.vms):  # the lost site may return with these VMs
        whole = with_span(whole, temporary=False)
    elif not lost and len(parts) == 1 and kept and parts[staying[0]].moves_whole:
        whole = with_span(whole, temporary=True)
    async with changing(context, whole, parts, SpanChange.DROP_SITE):
        await finish(context, whole, earlier)
    return [*parts]


async def undo_addition(context: Context, whole: VirtualEnvironment, before: Parts, site: str) -> None:
    """Drop a site that a migration has added to a permanent span, unless a VM has gone there."""
    if not whole.span or whole.span.temporary or any(site in part.members for part in before.values()):
        return
    name, revision = whole.name, whole.span.revision
    parts = await ask_each(context, dict.fromkeys(before, GetPart(name)))
    if parts[site].vms or any(part.moving or revision_of(part) != revision for part in parts.values()):
        return
    await ask(context, site, DetachPart(name, revision_of(parts.pop(site))))
    restored = next_revision(whole, parts, {})
    for member, part in parts.items():
        if before[member].members:
            await ask(context, member, RecordPart(restored, revision=revision, vms=(*part.vms,)))
        else:
            await ask(context, member, DetachPart(name, revision, (*part.vms,)))


def with_span(whole: VirtualEnvironment, *, temporary: bool) -> VirtualEnvironment:
    return replace(whole, span=whole.span and replace(whole.span, temporary=temporary or UNSET))


def unfinished_work(parts: Parts) -> SpanChange:
    changes = (part.pending for part in parts.values())
    return next((each for each in changes if each in (SpanChange.APPLY, SpanChange.REMOVE)), SpanChange.NONE)


async def _existing(context: Context, name: str) -> Span:
    if span := await span_of(context, name):
        return span
    raise UnknownObject(f"no VE called {name} spans sites", hint=f"luc info {name} shows the sites of a VE")
