"""Rules for operations that allocate resources to an owner: the names and quota that each needs."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import secrets
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.owners.admission import admitted, taken
from lucos.access.owners.ledger import names_in
from lucos.access.owners.scope import Scope
from lucos.access.owners.stock import Stock, amounts_of, images_in, of_upload, sizes_of
from lucos.access.quotas.amounts import (
    Amount,
    Amounts,
    check_job,
    in_pool,
    merged,
    of_disk,
    of_vms,
    without_devices,
)
from lucos.access.quotas.fields import check_earlier, check_fields, check_ve
from lucos.api import requests
from lucos.common.errors import Forbidden, InputError, Refused, UnknownObject
from lucos.control import backup_targets as registry
from lucos.control.arguments.selection import selected
from lucos.control.arguments.ve_files import fleet_from, launched, ve_from, vjobs_from
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.context import Context, drop_event
from lucos.control.image_checks import update_images, with_memory
from lucos.control.queries.trackers import SURVEY_TIMEOUT_S, documents_of
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.checkpoints import choose
from lucos.environments.records.spans import SPANS
from lucos.environments.records.undo_log import UNDO
from lucos.environments.vefile.new_image import gets_new_disk
from lucos.model import Boot, DataDisk, Migrate, Plan, Shutdown, VirtualEnvironment, VjobRow, VmSpec
from lucos.model.entities import pools_of
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import published_names
from lucos.resources.messages import SCHEDULER
from lucos.resources.schedulers.queue import ListVjobs
from lucos.storage.jobfiles import JobFiles
from lucos.volumes.lineage import Why

IMAGES_MAX = 1000
"""Maximum number of images created by one owner."""
_SOME_DISK: Amounts = {"+kept": Amount(disk_bytes=1)}
"""A nominal amount for data of unknown size, so that the request is refused once the quota is used up."""


async def run(scope: Scope, request: requests.Run) -> Any:
    return await _make_ve(scope, request, await ve_from(_silent(scope), None, request.file, dry_run=True))


async def launch(scope: Scope, request: requests.Launch) -> Any:
    row = await _make_ve(scope, request, await launched(_silent(scope), request))
    if not (scope.context.uplink or request.lan):
        await scope.context.warn(
            row.name, f"{row.name} cannot reach the outside, as your quota has no uplink"
        )
    return row


async def deploy(scope: Scope, request: requests.Deploy) -> Any:
    return await _make_ve(
        scope, request, (await fleet_from(_silent(scope), None, request.file, request.count)).ve
    )


async def plan(scope: Scope, request: requests.Plan) -> Any:
    ve = await ve_from(_silent(scope), None, request.file, dry_run=True)
    proposal = await _make_ve(scope, request, ve, dry_run=True)
    check_plan(proposal.plan, ve.name)
    return scope.view.masked(proposal)


async def apply(scope: Scope, request: requests.Apply) -> Any:
    ve = await ve_from(_silent(scope), None, request.file, dry_run=True)
    check_plan(request.plan or Plan(), ve.name)
    return await _make_ve(scope, request, ve)


def check_plan(plan: Plan, ve: str) -> None:
    for action in (step.action for step in plan.actions):
        usual = isinstance(action, Boot | Shutdown | Migrate) and not getattr(action, "amounts", ())
        if ve_of(action.vm) != ve or not usual:
            why = f"this plan does more than start, stop and move the VMs of {ve}"
            raise Forbidden(why, hint="if hosts lack capacity, ask an admin to apply the file")


def _silent(scope: Scope) -> Context:
    """A context that drops events, because the handler parses the file again and repeats the warnings."""
    return dataclasses.replace(scope.context, emit=drop_event)


def _record_of(scope: Scope, ve: str) -> VirtualEnvironment | None:
    return scope.view.live.ves.get(ve) if ve in scope.view.names else None


async def whole_record_of(scope: Scope, name: str) -> VirtualEnvironment | None:
    """The owner's VE, including its VMs in other sites."""
    part = _record_of(scope, name)
    if not (part and part.is_part and (span := await SPANS.get(scope.context.whole_agent, name))):
        return part
    return replace(span.ve, vms=(*{vm.id: vm for vm in (*span.ve.vms, *part.vms)}.values(),))


