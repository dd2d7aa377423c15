"""Removes a spanning VE, on request or because its first start has failed."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from lucos.api.requests import Delete, DetachPart, GetPart
from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import listed
from lucos.control.context import Context
from lucos.environments.name_lookup import ve_of
from lucos.environments.protection import refusal
from lucos.environments.records.spans import SPANS, Span, check_names_agree, check_not_moving, unfinished
from lucos.model import Outcome, VirtualEnvironment
from lucos.model.ve.span import PartState, SpanChange
from lucos.sites.spans.coordinator import (
    Parts,
    act_on_each,
    ask_each,
    changing,
    is_alone,
    next_revision,
    read_parts,
    revision_of,
    span_of,
    try_each,
)


async def remove(context: Context, span: Span, request: Delete) -> list[Outcome]:
    name, here = span.ve.name, context.agent.sites.name
    if await is_alone(context, span):
        span = replace(span, members=(here,))  # the other sites delete their empty parts themselves
    parts = await read_parts(context, name, span.members, (d.name for vm in span.ve.vms for d in vm.disks))
    check_names_agree(parts)
    for part in parts.values():
        check_not_moving(part.moving)
        for vm in (vm for vm, kept in part.vms.items() if kept.protected):
            raise refusal(vm, "be deleted")
    whole = next_revision(span.ve, parts, {})
    attached = {site: part for site, part in parts.items() if part.members}
    async with changing(context, whole, attached, SpanChange.REMOVE):
        outcomes = await _delete(context, whole, parts, request)
    if not all(each.ok for each in outcomes):
        await context.warn(name, unfinished(name, SpanChange.REMOVE).in_full)
    for site, part in parts.items():
        if part.disks and site != here:
            await context.warn(
                name, f"only a VM in {site} can use these data disks again: {listed(part.disks, 5)}"
            )
    return outcomes


async def _delete(
    context: Context, whole: VirtualEnvironment, parts: Parts, request: Delete
) -> list[Outcome]:
    """Each part goes to its site's trash as an ordinary VE. This site is last, so that it can resume."""
    assert whole.span
    here, outcomes = context.agent.sites.name, list[Outcome]()
    detach = DetachPart(whole.name, whole.span.revision)
    for sites in (sorted(parts.keys() - {here}), parts.keys() & {here}):
        await ask_each(context, {s: replace(detach, vms=(*parts[s].vms,)) for s in sites if parts[s].members})
        outcomes += await act_on_each(context, whole.name, {s: request for s in sites if parts[s].vms})
        if not all(each.ok for each in outcomes):
            break
    return outcomes


async def roll_back(context: Context, whole: VirtualEnvironment) -> str:
    """Remove a new VE, unless another command has continued it. Returns a hint on what is left."""
    assert whole.span
    name, here, ref = whole.name, context.agent.sites.name, whole.span
    answers = await try_each(context, dict.fromkeys(whole.sites or (), GetPart(name)))
    silent = [site for site, it in answers.items() if isinstance(it, LucError)]
    parts = {
        s: it for s, it in answers.items() if isinstance(it, PartState) and it.span and it.span.id == ref.id
    }
    if any(revision_of(part) != ref.revision for part in parts.values()):
        return f"another command has changed {name} meanwhile, so the VE stays; luc ps {name} shows its VMs"
    ways = f"luc rm {name} removes the rest, and luc apply starts the VE again"
    # This site keeps its span record while a silent site may have VMs.
    own = parts.pop(here, None) if silent else None
    try:
        outcomes = await _delete(context, whole, parts, Delete(name))
    except LucError as error:
        return f"the rollback has failed too: {error.message}; {ways}"
    outcomes += await act_on_each(context, name, {here: Delete(name)} if own and own.vms else {})
    if left := [*silent, *(each.vm for each in outcomes if not each.ok)]:
        return f"{name} was rolled back, except for {listed(left, 5)}; {ways}"
    return f"{name} was rolled back in all its sites"


async def note_deleted(context: Context, vm: str) -> None:
    """Otherwise commands would look for the VM in the other sites."""

    def noted(span: Span | None) -> Span | None:
        return span and replace(span, deleted=tuple(sorted({*span.deleted, vm})))

    with suppress(Unreachable):
        if await span_of(context, ve_of(vm)):
            await SPANS.update(context.whole_agent, ve_of(vm), noted)
