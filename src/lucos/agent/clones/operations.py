"""Clones and templates. Both begin as a temporary checkpoint: seals for a clone, and else an upload."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from lucos.access.orders import managed, placed
from lucos.access.owners import growth
from lucos.access.owners.ledger import names_in
from lucos.access.owners.parts import as_in_file
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.access.owners.stock import amounts_of
from lucos.access.quotas.amounts import in_pools, of_devices
from lucos.access.quotas.fields import check_ve
from lucos.agent.clones.drafts import Draft, draft_of, only
from lucos.agent.operations.volumes import store
from lucos.api import requests
from lucos.common.clock import rng, unix_s
from lucos.common.errors import AlreadyExists, InputError, LucError, Refused, Stale, UnknownObject
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.image_worker import in_worker
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.control.queries.vjobs import check_name
from lucos.control.queries.volume_versions import volume_versions
from lucos.control.table import operation
from lucos.environments.backups.contents import kept_volumes, pooled_volumes
from lucos.environments.backups.restore import CheckNewVe, CreateVe
from lucos.environments.name_lookup import find_ve, resolve_target, ve_of
from lucos.environments.records.checkpoints import CHECKPOINTS, choose, of_sleep
from lucos.environments.workflows.checkpoint import ForgetSnapshot, SnapshotVms
from lucos.environments.workflows.start import check_not_ending
from lucos.model import DataDisk, VeCheckpoint, VeState, VirtualEnvironment, VmSpec
from lucos.model.caveats import Caveat
from lucos.model.names import VE_NAME_RULE, is_ve_name
from lucos.model.vm.template import template_of
from lucos.registry.releases import all_upgraded
from lucos.volumes.records import DISKS
from lucos.volumes.seals import FOR_CLONE


async def _clone_within_quota(scope: Scope, request: requests.Clone) -> Any:
    with suppress(Stale):
        return await admit(scope, request, await local_draft(scope.context, request))
    return await admit(scope, request, await local_draft(scope.context, request))


async def admit(
    scope: Scope, request: requests.Request[requests.Cloned], draft: Draft, *, dry_run: bool = False
) -> requests.Cloned:
    def without_origins(vm: VmSpec) -> VmSpec:
        disks = tuple(DataDisk(disk.name, disk.size_gib, pool=disk.pool) for disk in vm.disks)
        return replace(vm, image="", machine="", disks=disks)

    asked = replace(draft.clone, vms=tuple(map(without_origins, draft.clone.vms)), off=())
    check_ve(await scope.reach(), as_in_file(asked), None)
    had = await amounts_of(scope.context.whole_agent, await scope.stock(), scope.view.account)
    amounts = {new: had[old] for old, new in draft.volumes.items() if old in had}
    if len(amounts) < len(draft.volumes):
        raise _changed(draft.original)
    amounts |= in_pools(draft.clone.vms)
    for vm in draft.clone.vms:
        amounts |= of_devices(vm)
    admitted = dataclasses.replace(scope, handler=lambda context, _: create(context, draft, dry_run=dry_run))
    cloned: requests.Cloned = await admitted.make(request, names_in(draft.clone), amounts, dry_run=dry_run)
    return cloned


@operation(
    requests.Clone,
    needs=Permission.OPERATE,
    owners=rule(
        "name start", _clone_within_quota, target=Scope.target, address=None, gateway=None, checkpoint=None
    ),
)
async def clone(context: Context, request: requests.Clone) -> requests.Cloned:
    with suppress(Stale):  # a command that came first has changed the original
        return await create(context, await local_draft(context, request))
    return await create(context, await local_draft(context, request))


def check_clone_name(name: str) -> None:
    if not is_ve_name(name):
        raise InputError(f"{name!r} cannot be the name of a clone", hint=f"use {VE_NAME_RULE}")


async def local_draft(context: Context, request: requests.Clone) -> Draft:
    check_clone_name(request.name)
    original = await _original(context, request.target)
    taken = [record.disk.name for record in await documents_of(context.whole_agent, DISKS)]
    if not request.checkpoint:
        return draft_of(original, request, taken, rng())
    checkpoint = await _checkpoint(context, original, request)
    return draft_of(checkpoint.ve, request, taken, rng())._replace(checkpoint=checkpoint)


async def _checkpoint(context: Context, ve: VirtualEnvironment, request: requests.Clone) -> VeCheckpoint:
    """With only the VMs that the request means."""
    found = choose(await documents_of(context.agent, CHECKPOINTS, f"{ve.name}/"), ve.name, request.checkpoint)
    if found.boot_only:
        why = f"checkpoint {found.number} is a rollout's, and has only boot disks"
        raise Refused(why, hint=f"luc checkpoint ls {ve.name} shows the others")
    if request.target == ve.name:
        return found
    vms = {vm.id for vm in ve.vms}
    if missing := sorted(vms - {vm.id for vm in found.ve.vms}):
        why = f"checkpoint {found.number} does not have {listed(missing)}"
        raise Refused(why, hint=f"luc checkpoint ls {ve.name}")
    return replace(found, ve=only(found.ve, vms))


async def _of_suspend(context: Context, ve: VirtualEnvironment) -> VeCheckpoint | None:
    """The disks of suspended VMs do not change, unlike those of stopped ones."""
    if ve.state is not VeState.SLEEPING or len(ve.on) < len(ve.vms):
        return None
    for each in reversed(await documents_of(context.agent, CHECKPOINTS, f"{ve.name}/")):
        if not each.void and of_sleep(each, ve) and {*kept_volumes(ve)} <= each.disks.keys():
            return replace(each, ve=ve)
    return None


@asynccontextmanager
async def _versions(context: Context, draft: Draft) -> AsyncIterator[dict[str, str]]:
    """The data is uploaded only if the clone's durability needs it in the store, or for a host of 0.4.0."""
    pooled = pooled_volumes(draft.clone) == kept_volumes(draft.clone)
    pooled = pooled and await all_upgraded(context.whole_agent)
    if checkpoint := draft.checkpoint or await _of_suspend(context, draft.original):
        versions = await volume_versions(context, checkpoint, "copy")
        for version in () if pooled else versions.values():
            await store(context, requests.Store(version))
        yield versions
    else:
        async with _snapshot(context, draft.original, seal=pooled) as versions:
            yield versions