def _new_names(ve: VirtualEnvironment, known: VirtualEnvironment | None) -> set[str]:
    """The names that the VE claims. A data disk that an admin has attached stays the admin's."""
    return {ve.name} | names_in(ve) - (names_in(known) if known else set())


async def _make_ve(
    scope: Scope, request: requests.Request[Any], ve: VirtualEnvironment, *, dry_run: bool = False
) -> Any:
    known = await whole_record_of(scope, ve.name)
    check_ve(await scope.reach(), replace(ve, sites=UNSET), known)
    if (ve.sites or (known and known.is_part)) and not isinstance(request, requests.Deploy):
        return await scope.handler(dataclasses.replace(scope.context, by_parts=True), request)
    return await within_quota(scope, request, ve, dry_run=dry_run)


async def within_quota(
    scope: Scope,
    request: requests.Request[Any],
    ve: VirtualEnvironment,
    *,
    dry_run: bool = False,
    reimage: Collection[str] = (),
) -> Any:
    known = _record_of(scope, ve.name)
    had = {vm.id: vm.memory_mib for vm in known.vms} if known else {}
    vms = [
        replace(vm, memory_mib=had[vm.id], unset=()) if "memory_mib" in vm.unset and vm.id in had else vm
        for vm in ve.vms
    ]
    amounts = await _amounts(scope, await with_memory(scope.context.agent, vms))
    if known:
        wanted, forced = {vm.id: vm for vm in ve.vms}, getattr(request, "reimage", ()) or reimage
        reimaged = [vm for vm in known.vms if vm.id in wanted and gets_new_disk(vm, wanted[vm.id], forced)]
        amounts = {**amounts, **await _trashed_disks(scope, reimaged)}
        amounts = {**amounts, **await _kept_disks(scope, [vm for vm in known.vms if vm.id not in wanted])}
    return await scope.make(request, _new_names(ve, known), amounts, dry_run=dry_run)


async def _trashed_disks(scope: Scope, vms: Sequence[VmSpec]) -> Amounts:
    """Quota for these VMs' boot disks in the trash, beside their new ones."""
    if not vms:
        return {}
    stock, ids = await scope.stock(), {vm.id for vm in vms}
    had = await amounts_of(scope.context.whole_agent, stock, scope.view.account)
    pools, found = pools_of(vms), dict[str, Amount]()
    for name, volume in ((of.name, it) for of, it in stock.volumes if of.name in ids and not it.why):
        found[volume.image] = Amount(disk_bytes=had.get(name, Amount()).disk_bytes)
        found |= in_pool(volume.image, pools[name])
    return found


async def delete(scope: Scope, request: requests.Delete) -> Any:
    if not request.keep_disks:
        return await scope.handle(request)
    names = {request.target, *(ve.name for ve in await selected(scope.context, request.target, request.tags))}
    vms = [vm for ve in scope.view.live.ves.values() for vm in ve.vms if names & {vm.id, ve.name}]
    return await scope.make(request, (), await _kept_disks(scope, vms))


async def _kept_disks(scope: Scope, vms: Sequence[VmSpec]) -> Amounts:
    """Quota for the images made from these VMs' disks. The disks go to the trash, and count there too."""
    if not (kept := [vm.id for vm in vms if not vm.fresh]):
        return {}
    stock, sizes_bytes = await scope.stock(), dict[str, int]()
    had = await amounts_of(scope.context.whole_agent, stock, scope.view.account)
    for vm in kept:
        name = next(it for it in published_names(vm) if it not in stock.images and it not in sizes_bytes)
        sizes_bytes[name] = had.get(vm, Amount()).disk_bytes
    return await _new_images(scope, sizes_bytes)


async def _amounts(scope: Scope, vms: Sequence[VmSpec]) -> Amounts:
    return of_vms(vms, (await sizes_of(scope.context.agent, images_in(vms))).__getitem__)


async def keep(scope: Scope, request: requests.Request[Any]) -> Any:
    return await scope.make(request, (), _SOME_DISK, dry_run=True)


async def start(scope: Scope, request: requests.Start | requests.AttachDisk) -> Any:
    """`from_store` moves the newer disk to the trash, which needs quota."""
    return await (keep(scope, request) if request.from_store else scope.handle(request))


