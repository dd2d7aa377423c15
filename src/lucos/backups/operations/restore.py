"""Restores VEs and cluster records from backups."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial, reduce
from hashlib import blake2b

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER, BackupRow
from lucos.backups.control.service import restores, store_free_bytes
from lucos.backups.control.targets import PROGRESS_S, hosts_without, in_repository, job, note, probe
from lucos.backups.operations import owners
from lucos.backups.operations.relay import at_target, quiet, rows_at
from lucos.backups.rows import target_of
from lucos.common.errors import AlreadyExists, InputError, LucError, OperationFailed, Refused, UnknownObject
from lucos.common.plain import amount, listed
from lucos.common.retries import Attempts
from lucos.control.context import Context, Permission
from lucos.control.outdated_hosts import refuse_newer_settings
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation
from lucos.environments.backups import contents
from lucos.environments.backups.records import TargetRecord
from lucos.environments.backups.restore import CheckNewVe, CreateVe
from lucos.environments.backups.retention import choose, describe, doubts, is_of, without_namesakes
from lucos.environments.backups.schedules import schedule_in, with_schedule_of
from lucos.environments.backups.space import able_hosts, choose_hosts
from lucos.environments.durability import volumes_of
from lucos.environments.messages import ManageAside, SwitchVe
from lucos.environments.records.ves import VES
from lucos.environments.rename.specs import renamed
from lucos.environments.vefile.identity import restore_notes
from lucos.images.blobs.pending import Destination
from lucos.model import Outcome, VirtualEnvironment, from_json
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.model.names import VE_NAME_RULE, is_ve_name
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import TRASH_SUFFIX, may_be_volume
from lucos.registry.releases import all_upgraded
from lucos.sites.names.backups import check_not_migrated
from lucos.sites.spans.routing import check_in_no_site
from lucos.storage import protocol
from lucos.storage.repository import Damaged, Repository
from lucos.volumes.records import DISKS

TRIES, OUTAGE_S, ASK_S = 5, 3600.0, 10.0
"""Attempts for a restore that copies all data first. Each retry waits up to `OUTAGE_S` for the target."""

Admit = Callable[[VirtualEnvironment, dict[str, int]], Awaitable[VirtualEnvironment]]
"""Gets the new VE and the sizes of its volumes in bytes. Returns the VE with its owner."""


async def _restore_own(scope: Scope, request: requests.RestoreBackup) -> list[Outcome]:
    target = await owners.granted_target(scope.context, scope.view.accounts, request.target)
    return await restore_backup(scope.context, replace(request, target=target.name), scope)


@operation(
    requests.RestoreBackup,
    needs=Permission.OPERATE,
    owners=rule("ve target backup name network rules", _restore_own, owners.holders, force=None),
)
async def restore_backup(
    context: Context, request: requests.RestoreBackup, scope: Scope | None = None
) -> list[Outcome]:
    if request.name and not is_ve_name(request.name):
        raise InputError(f"{request.name!r} cannot be the name of a VE", hint=f"use {VE_NAME_RULE}")

    async def work(context: Context, target: TargetRecord) -> list[Outcome]:
        if scope:
            _, rows = await owners.own_rows(context, scope.view.accounts, target.name)
        else:
            rows = await rows_at(context, target)
        rows = rows if request.backup else without_namesakes(rows, context.agent.sites.name)
        row = choose(rows, request.ve, request.backup)
        ve = await ve_in(target, row)
        for doubt in () if request.backup else doubts(rows, row):
            await context.warn(row.name, doubt)
        if request.name not in ("", ve.name) and (left_out := _not_copied(ve)):
            await context.warn(request.name, f"the copy has no {left_out}: luc set {request.name} adds them")
        newest = [each for each in rows if (each.name, each.luc) == (row.name, row.luc)][-1]
        if newest != row:  # an old retention policy might prune backups that the newer one keeps
            with suppress(Damaged):
                ve = replace(ve, source=with_schedule_of((await ve_in(target, newest)).source, ve.source))
            if request.name in ("", ve.name):
                await context.warn(row.name, _later_ones(row, newest))
        ve = ve if request.network else contents.without_network(ve)
        ve = ve if request.rules else contents.without_rules(ve)
        async with AsyncExitStack() as held:
            admit = None
            if scope:
                row, context = await owners.without_images(scope, row, ve), owners.unconfined(context)
                admit = partial(owners.admit, scope, held)
            outcomes = await restore(
                context, target, row, ve, request.name or ve.name, admit, force=request.force
            )
        source = f"from the backup {describe(row)}"
        text = f"{source} of {row.name} on {target.name}"
        by = {BY: context.caller.name}
        note(context.agent, EventKind.BACKUP_RESTORED, request.name or ve.name, text, id=row.id, **by)
        return [replace(each, note=f"{each.note}; {source}".removeprefix("; ")) for each in outcomes]

    return await at_target(context, request, request.target, work)


def _not_copied(ve: VirtualEnvironment) -> str:
    settings = {
        "LAN connections": any(vm.links for vm in ve.vms),
        "published ports": ve.publish or ve.publish_udp,
        "scheduled backups": schedule_in(ve.source),
    }
    return " or ".join(name for name, present in settings.items() if present)


def _later_ones(row: BackupRow, newest: BackupRow) -> str:
    keep = f"luc backup restore {row.name} --backup {newest.id} --as NAME"
    return (
        f"{row.name} has later backups than {row.id}. Its next ones count as newer, so a schedule may prune "
        f"those within a day; {keep} keeps the data of the last"
    )


async def _check_store(context: Context, name: str, size_bytes: int) -> None:
    available_bytes = await store_free_bytes(context.agent)
    if available_bytes is not None and size_bytes > available_bytes:
        why = f"{name} needs {amount(size_bytes)}, and the image store has {amount(available_bytes)} free"
        raise Refused(why, hint="free some space, or add hosts; --force if the store has most of that data")


async def ve_in(target: TargetRecord, row: BackupRow) -> VirtualEnvironment:
    if row.name == OF_CLUSTER:
        raise Refused(
            f"{row.id} is a backup of a cluster", hint="on a new host: luc cluster create --from-backup"
        )
    document = await in_repository(
        target.access, lambda it: it.document(it.backup(row.id), contents.DOCUMENT)
    )
    return contents.as_new(reduce(renamed, row.renames, from_json(document, VirtualEnvironment)))


def _is_same_span(one: VirtualEnvironment, other: VirtualEnvironment) -> bool:
    return bool(one.span and other.span and one.span.id == other.span.id)


async def restore(
    context: Context,
    target: TargetRecord,
    row: BackupRow,
    ve: VirtualEnvironment,
    name: str,
    admit: Admit | None = None,
    *,
    force: bool = False,
    into: Destination = "pool",
) -> list[Outcome]:
    """Restore a backup as the VE `name`. All possible checks run before any data is copied."""
    agent = context.agent
    volumes = {volume: volume for volume in contents.kept_volumes(ve) if volume in row.disks}
    now = await VES.get(agent, name) if name == ve.name and not admit else None
    in_place = bool(now and (now.span or ve.is_part) and (is_of(row, now) or _is_same_span(now, ve)))
    if ve.span and name == ve.name and not in_place:
        await check_in_no_site(context, ve)
    elif name == ve.name and not (now or row.foreign):
        await check_not_migrated(context, ve)
    ve, images = await _images_for(context, target, row, ve)
    if name != ve.name:
        taken = [record.disk.name for record in await documents_of(agent, DISKS)]
        ve, names = contents.copy_of(ve, name, taken)
        volumes = {names[volume]: volume for volume in volumes}
        for shared in restore_notes(ve.vms) if into == "pool" else ():
            await context.warn(name, shared)
    if admit:
        ve = await admit(ve, {new: row.disks[old] for new, old in volumes.items()})
    if ve.after:
        there = {each.name for each in await documents_of(agent, VES)}
        if absent := [each for each in ve.after if each not in there]:
            await context.warn(
                name, f"{name} usually starts after {listed(absent)}, which this cluster lacks"
            )
    await check_name(context, name)
    await refuse_newer_settings(agent, ve.vms)
    await managed(quiet(context), partial(CheckNewVe, ve=ve, in_place=in_place), {name})
    lacking = [*await hosts_without(agent, target.name)]
    if lacking:
        text = f"{listed(lacking, 3)} cannot read {target.name}, so the VMs start when all data has arrived"
        await context.warn(name, text)

    nodes = [it.node for host, it in (await survey_of(agent)).snapshots.items() if host not in lacking]
    pooled = {*contents.pooled_volumes(ve)} & {*volumes} if await all_upgraded(agent) else set()
    if lacking:
        pooled &= {*volumes_of([vm for vm in ve.vms if into == "pool" and able_hosts(nodes, vm)])}
    disks_bytes = await in_repository(target.access, partial(_data_bytes, row))
    if not force:
        stored = (*images.values(), *(disk for each, disk in volumes.items() if each not in pooled))
        await _check_store(context, name, sum(disks_bytes[disk] for disk in stored))
    copied_bytes = {each: disks_bytes[volumes[each]] for each in pooled if into == "pool"}
    hosts = choose_hosts(nodes, ve.vms, copied_bytes, force=force)

    async def fetch(disk: str, image: str, of: str, to: Destination = "store") -> int:
        lazy = to != "store" or not lacking

        def request(job_id: str) -> protocol.RestoreDisk:
            return protocol.RestoreDisk(
                job_id, target_of(target.access), row.id, row.stored_as(disk), image, of, lazy, name, to
            )

        for _ in range(0 if lazy else TRIES - 1):  # a failure would delete all that has arrived
            try:
                return await job(agent, name, request)
            except (OperationFailed, UnknownObject) as error:
                await context.warn(name, f"{error.message}; the restore tries again")
                await _wait_for(target)
        return await job(agent, name, request)

    for image, disk in images.items():
        with suppress(AlreadyExists):  # another restore was quicker
            await fetch(disk, image, "")
    # Deterministic names, so that a repeated restore reuses the data already copied.
    ids = {each: blake2b(f"{row.id} {each}".encode(), digest_size=6).hexdigest() for each in volumes}
    start = not (lacking and hosts)
    try:
        sources = {}
        for each, disk in volumes.items():
            version = await fetch(
                disk, ids[each] + TRASH_SUFFIX, "aside", into if each in pooled else "store"
            )
            sources[each] = f"{ids[each]}{TRASH_SUFFIX}@{version}"
        outcomes = await managed(
            quiet(context),
            partial(CreateVe, ve=ve, sources=sources, hosts=hosts, start=start, in_place=in_place),
            {name},
        )
    finally:
        for each in ids.values():
            with suppress(LucError):
                await managed(quiet(context), partial(ManageAside, verb="rm", id=each), {name})
    if not start:
        await _wait_in_pools(context, name, {ids[each] + TRASH_SUFFIX for each in pooled})
        if on := tuple(vm.id for vm in ve.on if not in_place):
            order = partial(SwitchVe, ve=name, event="start", restart=on)
            outcomes[:0] = await managed(quiet(context), order, {name})
    disks = {new: old for new, old in volumes.items() if new != old and new.endswith(OF_DISK)}
    for new, old in ((new.removesuffix(OF_DISK), old.removesuffix(OF_DISK)) for new, old in disks.items()):
        outcomes.append(Outcome(new, True, note=f"a copy of the disk {old}"))
    return outcomes


async def _wait_in_pools(context: Context, ve: str, images: set[str]) -> None:
    """Wait until the disks that began as `images` need no target, and can therefore run on any host."""
    left_bytes, idle_s, why = 0, 0.0, ""
    while idle_s < OUTAGE_S:
        with suppress(LucError):
            copies = [it for it in await restores(context.agent) if it.image in images and not it.trashed]
            before_bytes, left_bytes = left_bytes, sum(it.total_bytes - it.done_bytes for it in copies)
            if not left_bytes:
                return
            idle_s = idle_s if left_bytes == before_bytes else 0.0
            why = next((f": {it.error}" for it in copies if it.error), "")
            note(context.agent, EventKind.VM_PROGRESS, ve, f"restoring, {amount(left_bytes)} left{why}")
        await asyncio.sleep(PROGRESS_S)
        idle_s += PROGRESS_S
    hint = f"the hosts keep trying; luc start {ve} when luc ps -a no longer names the target"
    raise OperationFailed(f"the restore of {ve} has stalled{why}", hint=hint)


def _data_bytes(row: BackupRow, repository: Repository) -> dict[str, int]:
    manifest = repository.backup(row.id)
    return {disk: repository.disk(manifest, row.stored_as(disk)).data_bytes for disk in row.disks}


async def _wait_for(target: TargetRecord) -> None:
    await asyncio.sleep(ASK_S)
    async for _ in Attempts(ASK_S, tries=int(OUTAGE_S / ASK_S)):
        with suppress(LucError):
            await probe(target.access)
            return


async def _images_for(
    context: Context, target: TargetRecord, row: BackupRow, ve: VirtualEnvironment
) -> tuple[VirtualEnvironment, dict[str, str]]:
    """Resolve a restored VE's images. Returns the VE, and the backup's disk for each image to restore."""

    async def exists(image: str) -> bool:
        with suppress(UnknownObject):
            await context.agent.check_image(image)
            return True
        return False

    async def is_another(image: str) -> bool:
        if not await exists(image):  # no new image can have the name of a version, or of a VM's disk
            return "@" in image or may_be_volume(image)
        access, disk = target_of(target.access), contents.IMAGE + image
        return not await job(
            context.agent, ve.name, lambda it: protocol.CompareDisk(it, access, row.id, disk, image)
        )

    names, wanted = {}, {}
    for image in contents.needed_images(ve, row.disks):
        saved = contents.IMAGE + image in row.disks
        if saved and await is_another(image):
            names[image] = f"{re.sub('[@.+]', '-', image)[:100]}-{row.id[:6]}"
            await context.warn(
                ve.name, f"this cluster lacks {image} as the backup has it: that is {names[image]} now"
            )
        if await exists(names.get(image, image)):
            continue
        if saved:
            wanted[names.get(image, image)] = contents.IMAGE + image
        elif any(image in vm.cdroms for vm in ve.vms):
            names[image] = ""
            await context.warn(
                ve.name, f"the CD {image} is neither here nor in the backup: its drive is empty"
            )
        else:
            why = f"{ve.name} needs the image {image}, which is neither here nor in the backup"
            raise Refused(why, hint="luc image import makes it")
    return contents.with_images(ve, names), wanted
