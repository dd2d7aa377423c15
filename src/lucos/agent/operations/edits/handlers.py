"""An edit changes the stored VE file, and goes through plan and apply."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from lucos.access.dispatch import answer
from lucos.access.owners import growth
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.access.quotas.fields import check_ve
from lucos.agent.operations import ves
from lucos.agent.operations.edits.subject import Subject, is_same_everywhere, subject_of
from lucos.api import requests
from lucos.common.errors import Refused, Stale, UnknownObject
from lucos.control.arguments.ve_files import drafted
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.records.spans import unfinished
from lucos.environments.vefile.edit import settings_of
from lucos.model import VirtualEnvironment
from lucos.model.ve.edits import Edited, Edits, VeSettings
from lucos.model.ve.span import SpanChange
from lucos.sites.copies.approval import approve_standby
from lucos.sites.spans import files as spanning
from lucos.sites.spans.coordinator import ask, ask_each, is_local, owners_of, read_parts, span_of
from lucos.sites.spans.spread import Spread, across, collect, outcomes_of, read_each

ATTEMPTS_MAX = 16


class _Diverged(Refused):
    """An edit of this site's file would undo a change that only another site has."""


@operation(requests.GetSettings, needs=Permission.LOOK, owners=rule("target"))
async def get_settings(context: Context, request: requests.GetSettings) -> VeSettings:
    ve, vms, revision = await subject_of(context, request.target)
    # The revision is a digest of the VE's secrets too.
    return settings_of(ve, vms, revision if Permission.OPERATE in context.caller.permissions else "")


async def _on_latest(
    context: Context, request: requests.Edit, attempt: Callable[[Subject], Awaitable[Edited]]
) -> Edited:
    """Without a `revision`, an edit that another change overtakes starts again from that change."""
    for _ in range(0 if request.revision else ATTEMPTS_MAX - 1):
        with suppress(Stale):
            return await attempt(await subject_of(context, request.target))
    return await attempt(await _unchanged(context, request.target, request.revision))


async def _unchanged(context: Context, target: str, revision: str) -> Subject:
    subject = await subject_of(context, target)
    if revision not in ("", subject.revision):
        hint = "luc events shows who changed it; check its settings, and repeat the edit"
        raise Stale(f"{subject.ve.name} has changed since its settings were read", hint=hint)
    return subject


async def _as_owner(scope: Scope, request: requests.Edit) -> Any:
    async def attempt(subject: Subject) -> Any:
        draft = await drafted(scope.context, subject.ve, subject.vms, request.edits)
        check_ve(await scope.reach(), draft.after, draft.before)
        pinned = replace(request, revision=subject.revision)
        if subject.ve.is_part:
            return await scope.handler(dataclasses.replace(scope.context, by_parts=True), pinned)
        forced = [vm.id for vm in subject.vms if request.edits.reimage]
        return await growth.within_quota(scope, pinned, draft.ve, dry_run=request.dry_run, reimage=forced)

    result = await _on_latest(scope.context, request, attempt)
    return replace(result, proposal=scope.view.masked(result.proposal))


@operation(
    requests.Edit, needs=Permission.OPERATE, owners=rule("target edits dry_run revision timeout_s", _as_owner)
)
async def edit(context: Context, request: requests.Edit) -> Edited:
    async def attempt(subject: Subject) -> Edited:
        span = await span_of(context, subject.ve.name) if subject.ve.is_part else None
        if span and not (context.one_site or await is_local(context, span)):
            subject = await _in_all_sites(context, subject)
        draft = await drafted(context, subject.ve, subject.vms, request.edits)
        # A VE that its standby site has recovered takes no other change, and must stay removable.
        only_unprotects = request.edits == Edits(protected=False)
        warn = request.dry_run or not request.revision
        if warn and request.edits.cpu:
            await ves.warn_of_cpus(context, draft.ve)
        names_target = request.edits.backup and request.edits.backup.target
        if names_target and (why := await ves.missing_backup_target(context, draft.ve)):
            raise UnknownObject(why, hint="luc backup target ls lists the targets")
        ve = draft.ve if only_unprotects else await ves.checked(context, draft.ve, warn=warn, is_edit=True)
        targets = tuple(vm.id for vm in subject.vms)
        if request.edits.image or request.edits.reimage:
            ve = await _with_new_images(context, ve, targets, warn=warn)
        forced = targets if request.edits.reimage else ()
        try:
            proposal = await ves.plan_checked(context, ve, keep_stopped=True, reimage=forced)
        except Refused:  # perhaps only because the draft is outdated
            await _unchanged(context, request.target, subject.revision)
            raise
        await _unchanged(context, request.target, subject.revision)
        if context.caller.confined_to:
            growth.check_plan(proposal.plan, ve.name)
        result = Edited(proposal, subject.revision)
        if request.dry_run or not proposal.changes:
            return result
        order = requests.Apply(timeout_s=request.timeout_s, revision=proposal.revision, keep_stopped=True)
        if request.edits.image or request.edits.reimage:
            order = replace(order, reimage=tuple(vm for vm in proposal.reimaged if vm in targets))
        outcomes = await ves.apply_checked(context, ve, proposal.plan, order)
        if not only_unprotects:
            await approve_standby(context, ve)
        return replace(result, outcomes=tuple(outcomes))

    return await _on_latest(context, request, attempt)


