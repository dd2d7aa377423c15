"""Decides which sites answer a request.

1. A request that names a site goes there.
2. A name of this site stays here, without the WAN. For a spanning VE, the sites with its VMs answer.
   But a change by a VM's short name is refused if another site is known to have a VE of that name.
3. A name that a command of this site has removed keeps meaning the site where it was.
4. Any other name goes to the one site that has it. An unreachable site counts with its last known state.
5. A deletion or a VE file goes only to a site to which this site has sent that bare name. Any site can
   claim a name, and shops have VEs of the same names.
6. A VE file or a backup creates no twin of a VE that has migrated away from this site.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

from lucos.access import dispatch
from lucos.access.forwarding.origin import is_other_site
from lucos.access.site_login import signer_of
from lucos.api import requests as r
from lucos.api.backups import BackupRow
from lucos.common.errors import AlreadyExists, Forbidden, LucError, Refused, UnknownObject, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.federation.summary import last_known
from lucos.control.queries.trackers import survey_of
from lucos.control.queries.vjobs import vjobs_of
from lucos.control.table import TABLE
from lucos.environments.name_lookup import locations, ve_of
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.spans import Span
from lucos.environments.records.undo_log import UNDO
from lucos.environments.records.ves import VES
from lucos.model.names import is_ve_name
from lucos.model.site_selector import SiteTags, selector_of
from lucos.sites.names.backups import is_only_here, left_behind, with_remote
from lucos.sites.names.disks import apart, attach_in
from lucos.sites.names.memory import Place, recall, remember
from lucos.sites.names.search import Match, Matches, ask_sites, last_matches, matches_here
from lucos.sites.names.subjects import NAME_CHARS_MAX, WITH_FILE, Kind, Subject, subject_of, with_name
from lucos.sites.names.tagged import ByTag, in_tagged_sites
from lucos.sites.shared.tags import site_tags
from lucos.sites.spans.coordinator import SpanChanged, ask, is_alone, is_local, span_of
from lucos.sites.spans.spread import ACROSS, Spread, read_spread, vms_meant

T = TypeVar("T")

LOOKUP_S = 1.0
"""Consoles of local VMs must open without a quorum, so their lookup gives up on a slow registry."""

_DELETIONS = (r.Delete, r.DeleteDisk)
_DESTRUCTIVE = (r.Kill, r.Restore, r.Forget, r.RevertDisk, r.Undo, r.Rename)
"""These are refused if the name was last in another site: its VE may have been removed there."""
_OF_BACKUPS = (r.Backups, r.VerifyBackups, r.RestoreBackup)
"""This site's target may have backups of a VE whose site is lost."""
_OF_CHECKPOINTS = (r.Checkpoints, r.Forget)
"""These also concern the members that have no VM."""
_BY_HANDLER = (*WITH_FILE, r.AddSite, r.DropSite, r.Give, r.TagVe, r.Ps, r.Info, r.Delete, r.Migrate)
"""Given a whole spanning VE, their handlers deal with the other members."""
_OF_FILE = (r.Edit, r.GetSettings, r.Rename)
"""These concern the VE's file, which all members have, even if they name one VM."""
_SHARED_CHANGES = (
    *(r.AddUser, r.SetRole, r.SetPassword, r.RemoveTotp, r.RemoveUser, r.CreateToken, r.RemoveToken),
    *(r.AddGroup, r.SetGroup, r.RemoveGroup, r.EnableOidc, r.DisableOidc),
    *(r.SetQuota, r.RemoveQuota, r.DivideQuotas, r.RemoveSite, r.TagSites),
)
"""Never forwarded: they need the user's key, and may carry a secret."""


class Route(NamedTuple):
    """One other `site`, or the parts of a spanning VE. By default this site answers alone.

    `backups` is the answer to a listing that covers the VE's present site and this one.
    """

    site: str = ""
    spread: Spread | None = None
    backups: list[BackupRow] | None = None
    disk_to: str = ""  # the site of the VM that attaches a disk of this site


