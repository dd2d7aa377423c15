"""Renames a spanning VE, or one of its VMs.

1. Each member checks the rename, and records it as pending.
2. Each member renames its part and its span record. This site is last, so that it can repeat the command.
3. While only some members have the new name, `check_names_agree` refuses other changes of the whole.
"""

from __future__ import annotations

from msgspec.structs import replace

from lucos.api.requests import GetPart, Rename, RenamePart
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.environments.messages import Surveyed
from lucos.environments.records.spans import Span, renamed_revision, unfinished
from lucos.environments.rename.checks import name_change
from lucos.model.ve.rename import NameChange, Renamed
from lucos.model.ve.span import SpanChange
from lucos.sites.spans.coordinator import (
    Parts,
    ask,
    ask_each,
    changing,
    finish,
    is_alone,
    next_revision,
    note_absent,
    owners_of,
    read_parts,
    revision_of,
    span_of,
    unconfined,
)
from lucos.sites.spans.spread import Spread, across, member_span, outcomes_of


@across(Rename)
async def _rename_parts(context: Context, request: Rename, spread: Spread) -> Renamed:
    return await rename_whole(context, request, await member_span(context, spread))


async def rename_whole(context: Context, request: Rename, span: Span) -> Renamed:
    names = name_change(Surveyed(0, {}, (), (span.ve,)), request.target, request.name)
    members = await _members(context, span)
    done = await _renamed_sites(context, span, names)
    parts = await read_parts(context, names.old_ve, (site for site in members if site not in done))
    owners = owners_of(parts)
    step = RenamePart(names.old_ve, names, request.restart)
    plan = _merged(names, await ask_each(context, dict.fromkeys(parts, replace(step, dry_run=True))))
    if request.dry_run:
        return plan
    if plan.restarts and not request.restart:
        hint = f"allow that with `restart`, or luc stop {names.old} first"
        raise Refused(f"a rename shuts down {listed(plan.restarts, 3)}", hint=hint)
    if not done:
        await note_absent(context, names.old_ve, {*span.members} - {*members})
        async with changing(context, next_revision(span.ve, parts, owners), parts, SpanChange.RENAME):
            pass
    results = await _rename_each(context, request, step, parts)
    if renamed := await span_of(unconfined(context), names.new_ve):
        await finish(context, replace(renamed.ve, sites=dict.fromkeys(members, ())))
    return _merged(names, results)


async def _members(context: Context, span: Span) -> tuple[str, ...]:
    name, here = span.ve.name, context.agent.sites.name
    if span.pending in (SpanChange.APPLY, SpanChange.REMOVE):
        raise unfinished(name, span.pending)
    if await is_alone(context, span):
        if span.temporary and span.members[0] != here:  # the history would not find the new name
            why = f"the move of {name} has not ended: {span.members[0]} may still have its checkpoints"
            raise Refused(why, hint=f"repeat the command when luc info {name} shows no other site")
        return (here,)
    if context.one_site and span.members != (here,):
        hint = f"type the command on a host of {here}, without the site"
        raise Refused(f"a rename concerns all sites of {name}", hint=hint)
    return span.members


async def _renamed_sites(context: Context, span: Span, names: NameChange) -> list[str]:
    if span.pending is not SpanChange.RENAME:
        return []
    parts = await ask_each(context, dict.fromkeys(span.members, GetPart(names.new_ve)))
    return [
        site for site, part in parts.items() if revision_of(part) == renamed_revision(span.revision, names)
    ]


async def _rename_each(
    context: Context, request: Rename, step: RenamePart, parts: Parts
) -> dict[str, Renamed]:
    here = context.agent.sites.name
    try:
        results = await ask_each(context, {site: step for site in parts if site != here})
        return {here: await ask(context, here, step), **results}
    except LucError as error:
        why = f"{step.names.old} is not renamed in all its sites: {error.in_full}"
        raise OperationFailed(why, hint=f"luc rename {request.target} {request.name} continues") from None


def _merged(names: NameChange, results: dict[str, Renamed]) -> Renamed:
    return Renamed(
        names.old,
        names.new,
        {old: new for each in results.values() for old, new in each.vms.items()},
        tuple(vm for each in results.values() for vm in each.restarts),
        tuple(sorted({ve for each in results.values() for ve in each.references})),
        tuple(outcomes_of(names.new_ve, {site: each.outcomes for site, each in results.items()}, {})),
        tuple(note for each in results.values() for note in each.notes),
    )