async def _with_new_images(
    context: Context, ve: VirtualEnvironment, vms: Container[str], *, warn: bool
) -> VirtualEnvironment:
    chosen = replace(ve, vms=tuple(vm for vm in ve.vms if vm.id in vms))
    fitted = {vm.id: vm for vm in (await ves.fitted_to_images(context, chosen, warn=warn)).vms}
    return replace(ve, vms=tuple(fitted.get(vm.id, vm) for vm in ve.vms))


async def _in_all_sites(context: Context, subject: Subject) -> Subject:
    """Leave out the VMs that were removed. Raises `_Diverged`."""
    ve = subject.ve
    owners = owners_of(await read_parts(context, ve.name, ve.sites or ()))
    if not ve.settled and any(vm.id not in owners for vm in ve.vms):
        raise unfinished(ve.name, SpanChange.APPLY)
    if not (vms := [vm for vm in subject.vms if vm.id in owners]):
        raise UnknownObject(f"{subject.vms[0].id} was removed", hint=f"luc ps {ve.name} lists the VMs")
    ve = replace(ve, vms=tuple(vm for vm in ve.vms if vm.id in owners))
    if ve.settled and not await is_same_everywhere(context, ve):
        await _unchanged(context, ve.name, subject.revision)
        raise _Diverged(f"another site has changed {ve.name} meanwhile", hint="repeat the command")
    return Subject(ve, vms, subject.revision)


@across(requests.GetSettings)
async def _settings_of_parts(context: Context, request: requests.GetSettings, spread: Spread) -> VeSettings:
    """Each VM's site knows the VM's settings best."""
    here = context.agent.sites.name
    found = await read_each(context, request, spread) if spread.holders else {}
    current = {it.vm: it for site in found for it in found[site].vms if it.vm in spread.parts[site].vms}
    if here in spread.parts:
        known = found[here] if here in found else await ask(context, here, request)
    else:
        known = replace(found[min(found)], revision="")
    return replace(known, vms=tuple(current.get(each.vm, each) for each in known.vms))


@across(requests.Edit)
async def _edit_parts(context: Context, request: requests.Edit, spread: Spread) -> Edited:
    """Without one file that all sites can take, each site edits its own."""
    here, edits = context.agent.sites.name, request.edits
    if here in spread.parts and not spread.silent:
        with suppress(_Diverged):
            return await answer(context, request)
    of_ve = Edits(ports=edits.ports, restart=edits.restart, backup=edits.backup) != Edits()
    spread.require(spread.silent if of_ve else spread.missing)
    each = {
        site: replace(request, revision=request.revision if site == here else "")
        for site in (spread.parts if of_ve else spread.holders or [here])
    }
    drafts = await ask_each(context, {site: replace(it, dry_run=True) for site, it in each.items()})
    proposal = spanning.merged(spread.ve, {site: it.proposal for site, it in drafts.items()}, ())
    results, left_out = await collect(context, {} if request.dry_run else each, {})
    outcomes = outcomes_of(spread.ve, {site: it.outcomes for site, it in results.items()}, left_out)
    return Edited(proposal, request.revision, (*outcomes,))