async def answer(context: Context, request: r.Request[T], route: Route | None = None) -> T:
    """Carry out a request, wherever its subject is."""
    dispatch.check_permission(context, request)
    site, spread, backups, disk_to = route or await route_of(context, request)
    if backups:
        return cast("T", backups)
    if disk_to and isinstance(request, r.AttachDisk):
        attached = await attach_in(context, request, disk_to)
        await _note_use(context, Subject(request.disk, Kind.DISK).keys, disk_to)
        return cast("T", attached)
    if site:
        return await ask(context, site, request)
    if spread and spread.target != spread.ve and spread.target.lower() == spread.ve.lower():
        spread, request = spread._replace(target=spread.ve), with_name(request, spread.ve)
    if spread is None:
        may_spread = context.agent.sites.maybe_federated and not context.one_site
        if may_spread and isinstance(request, ByTag) and request.tags:
            return cast("T", await in_tagged_sites(context, request))
        return await dispatch.answer(context, request)
    if across := ACROSS.get(type(request)):
        try:
            result: T = await across(context, request, spread)
        except SpanChanged:
            return await answer(context, request)
        return result
    for other in (each for each in spread.sites if each != context.agent.sites.name):
        await context.warn(spread.ve, f"this leaves out {other}: repeat the command with {other}/{spread.ve}")
    return await dispatch.answer(context, request)


async def route_of(context: Context, request: r.Request[Any], named_site: str = "") -> Route:
    sites, route = context.agent.sites, Route()
    if named_site and await is_other_site(sites, named_site):
        if isinstance(request, _SHARED_CHANGES):
            await context.warn(named_site, f"all sites share this setting, not only {named_site}")
            return route
        route = Route(sites.cell_of(named_site).name)
    if not sites.maybe_federated or not context.may(TABLE[type(request)].needs):
        return route
    subject = await subject_of(request)
    if subject and not (named_site or context.one_site or _is_for_this_site(request)):
        route = await _find(context, request, subject)
        if route.site and isinstance(request, _OF_BACKUPS):
            route = await _to_backups(context, request, route.site)
    if sites.federated and sites.has_registry and TABLE[type(request)].recorded:
        with suppress(Unreachable):
            await _note(context, request, subject, route.site or sites.name, is_named=bool(named_site))
    return route


async def _to_backups(
    context: Context, request: r.Backups | r.VerifyBackups | r.RestoreBackup, site: str
) -> Route:
    if not (own := await left_behind(context, request.ve, request.target)):
        return Route(site)
    if isinstance(request, r.Backups):
        return Route(backups=await with_remote(context, request, site, own))
    return Route("" if await is_only_here(context, request, site, own) else site)


def _is_for_this_site(request: r.Request[Any]) -> bool:
    match request:
        case r.Launch() | r.CreateDisk():
            return True
        case r.ProtectVe():
            return request.undo or bool(request.site)
        case r.Backups() | r.VerifyBackups() | r.RestoreBackup():
            return "@" in request.target
        case _:
            return False


async def _find(context: Context, request: r.Request[Any], subject: Subject) -> Route:
    if isinstance(request, r.Run):
        return await _instead_of_twin(context, request, subject)
    agent, limit_s = context.agent, None if TABLE[type(request)].recorded else LOOKUP_S
    try:
        async with asyncio.timeout(limit_s):
            own = [each for each in await matches_here(agent, subject) if _may_see(context, each)]
    except (TimeoutError, Unreachable):
        if limit_s is None:
            raise
        return Route()
    if len(own) == 1 and own[0].ve and not subject.is_in(own[0].ve) and TABLE[type(request)].recorded:
        await _check_short_name(context, subject.name, own[0].ve)
    if len(own) == 1 and own[0].span_id:
        route = await _among_members(context, request, subject, own[0].ve)
    elif isinstance(request, r.RestoreBackup) and not request.name:
        return await _instead_of_twin(context, request, subject)
    elif own or await _is_host_or_job(context, request, subject):
        route = Route()
    else:
        route = await _elsewhere(context, request, subject)
    return await _to_disk(context, request, route) if isinstance(request, r.AttachDisk) else route