async def create(context: Context, draft: Draft, *, dry_run: bool = False) -> requests.Cloned:
    name, origin = draft.clone.name, draft.original.name
    await check_name(context, name)
    await managed(context, partial(CheckNewVe, ve=draft.clone, clone_of=origin), {name})
    if dry_run:
        return requests.Cloned(name, (), draft.notes)
    async with _versions(context, draft) as versions:
        sources = {draft.volumes[volume]: version for volume, version in versions.items()}
        order = partial(CreateVe, ve=draft.clone, sources=sources, clone_of=origin)
        outcomes = await placed(context, order, {name, f"{name}.*"})
    return requests.Cloned(name, tuple(outcomes), draft.notes)


@operation(
    requests.CreateTemplate,
    needs=Permission.OPERATE,
    owners=rule("image", growth.create_template, vm=Scope.target, as_version=None),
)
async def create_template(context: Context, request: requests.CreateTemplate) -> requests.CreatedTemplate:
    image, original = request.image, await _original(context, request.vm)
    vm, *others = original.vms
    if others:
        raise InputError(f"a template has one VM, and {original.name} has more", hint=f"name one, as {vm.id}")
    if vm.fresh:
        hint = f"luc checkpoint create {vm.id} and luc image clone make an image of it while it runs"
        raise Refused(f'{vm.id} has disk = "fresh", which is not kept', hint=hint)
    if not is_ve_name(image):
        raise InputError(f"{image!r} cannot be the name of a template", hint=f"use {VE_NAME_RULE}")
    if request.as_version:
        await context.agent.check_image(image)
    else:
        with suppress(UnknownObject):
            await context.agent.check_image(image)
            hint = "--as-version adds a version to it; or choose another name"
            raise AlreadyExists(f"there is an image {image} already", hint=hint)
    async with _snapshot(context, original) as versions:
        source = versions.get(vm.id, vm.image)
        order = requests.CloneImage(source, image, template=template_of(vm), as_version=request.as_version)
        made = await in_worker(context, order)
    image = f"{image}@{made.version}" if request.as_version else image
    notes = [f"{image} has all files of {vm.id}, also its accounts and authorized keys"]
    if vm.disks:
        notes.append(f"left out: data disks ({listed([disk.name for disk in vm.disks], 8)})")
    if vm.hardware.tpm or (vm.image_hardware and vm.image_hardware.tpm):
        notes.append("left out: the TPM's keys, so a disk that they unlock asks for its recovery key")
    if not vm.cloud_init:
        notes.append("without cloud-init, its guests share their host name, ssh keys and machine id")
    return requests.CreatedTemplate(image, tuple(notes))


async def _original(context: Context, target: str) -> VirtualEnvironment:
    """The VE of a target, with only the VMs that the target means."""
    survey = await survey_of(context.agent)
    vms = resolve_target(survey, target)
    ve = find_ve(survey, ve_of(vms[0])) if vms else None
    if ve is None or not {*vms} <= {vm.id for vm in ve.vms}:
        raise Refused(f"{target} names no VM of a VE in this site", hint="batch jobs cannot be cloned")
    check_not_ending(ve)
    ve = only(ve, vms)
    for vm in ve.vms:
        if vm.adopted:
            hint = "luc release and luc import make it an ordinary VM"
            raise Refused(f"{vm.id} was adopted from libvirt, which keeps its disks", hint=hint)
    return ve


@asynccontextmanager
async def _snapshot(
    context: Context, ve: VirtualEnvironment, *, seal: bool = False
) -> AsyncIterator[dict[str, str]]:
    """Yield a version of each volume that has data. All are of one instant."""
    note, vms = f"{FOR_CLONE}{rng().randrange(2**32):08x}", tuple(vm.id for vm in ve.vms)
    take = partial(SnapshotVms, ve=ve.name, vms=vms, note=note, time_s=unix_s(), temporary=seal)
    for outcome in await managed(context, take, {*vms}):
        if outcome.caveat is Caveat.NOT_FROZEN:
            await context.warn(outcome.vm, f"the copy of {outcome.vm} is crash-consistent: {outcome.note}")
    found = [it for it in await documents_of(context.agent, CHECKPOINTS, f"{ve.name}/") if it.note == note]
    if not found:
        raise _changed(ve)
    try:
        if kept_volumes(found[0].ve) != kept_volumes(ve):
            raise _changed(ve)
        yield await volume_versions(context, found[0], "copy")
    finally:
        with suppress(LucError):  # `forget_abandoned` tries again
            await managed(context, partial(ForgetSnapshot, ve=ve.name, number=found[0].number), set())


def _changed(ve: VirtualEnvironment) -> Stale:
    return Stale(f"{ve.name} has changed meanwhile; no copy was made", hint="repeat the command")
