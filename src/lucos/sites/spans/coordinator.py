"""The steps that all changes of a whole VE share.

1. Read which VMs each member owns.
2. Record a new revision as pending in each member, if the member is still as read. This blocks hand-overs,
   and the remaining steps of any concurrent change.
3. Change the parts.
4. Clear the pending mark. Until then, repeating the command continues the change.

The coordinator signs a spec from another site only if an admin migrates that VE from there.
"""

from __future__ import annotations

import asyncio
import dataclasses
import secrets
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.dispatch import answer
from lucos.access.forwarding.calls import SILENCE_S, call_site
from lucos.access.forwarding.origin import is_other_site
from lucos.api.requests import GetPart, RecordPart, Request
from lucos.common.clock import now_s
from lucos.common.errors import AlreadyExists, InputError, LucError, OperationFailed, Refused
from lucos.common.plain import listed
from lucos.common.tasks import try_all
from lucos.control.context import Context
from lucos.control.orders import abort_moves
from lucos.control.queries.trackers import survey_of
from lucos.environments.records.spans import (
    LEFT_SPANS,
    SPANS,
    LeftSpan,
    LeftSpans,
    Span,
    check_names_agree,
    check_not_moving,
)
from lucos.environments.records.ves import VES
from lucos.environments.waiting.obstacles import check_no_checkpoint, check_still
from lucos.environments.waiting.queue import Occupied
from lucos.model import Outcome, VirtualEnvironment
from lucos.model.ve.span import MEMBERS_MAX, PartState, SpanChange, SpanRef
from lucos.resources.vm_orders import Wait

STATE_S = 30.0
PROBE_S = 5.0

T = TypeVar("T")
Parts = Mapping[str, PartState]

SETTLING_S = 60.0
"""The wait for a hand-over without a transfer. After that, it probably needs a host that is down."""


class SpanChanged(Refused):
    """The span has changed or ended while a command waited. That command has done nothing yet."""


async def span_of(context: Context, name: str) -> Span | None:
    """The span record of a VE that the caller may see, with the current owner and tags."""
    span = await SPANS.get(context.agent, name) if context.agent.sites.maybe_federated else None
    if span and not context.agent.sites.federated:
        await context.agent.sites.refresh()
    if span and (part := await VES.get(context.agent, name)):
        span = replace(span, ve=replace(span.ve, owner=part.owner, tags=part.tags))
        return span if not context.caller.confined_to or part.owner in context.caller.owners else None
    return None if context.caller.confined_to else span


def unconfined(context: Context) -> Context:
    """For a further request of an owner, whose view has only the names from the start of this one."""
    return dataclasses.replace(context, agent=context.whole_agent)


async def site_named(context: Context, name: str) -> str:
    """The name of a cell. Refuses an ordinary site within a cell."""
    await is_other_site(context.agent.sites, name)
    return context.agent.sites.cell_of(name).name


async def ask(context: Context, site: str, request: Request[T]) -> T:
    """Send a request to one member, which may be this site."""
    if site == context.agent.sites.name:
        caller = dataclasses.replace(context.caller, from_site=site)
        return await answer(dataclasses.replace(context, caller=caller, one_site=True), request)
    try:
        return await call_site(context, site, request, STATE_S if isinstance(request, GetPart) else SILENCE_S)
    except LucError as error:
        where = "" if error.message.startswith(f"the site {site} ") else f"{site}: "
        raise type(error)(where + error.message, hint=error.hint) from None


async def try_each(context: Context, requests: Mapping[str, Request[T]]) -> dict[str, T | LucError]:
    return await try_all(requests, lambda site: ask(context, site, requests[site]))


async def ask_each(context: Context, requests: Mapping[str, Request[T]]) -> dict[str, T]:
    results = {}
    for site, result in (await try_each(context, requests)).items():
        if isinstance(result, LucError):
            raise result
        results[site] = result
    return results


async def act_on_each(
    context: Context, name: str, requests: Mapping[str, Request[list[Outcome]]]
) -> list[Outcome]:
    """A member's error becomes a failed outcome, so that the user also sees what the other members did."""
    outcomes = []
    for site, result in (await try_each(context, requests)).items():
        if isinstance(result, LucError):
            outcomes.append(Outcome(f"{site}/{name}", False, error=result.in_full))
        else:
            outcomes += [replace(each, node=each.node and f"{site}/{each.node}") for each in result]
    return outcomes


