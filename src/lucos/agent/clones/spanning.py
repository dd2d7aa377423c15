"""Clones a spanning VE. Each site copies its own VMs, so no disk crosses the WAN.

The coordinator describes the whole clone, with one new network. The parts join it once all have their disks.
"""

from __future__ import annotations

from msgspec.structs import replace

from lucos.access.owners import parts as owned
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.agent.clones.drafts import Draft, draft_of, only
from lucos.agent.clones.operations import admit, check_clone_name, create, local_draft
from lucos.agent.operations.edits.subject import is_same_everywhere, subject_of
from lucos.api import requests
from lucos.common.clock import rng
from lucos.common.errors import AlreadyExists, InputError, LucError, Refused
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.backups.contents import kept_volumes
from lucos.environments.records.spans import described, part_of
from lucos.environments.validation import checked_ve
from lucos.environments.vefile.text import short
from lucos.environments.workflows.parts import LayOut
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.ve.span import SpanChange, SpanRef
from lucos.sites.spans.checkpoints import numbers_of
from lucos.sites.spans.coordinator import ask_each, changing, finish, next_revision, owners_of, try_each
from lucos.sites.spans.files import laid_out
from lucos.sites.spans.spread import Spread, across, member_span, outcomes_of, settled

_OF_WHOLE = ("id", "uuid", "cloud_init", "interface", "lan", "cards", "lan_allow", "constraints")


@across(requests.Clone)
async def clone_whole(context: Context, request: requests.Clone, spread: Spread) -> requests.Cloned:
    check_clone_name(request.name)
    spread.require(spread.silent)
    await member_span(context, spread)
    spread = await settled(context, spread)
    numbers = await numbers_of(context, spread, request.checkpoint) if request.checkpoint else {}
    draft = await _whole_draft(context, request, spread)
    steps = {
        site: requests.ClonePart(spread.ve, draft.clone, draft.volumes, request.start, numbers.get(site, 0))
        for site in spread.holders
    }
    await ask_each(context, dict.fromkeys(steps, requests.RecordPart(draft.clone, dry_run=True)))
    await ask_each(context, {site: replace(step, dry_run=True) for site, step in steps.items()})
    context.begin_step()
    try:
        made = await ask_each(context, steps)
        parts = await ask_each(context, dict.fromkeys(steps, requests.GetPart(request.name)))
    except LucError as error:
        error.hint = await _discard(context, draft.clone) or error.hint
        raise
    async with changing(context, draft.clone, parts, SpanChange.ADD_SITE):
        await finish(context, draft.clone)
    outcomes = outcomes_of(request.name, {site: each.vms for site, each in made.items()}, {})
    return requests.Cloned(request.name, (*outcomes,), draft.notes)


async def _whole_draft(context: Context, request: requests.Clone, spread: Spread) -> Draft:
    name, owners = request.name, owners_of(spread.parts)
    original = only((await subject_of(context, spread.ve)).ve, owners)
    if not await is_same_everywhere(context, original):
        text = f"{name} gets the NICs and firewall rules of luc info {spread.ve} --file"
        await context.warn(name, f"a site has changed its part of {spread.ve} alone; {text}")
    taken: set[str] = set()
    while True:
        draft = draft_of(original, replace(request, start=True), taken, rng())
        disks = tuple(disk.name for vm in draft.clone.vms for disk in vm.disks)
        parts = await ask_each(context, dict.fromkeys(spread.holders, requests.GetPart(name, disks)))
        if not (used := {disk for part in parts.values() for disk in part.disks if disk in disks}):
            break
        taken |= used
    for site in (site for site, part in parts.items() if part.span):
        raise AlreadyExists(f"{site} has a VE called {name} already", hint="choose another name")
    clone = await laid_out(context, LayOut(0, draft.clone, None, min(it.mtu for it in parts.values()), False))
    sites = {new.id: owners[old.id] for old, new in zip(original.vms, clone.vms, strict=True)}
    clone = replace(clone, vms=tuple(map(described, clone.vms)))
    return draft._replace(clone=next_revision(clone, parts, sites))


async def _discard(context: Context, clone: VirtualEnvironment) -> str:
    """Delete the parts of a failed clone. Returns a hint if some may be left."""
    assert clone.span
    found = await try_each(context, dict.fromkeys(clone.sites or (), requests.GetPart(clone.name)))
    made = [
        s for s, it in found.items() if not isinstance(it, LucError) and it.span == SpanRef(clone.span.id)
    ]
    deleted = await try_each(context, dict.fromkeys(made, requests.Delete(clone.name)))
    left = [site for site, it in (*found.items(), *deleted.items()) if isinstance(it, LucError)]
    return f"{listed(left)} may keep a part: luc rm {left[0]}/{clone.name} deletes it" if left else ""


async def _as_owner(scope: Scope, request: requests.ClonePart) -> requests.Cloned:
    await owned.checked_part(scope, request.clone, dry_run=False)
    return await admit(scope, request, await _part_draft(scope.context, request), dry_run=request.dry_run)


@operation(
    requests.ClonePart,
    needs=Permission.OPERATE,
    local=True,
    forwarded=True,
    owners=rule("clone volumes start dry_run", _as_owner, ve=Scope.ve, checkpoint=None),
)
async def clone_part(context: Context, request: requests.ClonePart) -> requests.Cloned:
    return await create(context, await _part_draft(context, request), dry_run=request.dry_run)


async def _part_draft(context: Context, request: requests.ClonePart) -> Draft:
    whole, here = request.clone, context.agent.sites.name
    if not (whole.span and whole.sites and here in whole.sites):
        raise InputError(f"{whole.name} does not span this site", hint="send clone instead")
    checked_ve(VirtualEnvironment(whole.name, tuple(replace(vm, constraints=()) for vm in whole.vms)))
    own = await local_draft(context, requests.Clone(request.ve, whole.name, checkpoint=request.checkpoint))
    part = part_of(whole, whole.sites[here])
    volumes = {old: request.volumes.get(old, "") for old in own.volumes}
    if sorted(volumes[old] for old in kept_volumes(own.original)) != sorted(kept_volumes(part)):
        hint = f"luc clone {here}/{request.ve} {whole.name} copies this part alone"
        raise Refused(f"the disks of {request.ve} in {here} differ from those in its file", hint=hint)
    copies = {short(old.id): new for old, new in zip(own.original.vms, own.clone.vms, strict=True)}
    vms = tuple(_as_part(copies.get(short(vm.id), vm), vm) for vm in part.vms)
    stopped = {None: own.original.off, True: (), False: whole.sites[here]}[request.start]
    off = tuple(vm.id for vm in vms if short(vm.id) in map(short, stopped))
    return own._replace(clone=replace(part, vms=vms, off=off, span=SpanRef(whole.span.id)), volumes=volumes)


def _as_part(copy: VmSpec, of_whole: VmSpec) -> VmSpec:
    """The copy keeps this site's settings, and gets the identity that the whole clone gives it."""
    names = {disk.seen_as: disk.name for disk in of_whole.disks}
    disks = tuple(replace(disk, name=names.get(disk.seen_as, disk.name)) for disk in copy.disks)
    return replace(copy, disks=disks, **{field: getattr(of_whole, field) for field in _OF_WHOLE})