async def attach(scope: Scope, request: requests.AttachDisk) -> Any:
    """The disk is already counted, but not in the pool of its new VM."""
    live, name = scope.view.live, request.disk + OF_DISK
    disk = live.disks[name].disk if name in live.disks else None
    vms = (vm for ve in live.ves.values() for vm in ve.vms if request.vm in (vm.id, ve.name))
    if amounts := merged(*(in_pool(name, vm.pool_of(it)) for vm in vms for it in (None, disk))):
        return await scope.make(request, (), merged(amounts, _SOME_DISK if request.from_store else {}))
    return await start(scope, request)


def _returning(stock: Stock, ids: Collection[str], vms: Iterable[VmSpec]) -> Amounts:
    """Count these volumes of the trash in the pools that they return to."""
    pools = pools_of(vms)
    found = ((of, it) for of, it in stock.volumes if it.id in ids and of.name in pools)
    return merged(*(in_pool(of.image_of(it), pools[of.name]) for of, it in found))


async def restore(scope: Scope, request: requests.Restore) -> Any:
    found = [
        each for each in (await scope.stock()).checkpoints if each.ve.name == request.ve and not each.void
    ]
    chosen, known = choose(found, request.ve, request.checkpoint), _record_of(scope, request.ve)
    booted = (chosen.memory and chosen.booted) or ()
    check_earlier(await scope.reach(), replace(chosen.ve, vms=(*chosen.ve.vms, *booted)), known)
    amounts = merged(await _amounts(scope, chosen.ve.vms), await _amounts(scope, booted), _SOME_DISK)
    return await scope.make(replace(request, checkpoint=chosen.number), _new_names(chosen.ve, known), amounts)


async def undo(scope: Scope, request: requests.Undo) -> Any:
    undos = [each for each in (await scope.stock()).undos if each.ve.name == request.ve]
    known = _record_of(scope, request.ve)
    if not undos or undos[-1].ve.owner != scope.view.account.owner:
        hint = "luc trash ls lists your disks that are kept"
        raise UnknownObject(
            f"{request.ve} has no luc rm or luc checkpoint restore of yours to take back", hint=hint
        )
    last = undos[-1]
    ve = replace(
        last.ve, vms=tuple(vm for vm in last.ve.vms if last.command is Why.RESTORE or vm.id in last.volumes)
    )
    check_earlier(await scope.reach(), ve, known)
    # Disks in the trash are already counted.
    fresh = {vm.id for vm in ve.vms if vm.fresh}
    amounts = {
        n: it if n in fresh else it._replace(disk_bytes=0)
        for n, it in (await _amounts(scope, ve.vms)).items()
    }
    stock, prefix = await scope.stock(), UNDO.key(f"{ve.name}/")
    key = max((it.undo for _, it in stock.volumes if it.undo.startswith(prefix)), default=None)
    amounts |= _returning(stock, [it.id for _, it in stock.volumes if it.undo == key], ve.vms)
    # Without the lease, a concurrent undo would be checked against this record but undo the previous one.
    agent, owner = scope.context.whole_agent, scope.view.account.owner
    what, tell = f"another luc trash restore ve of {owner}", partial(scope.context.progress, "")
    async with registry.leased(agent, ACCOUNTS.key(owner), what, tell):
        if [*await documents_of(agent, UNDO, f"{ve.name}/")][-1:] != [last]:
            raise Refused(f"{ve.name} has changed meanwhile", hint="repeat the command")
        return await scope.make(request, _new_names(ve, known), amounts)


async def size_disk(scope: Scope, request: requests.CreateDisk | requests.ResizeDisk) -> Any:
    disk = DataDisk(request.disk, request.size_gib, getattr(request, "image", ""))
    sizes = await sizes_of(scope.context.agent, [disk.image])
    return await scope.make(request, [disk.kept], of_disk(disk, sizes.__getitem__))


async def recover(scope: Scope, request: requests.Recover) -> Any:
    """The volume is already counted. A new name needs quota, because a checkpoint may force a copy."""
    name, volume = next((of.name, it) for of, it in (await scope.stock()).volumes if it.id == request.id)
    if name in scope.view.live.disks:
        await scope.disk(name.removesuffix(OF_DISK))
    if not request.disk:
        vms = (vm for ve in scope.view.live.ves.values() for vm in ve.vms)
        amounts = _returning(await scope.stock(), [request.id], vms)
        return await (scope.make(request, (), amounts) if amounts else scope.handle(request))
    size_bytes = (await sizes_of(scope.context.agent, [volume.image]))[volume.image]
    new = request.disk + OF_DISK
    return await scope.make(request, [new], {new: Amount(disk_bytes=size_bytes)})


