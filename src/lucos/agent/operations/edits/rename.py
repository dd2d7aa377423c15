"""The operation that renames a VE or a VM."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.owners.admission import admitted
from lucos.access.owners.ledger import accounts_of, take_names
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import Stale
from lucos.control.context import Context, Permission
from lucos.control.maintenance import Work, check_may_start
from lucos.control.queries.trackers import survey_of
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation
from lucos.environments.messages import RenameVe, Surveyed
from lucos.environments.name_lookup import resolve_ve
from lucos.environments.rename.checks import name_change, new_ids
from lucos.environments.rename.specs import with_references
from lucos.environments.vefile.identity import rename_notes
from lucos.model.ve.rename import NameChange, Renamed
from lucos.model.ve.span import SpanChange
from lucos.sites.copies.approval import approve_standby
from lucos.sites.copies.renames import expect_rename
from lucos.sites.networks.hooks import spans_changed
from lucos.sites.spans.coordinator import span_of
from lucos.sites.spans.renames import rename_whole


@operation(
    requests.Rename, needs=Permission.OPERATE, owners=rule("name restart dry_run", target=Scope.target)
)
async def rename(context: Context, request: requests.Rename) -> Renamed:
    survey = await survey_of(context.agent)
    names = name_change(survey, request.target, request.name)
    if span := await span_of(context, names.old_ve):
        return await rename_whole(context, request, span)
    return await _rename(context, survey, names, request)


@operation(
    requests.RenamePart,
    needs=Permission.OPERATE,
    local=True,
    forwarded=True,
    owners=rule("names restart dry_run", ve=Scope.ve),
)
async def rename_part(context: Context, request: requests.RenamePart) -> Renamed:
    names, span = request.names, await span_of(context, request.ve)
    is_due = span and (request.dry_run or span.pending is SpanChange.RENAME)
    if not (span and is_due) or name_change(Surveyed(0, {}, (), (span.ve,)), names.old, names.new) != names:
        raise Stale(f"another command has changed {request.ve} meanwhile", hint="repeat the command")
    result = await _rename(context, await survey_of(context.agent), names, request)
    spans_changed(context.whole_agent)
    return result


async def _rename(
    context: Context, survey: Surveyed, names: NameChange, request: requests.Rename | requests.RenamePart
) -> Renamed:
    agent, ve = context.whole_agent, resolve_ve(survey, names.old_ve)
    ids, about = new_ids(ve, names), {each + vms for each in (ve.name, names.new_ve) for vms in ("", ".*")}
    references = (it.name for it in survey.ves if it is not ve and with_references(it, names) != it)
    result = Renamed(names.old, names.new, ids, tuple(vm for vm in ids if vm not in ve.off), (*references,))
    for vm in (vm for vm in ve.vms if vm.id == f"{ve.name}.{names.old_vm}"):
        result = replace(result, notes=(*rename_notes(vm),))
    await check_may_start(agent, Work.RENAME)
    await check_name(context, names.new_ve)
    order = partial(RenameVe, names=names, restart=request.restart or request.dry_run, time_s=unix_s())
    await managed(context, partial(order, dry_run=True), about)
    await expect_rename(agent, names.old_ve, names.new_ve, dry_run=request.dry_run)
    account = (await accounts_of(agent, ve.owner)).get(ve.owner)
    async with AsyncExitStack() as stack:
        # An admin's rename is admitted too: the owner must not get the trash of another owner.
        if names.of_ve and account and ve.name in account.names:
            admission = admitted(agent, ve.owner, [names.new_ve], {}, dry_run=request.dry_run)
            await stack.enter_async_context(admission)
        elif names.of_ve and not request.dry_run:
            await take_names(agent, {names.new_ve})
        if request.dry_run:
            return result
        outcomes = await managed(context, order, about)
    await approve_standby(context, replace(ve, name=names.new_ve))
    return replace(result, outcomes=(*outcomes,))
