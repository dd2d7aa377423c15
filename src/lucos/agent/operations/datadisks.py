"""Operations that change data disks."""

from __future__ import annotations

from functools import partial
from typing import Any

from lucos.access.dispatch import answer
from lucos.access.orders import managed
from lucos.access.owners import growth
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.agent.operations.volumes import store
from lucos.api import requests
from lucos.common.errors import InputError
from lucos.compat.disk_operations import current_request
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.messages import ManageDisk, TagDisk
from lucos.model import DataDisk, Outcome
from lucos.model.tags import checked_tags
from lucos.model.vm.volume import seal_of
from lucos.volumes.records import DISKS


@operation(
    requests.CreateDisk,
    needs=Permission.OPERATE,
    owners=rule("disk size_gib tags", growth.size_disk, image=Scope.base_image),
)
async def create_disk(context: Context, request: requests.CreateDisk) -> Outcome:
    if request.image:
        await store(context, requests.Store(request.image))
        await context.agent.check_image(request.image)
    new = DataDisk(request.disk, request.size_gib, request.image)
    return await _manage(context, "create", new, tags=checked_tags(request.tags))


@operation(
    requests.AttachDisk,
    needs=Permission.OPERATE,
    owners=rule("from_store", growth.attach, disk=Scope.disk, vm=Scope.vm),
)
async def attach_disk(context: Context, request: requests.AttachDisk) -> Outcome:
    return await _manage(
        context, "attach", DataDisk(request.disk), vm=request.vm, from_store=request.from_store
    )


@operation(requests.DetachDisk, needs=Permission.OPERATE, owners=rule(disk=Scope.disk))
async def detach_disk(context: Context, request: requests.DetachDisk) -> Outcome:
    return await _manage(context, "detach", DataDisk(request.disk))


@operation(
    requests.ResizeDisk, needs=Permission.OPERATE, owners=rule("size_gib", growth.size_disk, disk=Scope.disk)
)
async def resize_disk(context: Context, request: requests.ResizeDisk) -> Outcome:
    return await _manage(context, "resize", DataDisk(request.disk, request.size_gib))


@operation(
    requests.SnapshotDisk, needs=Permission.OPERATE, owners=rule("note store", growth.keep, disk=Scope.disk)
)
async def snapshot_disk(context: Context, request: requests.SnapshotDisk) -> Outcome:
    return await _manage(context, "snapshot", DataDisk(request.disk), note=request.note, store=request.store)


@operation(
    requests.RevertDisk, needs=Permission.OPERATE, owners=rule("version force", growth.keep, disk=Scope.disk)
)
async def revert_disk(context: Context, request: requests.RevertDisk) -> Outcome:
    if isinstance(request.version, str) and not seal_of(f"{request.disk}@{request.version}"):
        raise InputError(f"{request.version!r} is no seal", hint="give a snapshot's number without quotes")
    return await _manage(
        context, "revert", DataDisk(request.disk), version=request.version, force=request.force
    )


@operation(requests.DeleteDisk, needs=Permission.OPERATE, owners=rule(disk=Scope.disk))
async def delete_disk(context: Context, request: requests.DeleteDisk) -> Outcome:
    return await _manage(context, "rm", DataDisk(request.disk))


@operation(requests.TagDisk, needs=Permission.OPERATE, owners=rule("add remove", disk=Scope.disk))
async def tag_disk(context: Context, request: requests.TagDisk) -> Outcome:
    question = partial(TagDisk, disk=request.disk, add=request.add, remove=request.remove)
    return (await managed(context, question, {request.disk}))[0]


@operation(requests.Disk, needs=Permission.OPERATE)
async def disk(context: Context, request: requests.Disk) -> Outcome:
    return await answer(context, current_request(request))


async def _manage(context: Context, verb: str, disk: DataDisk, vm: str = "", **more: Any) -> Outcome:
    question = partial(ManageDisk, verb=verb, disk=disk, vm=vm, **more)
    # Progress and waits are reported under the name of the disk's VM.
    record = await DISKS.get(context.agent, disk.name) if verb in ("snapshot", "detach", "resize") else None
    vm = record.vm if record else vm
    return (await managed(context, question, {disk.name, disk.kept, vm}))[0]