async def import_image(scope: Scope, request: requests.ImportImage) -> Any:
    numbered = enumerate(request.sizes_bytes, 1)
    return await _make_images(
        scope, request, {request.image + (f"-{n}" if n > 1 else ""): size for n, size in numbered}
    )


async def pull_image(scope: Scope, request: requests.PullImage) -> Any:
    return await _make_images(scope, request, {request.image: request.size_bytes})


async def clone_image(scope: Scope, request: requests.CloneImage) -> Any:
    await update_images(scope.context.agent, [request.reference])
    sizes = await sizes_of(scope.context.agent, [request.reference])
    return await _make_images(scope, request, {request.image: sizes[request.reference]})


async def create_template(scope: Scope, request: requests.CreateTemplate) -> Any:
    had = await amounts_of(scope.context.whole_agent, await scope.stock(), scope.view.account)
    sizes_bytes = (it.disk_bytes for name, it in had.items() if request.vm in (name, ve_of(name)))
    return await _make_images(scope, request, {request.image: max(sizes_bytes, default=0)})


async def _make_images(scope: Scope, request: requests.Request[Any], sizes_bytes: dict[str, int]) -> Any:
    return await scope.make(request, (), await _new_images(scope, sizes_bytes))


async def _new_images(scope: Scope, sizes_bytes: dict[str, int]) -> Amounts:
    stock = await scope.stock()
    if len(stock.bases_of(scope.view.account) - stock.shared) + len(sizes_bytes) > IMAGES_MAX:
        raise Refused(f"an owner has at most {IMAGES_MAX} images", hint="luc image rm deletes one")
    return {await scope.new_image(name): Amount(disk_bytes=size) for name, size in sizes_bytes.items()}


async def all_jobs(agent: AgentComponents) -> Sequence[VjobRow]:
    """The jobs of all owners, including finished jobs."""
    if agent.config.scheduler.strategy != "queue":
        return ()
    answer = await call(agent, SCHEDULER, partial(ListVjobs, ended=True), 3 * SURVEY_TIMEOUT_S)
    return answer.vjobs


async def submit(scope: Scope, request: requests.Submit) -> Any:
    # Ignore `user`: luc sends the login name on the client machine.
    request = replace(request, files=tuple(replace(job, user="") for job in request.files))
    jobs, own, others = await vjobs_from(_silent(scope), request), set[str](), set[str]()
    for row in await all_jobs(scope.context.whole_agent):
        (own if scope.view.account.has_made(row.user, row.time_s) else others).update(
            (row.name.lower(), row.array.lower())
        )
    names = {name for job in jobs for name in (job.name, job.array) if name}
    if clashes := [name for name in names if name.lower() in others]:
        raise taken(min(clashes))
    reach = await scope.reach(*names, *own - others)
    for job in jobs:
        check_fields(reach, job.name, job)
        check_job(scope.view.account, job)
        if job.cpu_pct > 100 * max(vm.cpu for vm in job.vms):
            raise InputError(
                f"{job.name}: cpu_pct is more than its VMs can use", hint="lower it, or raise cpu"
            )
    vms = await with_memory(scope.context.agent, [vm for job in jobs for vm in job.vms])
    return await scope.make(request, names, await _amounts(scope, without_devices(vms)))


async def upload(scope: Scope, request: requests.Upload) -> Any:
    agent, account = scope.context.whole_agent, scope.view.account
    if request.file and not request.file.endswith(account.upload_mark):
        raise UnknownObject(f"you have no upload {request.file}", hint="leave `file` out to begin one")
    if request.file or agent.config.scheduler.strategy != "queue":
        return await scope.handle(request)
    name = secrets.token_hex(8) + account.upload_mark
    async with admitted(agent, account.owner, (), of_upload(name)):
        await asyncio.to_thread(agent.services[JobFiles].put, name, io.BytesIO(request.data))
    return name