async def _check_short_name(context: Context, name: str, ve: str) -> None:
    """Within a site, a VE's name hides a VM's short name. So the user may mean another site's VE."""
    agent, subject = context.agent, Subject(name, Kind.VE)
    sites = [*_best(context, subject, await last_matches(agent, subject, agent.sites.others))]
    place = await recall(agent, subject.keys, _operator(context))
    if not sites and place and place.migrated and not context.caller.confined_to:
        states = await last_known(agent, place.sites)
        sites = [site for site, state in states.items() if state.heard_s < place.time_s]
    if sites:
        ves = [f"{site}/{name}" for site in sites]
        why = f"{name} is ambiguous: the VM {ve}.{name}, or the VE {listed(ves, 3)}"
        raise UnknownObject(why, hint=f"write {ve}.{name} or {ves[0]}")


async def _instead_of_twin(context: Context, request: r.Request[Any], subject: Subject) -> Route:
    """For a request that would create the VE here, with other data than it has after its migration."""
    agent, name = context.agent, subject.name
    place = await recall(agent, subject.keys, _operator(context))
    if not (place and place.migrated) or await matches_here(agent, subject):
        return Route()
    answers = await ask_sites(agent, subject)
    found = _best(context, subject, answers)
    silent = [site for site in place.sites if site in agent.sites.others and site not in answers]
    if not (homes := [site for site in place.sites if site in found] or silent or [*found]):
        return Route()
    if isinstance(request, r.Run) and len(homes) == 1 and homes[0] in found.keys() & {*place.sites}:
        return Route(homes[0])
    hint = f"for another {name} in this site, add --site {agent.sites.name} after luc"
    if isinstance(request, r.RestoreBackup):
        hint = f"--as NAME restores a copy; {hint}"
    raise AlreadyExists(f"{name} has migrated, and may run in {listed(homes, 3)}", hint=hint)


async def _among_members(context: Context, request: r.Request[Any], subject: Subject, ve: str) -> Route:
    span, part = await span_of(context, ve), await VES.get(context.agent, ve)
    is_whole = subject.name.lower() == ve.lower()
    if span and part and not part.vms and (site := await _site_that_left(context, span)):
        return Route(site)
    if (
        not (span and part)
        or await _needs_no_other_part(context, request, span)
        or (is_whole and isinstance(request, _BY_HANDLER))
    ):
        return Route()
    foreign = {vm.id for vm in span.ve.vms} - {vm.id for vm in part.vms}
    if not (is_whole or vms_meant(subject.name, foreign) or isinstance(request, _OF_FILE)):
        return Route()
    spread = await read_spread(context, ve, subject.name, span.id, span.members)
    is_own_trash = isinstance(request, r.Undo) and is_whole and await UNDO.records(context.agent, f"{ve}/")
    if is_own_trash or isinstance(request, _OF_FILE):
        return Route(spread=spread)
    return _to_parts(context, request, spread)


async def _needs_no_other_part(context: Context, request: r.Request[Any], span: Span) -> bool:
    if span.temporary or not isinstance(request, _OF_CHECKPOINTS):
        return await is_local(context, span)
    if not await is_alone(context, span):
        return False
    if others := [site for site in span.members if site != context.agent.sites.name]:
        await context.warn(
            span.ve.name, f"checkpoints in {listed(others)} are left out: no login, or no link"
        )
    return True


async def _site_that_left(context: Context, span: Span) -> str:
    """The site with all VMs, if it has dropped this site's empty part."""
    if await is_local(context, span):
        return ""
    spread = await read_spread(context, span.ve.name, span.ve.name, span.id, span.members)
    return next((site for site in spread.holders if spread.parts[site].members == (site,)), "")