class HandoverWait:
    """One command's wait. If it `goes_first`, it aborts this site's automatic migrations."""

    def __init__(self, context: Context, ve: str, *, goes_first: bool) -> None:
        self._context, self._ve = context, ve
        self._goes_first = goes_first and not context.caller.is_automatic
        self._wait, self._active_s = Wait(now_s()), now_s()

    async def pause(self, vm: str, *, in_handover: bool) -> bool:
        """Pause if the VM is occupied. Returns False if waiting is of no use."""
        survey = await survey_of(self._context.agent, self._ve)
        reason = f"{vm} is migrating between sites"
        try:
            check_still(survey, self._ve, {vm})
            check_no_checkpoint(survey, self._ve, {vm})
        except Occupied as obstacle:
            reason, self._active_s = obstacle.message, now_s()
            if self._goes_first and vm in obstacle.yielding:
                await abort_moves(self._context, obstacle.yielding[vm], [vm])
        else:
            if any(vm in (host.crossing_in or ()) for host in survey.snapshots.values()):
                self._active_s = now_s()
            if not in_handover or now_s() - self._active_s > SETTLING_S:
                return False
        await self._sleep(vm, reason)
        return True

    async def _sleep(self, vm: str, reason: str) -> None:
        context = self._context
        if text := self._wait.report(now_s(), reason):
            await context.progress(vm, text)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._wait.pause_s(now_s())):
                await context.cancellation.asked.wait()
        if context.cancellation.why:
            raise asyncio.CancelledError


async def read_parts(
    context: Context,
    name: str,
    members: Iterable[str],
    disks: Iterable[str] = (),
    *,
    goes_first: bool = False,
    home: str = "",
) -> Parts:
    """Waits for hand-overs among the members. Raises unless all answer, and agree on who owns each VM.

    The name means the VE in `home`, by default in this site.
    """
    members, disks, here = (*members,), (*disks,), home or context.agent.sites.name
    wait = HandoverWait(context, name, goes_first=goes_first)
    parts = first = await _read_parts(context, name, members, disks, here)
    while moving := [vm for part in parts.values() for vm, peer in part.moving.items() if peer in members]:
        if not await wait.pause(min(moving), in_handover=True):
            break
        try:
            parts = await _read_parts(context, name, members, disks, here)
        except AlreadyExists:  # a member has left, or its VE is ordinary
            raise SpanChanged(f"{name} has migrated meanwhile", hint="repeat this command") from None
    if parts[here].span != first[here].span:  # the caller has planned with the earlier revision
        raise SpanChanged(f"another command has changed {name} meanwhile", hint="repeat this command")
    return parts


async def _read_parts(
    context: Context, name: str, members: Iterable[str], disks: Iterable[str], here: str
) -> Parts:
    requests = dict.fromkeys(members, GetPart(name, (*disks,)))
    if len(requests) > MEMBERS_MAX:
        raise InputError(f"a VE can span {MEMBERS_MAX} sites, not {len(requests)}", hint="divide the VE")
    try:
        parts = await ask_each(context, requests)
    except LucError as error:
        why = f"{name} needs all its sites for this, and nothing was changed: {error.message}"
        ways = (
            f"; --site {here} after luc limits a command to this site's VMs"
            f"; luc ve drop-site {name} SITE --lost gives up a lost site"
        )
        local = ways if await span_of(context, name) else ""
        raise type(error)(why, hint=error.hint + local) from None
    own = parts[here].span
    for site, part in parts.items():
        if site != here and part.span and not (own and own.id and own.id == part.span.id):
            raise AlreadyExists(
                f"{site} has another VE called {name}, and both VEs are kept",
                hint=f"luc rename {here}/{name} NEW frees the name"
                if own
                else f"choose another name; or, to change that VE, run the command on a host of {site}",
            )
    check_not_dropped(here, name, parts)
    return parts


def check_not_dropped(here: str, name: str, parts: Parts) -> None:
    for site, part in parts.items():
        if part.members and here not in part.members:
            raise Refused(
                f"{site} has dropped {here} from {name}",
                hint=f"luc ve add-site {name} {here}, on a host of {site}, takes this site back",
            )


async def is_local(context: Context, span: Span) -> bool:
    """Whether this site has all VMs. No other site gets one without this site's consent."""
    part = await VES.get(context.agent, span.ve.name)
    own = {*span.deleted, *(vm.id for vm in (part.vms if part else ()))}
    return not (span.pending or span.moving) and own.issuperset(vm.id for vm in span.ve.vms)


async def reaches(context: Context, name: str, sites: Iterable[str]) -> bool:
    """Whether the request can change the VE in these sites now."""
    if context.one_site:
        return False
    others = {site: GetPart(name) for site in sites if site != context.agent.sites.name}
    with suppress(TimeoutError):
        answers = await asyncio.wait_for(try_each(context, others), PROBE_S)
        return not any(isinstance(each, LucError) for each in answers.values())
    return False