def _to_parts(context: Context, request: r.Request[Any], spread: Spread) -> Route:
    here, holders, ve = context.agent.sites.name, spread.holders, spread.ve
    if not holders and spread.missing:
        error = spread.missing[min(spread.missing)]
        raise type(error)(f"{spread.target} is not in this site: {error.message}", hint=error.hint)
    if type(request) in ACROSS and (len(spread.sites) > 1 or spread.moving):
        return Route(spread=spread)
    if isinstance(request, _OF_CHECKPOINTS) and spread.vacated and spread.target.lower() == ve.lower():
        return Route(spread=spread)
    if len(spread.sites) <= 1 or isinstance(request, r.Migrate | r.DropSite):
        return Route(holders[0] if holders and here not in holders else "")
    if here in holders:
        return Route(spread=spread)
    hint = f"name one part, such as {holders[0]}/{ve}; or type the command on a host of {holders[0]}"
    raise Refused(f"{ve} spans {listed(spread.sites)}, and has no VM in {here}", hint=hint)


async def _elsewhere(context: Context, request: r.Request[Any], subject: Subject) -> Route:
    sites, is_file = context.agent.sites, isinstance(request, WITH_FILE)
    place = await recall(context.agent, subject.keys, _operator(context))
    if place and place.foreign and isinstance(request, (*_DELETIONS, *WITH_FILE)):
        place = None
    if place and place.removed and not is_file:
        await _mention_namesakes(context, subject, place.sites[0])
        return Route(place.sites[0] if place.sites[0] in sites.others else "")
    if (place and place.removed) or (not place and (is_file or await _has_remains(context, subject))):
        await _mention_namesakes(context, subject, sites.name)
        return Route()
    try:
        return await _search(context, request, subject, place)
    except LucError as error:
        if not isinstance(request, _OF_BACKUPS):
            raise
        await context.warn(subject.name, f"only the backup target of {sites.name} is used: {error.message}")
        return Route()


async def _search(context: Context, request: r.Request[Any], subject: Subject, place: Place | None) -> Route:
    agent, name, known = context.agent, subject.name, place.sites if place else ()
    answers = await ask_sites(agent, subject)
    silent = [site for site in agent.sites.others if site not in answers]
    found = _best(context, subject, answers | await last_matches(agent, subject, silent))
    if found.keys().isdisjoint(known):  # the summary may be older than a move
        found |= {site: Match(ve_of(name), "") for site in silent if site in known}
    if not found:
        if name in agent.sites.others:
            raise UnknownObject(f"{name} is a site", hint=f"luc --site {name} ps lists its VMs")
        if silent:
            await context.warn(name, f"{listed(silent, 3)} did not answer the search for {name}")
        return Route()
    site, match = _only(request, name, found, silent, await site_tags(agent) if len(found) > 1 else {})
    guarded = (*_DELETIONS, *WITH_FILE, *(_DESTRUCTIVE if known else ()))
    if isinstance(request, guarded) and found.keys().isdisjoint(known):
        how = f"add --site {site} after luc" if isinstance(request, WITH_FILE) else f"write {site}/{name}"
        raise UnknownObject(
            f"{agent.sites.name} has no {name}, but {site} has", hint=f"if you mean that, {how}"
        )
    if isinstance(request, _OF_BACKUPS) and site in silent:
        raise Unreachable(f"{name} is in {site}, which did not answer")
    try:
        signer_of(context)
    except Forbidden as error:
        raise UnknownObject(f"{name} is in {site}; {error.message}", hint=error.hint) from None
    if not match.span_id:
        return Route(site)
    return _to_parts(
        context, request, await read_spread(context, match.ve, name, match.span_id, match.members)
    )


def _best(context: Context, subject: Subject, matches: Matches) -> dict[str, Match]:
    """One match of each site. As within a site, a VE's name hides a VM's short name."""
    seen = {site: each for site in sorted(matches) for each in matches[site] if _may_see(context, each)}
    return {site: each for site, each in seen.items() if subject.is_in(each.ve)} or seen


def _only(
    request: r.Request[Any], name: str, found: dict[str, Match], silent: list[str], tags: SiteTags
) -> tuple[str, Match]:
    """Raises unless all sites have parts of one VE."""
    found = {site: each for site, each in found.items() if not each.is_empty} or found
    site = min(found, key=lambda each: each in silent)
    match = found[site]
    parts = {
        it for it in match.members if it in silent or (it in found and found[it].span_id == match.span_id)
    }
    if found.keys() - parts - {site}:
        names = [f"{each}/{name}" for each in found]
        how = f"--site {site} after luc" if isinstance(request, WITH_FILE) else names[0]
        hint = f"name one, such as {how}; for all of them, add --site {selector_of(found, tags)} after luc"
        raise UnknownObject(f"{name} is ambiguous: {listed(names, 5)}", hint=hint)
    return site, match


async def _mention_namesakes(context: Context, subject: Subject, meant: str) -> None:
    others = (site for site in context.agent.sites.others if site != meant)
    if found := _best(context, subject, await last_matches(context.agent, subject, others)):
        names = listed([f"{site}/{subject.name}" for site in found], 3)
        await context.warn(subject.name, f"{subject.name} means {meant}/{subject.name} here, not {names}")


async def _is_host_or_job(context: Context, request: r.Request[Any], subject: Subject) -> bool:
    if isinstance(request, r.Info | r.Workload) and await context.agent.roster.knows(subject.name.lower()):
        return True
    return any(map(subject.is_in, await vjobs_of(context)))


async def _has_remains(context: Context, subject: Subject) -> bool:
    """Whether this site has trash, checkpoints or unrecorded VMs under the name."""
    agent, ve = context.agent, ve_of(subject.name)
    if subject.kind is Kind.DISK:
        return False
    earlier = [it.ve for it in await UNDO.values(agent, f"{ve}/")]
    earlier += [it.ve for it in await CHECKPOINTS.values(agent, f"{ve}/") if not it.void]
    if any(_may_see(context, Match(ve, each.owner)) for each in earlier):
        return True
    vms = () if context.caller.confined_to else locations(await survey_of(agent, ve))
    return subject.name in vms or subject.is_short_for(vms)


async def _to_disk(context: Context, request: r.AttachDisk, to_vm: Route) -> Route:
    agent, disk = context.agent, Subject(request.disk[:NAME_CHARS_MAX], Kind.DISK)
    if any(_may_see(context, each) for each in await matches_here(agent, disk)):
        return Route(disk_to=to_vm.site) if to_vm.site else to_vm
    if not to_vm.site and (found := _best(context, disk, await ask_sites(agent, disk))):
        raise apart(request, min(found), agent.sites.name)
    return to_vm


async def _note(
    context: Context, request: r.Request[Any], subject: Subject | None, site: str, *, is_named: bool
) -> None:
    agent, operator, keys = context.agent, _operator(context), subject.keys if subject else ()
    place = await recall(agent, keys, operator) if keys else None
    is_own = site == agent.sites.name or (place and not place.foreign and site in place.sites)
    note = partial(remember, agent, operator=operator, foreign=not is_own)
    match request:
        case r.Delete(confirmed=ves) if ves:
            await note([ve for ve in ves if "/" not in ve], [site], removed=True)
        case r.Delete() | r.DeleteDisk() | r.Release() | r.Rename(dry_run=False) if keys:
            await note(keys[:1], [site], removed=True)
        case r.Migrate(node=node) if (target := node.partition("/")[0].lower()) in agent.sites.cells:
            await note(keys, [site, target], migrated=bool(is_own and place and place.migrated))
        case _ if keys and is_named:
            await _note_use(context, keys, site, foreign=True)
    if isinstance(request, r.Clone | r.Rename | r.RestoreBackup) and is_ve_name(request.name):
        await _note_use(context, (request.name.lower(),), site, foreign=is_named)


async def _note_use(context: Context, keys: tuple[str, ...], site: str, *, foreign: bool = False) -> None:
    if site == context.agent.sites.name:
        return
    place = await recall(context.agent, keys, _operator(context))
    # A change of a namesake must not redirect a repeated removal, nor the file of a migrated VE.
    if not place or (site in place.sites if place.removed else place.foreign or not foreign):
        await remember(context.agent, keys, [site], _operator(context), foreign=foreign)


def _operator(context: Context) -> str:
    return "" if context.may(Permission.GOVERN) else context.caller.name


def _may_see(context: Context, match: Match) -> bool:
    return not context.caller.confined_to or match.owner in context.caller.owners