async def is_alone(context: Context, span: Span) -> bool:
    """Whether all VMs are local, and the other members cannot be told of a change."""
    if not await is_local(context, span) or await reaches(context, span.ve.name, span.members):
        return False
    latest = await span_of(context, span.ve.name)  # a VM may have left meanwhile
    return latest is not None and await is_local(context, latest)


async def without_absent(context: Context, span: Span) -> Span:
    """A VE whose VMs are all local drops its other sites if it cannot tell them of a change."""
    name, here = span.ve.name, context.agent.sites.name
    if span.members == (here,) or not await is_alone(context, span):
        return span
    parts = await read_parts(context, name, [here])
    whole = next_revision(span.ve, parts, {})
    await note_absent(context, name, span.members)
    await ask(context, here, RecordPart(whole, revision=span.revision, vms=(*parts[here].vms,)))
    return replace(await span_of(context, name) or span, members=(here,))


async def note_absent(context: Context, name: str, sites: Iterable[str], *, dry_run: bool = False) -> None:
    """Before a VE leaves these sites. They may still declare this site lost, and create its VMs again."""
    if others := sorted({*sites} - {context.agent.sites.name}):
        if not dry_run and (span := await span_of(context, name)):
            left = LeftSpan(span.id, name, (*others,))
            await LEFT_SPANS.update(context.whole_agent, "", lambda old: (old or LeftSpans()).adding(left))
        why = "which has none of its VMs, and cannot be asked now"
        await context.warn(
            name, f"{name} leaves {listed(others)}, {why}; luc ve add-site {name} {others[0]} adds it"
        )


async def repeat_in_other_parts(context: Context, name: str, request: Request[T]) -> None:
    """For an idempotent request about a whole VE. Does nothing unless the VE spans sites."""
    if context.one_site or (span := await span_of(context, name)) is None:
        return
    span = await without_absent(context, span)
    parts, here = await read_parts(context, name, span.members), context.agent.sites.name
    for part in parts.values():
        check_not_moving(part.moving)
    context.begin_step()
    await ask_each(context, {site: request for site, part in parts.items() if part.span and site != here})


def owners_of(parts: Parts) -> dict[str, str]:
    """The site of each VM. Raises during a hand-over, or if a dropped site has returned with duplicates."""
    for part in parts.values():
        check_not_moving(part.moving)
    check_names_agree(parts)
    owners, addresses = dict[str, str](), dict[str, str]()
    for site, part in parts.items():
        for vm, kept in part.vms.items():
            full = f"{site}/{vm}"
            other = f"{owners[vm]}/{vm}" if vm in owners else addresses.setdefault(kept.mac or vm, full)
            if other != full:
                raise Refused(f"{other} and {full} have one name or address", hint="luc rm removes one VM")
            owners[vm] = site
    return owners


def revision_of(part: PartState) -> str:
    return part.span.revision if part.span else ""


def next_revision(ve: VirtualEnvironment, parts: Parts, owners: Mapping[str, str]) -> VirtualEnvironment:
    known = (part.span.id for part in parts.values() if part.span)
    sites = {site: tuple(vm.id for vm in ve.vms if owners.get(vm.id) == site) for site in parts}
    refs = [part.span for part in parts.values() if part.members]
    temporary = bool(refs) and not ve.sites and all(ref and ref.temporary for ref in refs)
    temporary &= all(part.moves_whole for part in parts.values())
    ref = SpanRef(next(known, "") or secrets.token_hex(16), secrets.token_hex(8), temporary or UNSET)
    return replace(ve, sites=sites, span=ref)


@asynccontextmanager
async def changing(
    context: Context, whole: VirtualEnvironment, parts: Parts, change: SpanChange
) -> AsyncIterator[None]:
    """Record the change as pending. This site is first, so that the site can always resume the change."""
    requests = {
        site: RecordPart(whole, change, revision_of(part), tuple(part.vms)) for site, part in parts.items()
    }
    context.begin_step()
    here = context.agent.sites.name
    if here in requests:
        await ask(context, here, requests.pop(here))
    try:
        await ask_each(context, requests)
        yield
    except LucError as error:
        why = f"the change of {whole.name} in {listed(parts)} has failed: {error.in_full}"
        raise OperationFailed(why, hint=f"luc {change} continues from here") from None


async def finish(context: Context, whole: VirtualEnvironment, pending: SpanChange = SpanChange.NONE) -> None:
    assert whole.span
    here, request = context.agent.sites.name, RecordPart(whole, pending, whole.span.revision)
    await ask_each(context, {site: request for site in whole.sites or () if site != here})
    if here in (whole.sites or ()):
        await ask(context, here, request)
