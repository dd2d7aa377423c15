"""Operations on images. A child process does the work; see `lucos.storage.image_operations`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from lucos.access.orders import managed
from lucos.access.owners import growth
from lucos.access.owners.rules import readable_images, rule, unless_in_use
from lucos.access.owners.scope import Scope
from lucos.api import answers, requests
from lucos.common.errors import Refused, Unreachable
from lucos.control.context import Context, Permission
from lucos.control.image_worker import in_worker
from lucos.control.outdated_hosts import hold_collections
from lucos.control.queries.collections import recorded_collection
from lucos.control.queries.trackers import documents_of, lineages_of
from lucos.control.table import OwnerAccess, OwnerRule, operation
from lucos.environments.durability import volumes_of
from lucos.environments.messages import ManageDisk
from lucos.environments.protection import check_unprotected
from lucos.environments.records.ves import VES
from lucos.model import DataDisk
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import may_be_volume
from lucos.sites.copies.offers import check_not_granted

COLLECTION_POLL_S = 1.0


def _by_worker(
    kind: type[requests.Request[Any]], needs: Permission, owners: OwnerRule | OwnerAccess = OwnerAccess.DENIED
) -> None:
    operation(kind, needs=needs, owners=owners)(in_worker)


_by_worker(requests.Images, Permission.LOOK, rule("everything room tags names", readable_images))
_by_worker(requests.ImageInfo, Permission.LOOK, rule(reference=Scope.image))
_by_worker(requests.FindImage, Permission.LOOK, rule("to_delete", reference=Scope.image))
_by_worker(requests.ImageVersions, Permission.LOOK, rule(image=Scope.image))
_by_worker(requests.DiffImages, Permission.LOOK, rule("offset", before=Scope.image, after=Scope.image))
_by_worker(requests.ExportImage, Permission.OPERATE, rule("salvage offset events", reference=Scope.image))
_by_worker(
    requests.CloneImage,
    Permission.OPERATE,
    rule(
        "image",
        growth.clone_image,
        reference=Scope.image,
        tags=Scope.image_tags,
        template=None,
        as_version=None,
    ),
)
_by_worker(requests.TagVersion, Permission.OPERATE, rule("tag", reference=Scope.own_image))
_by_worker(requests.TagImage, Permission.OPERATE, rule("remove", image=Scope.own_image, add=Scope.image_tags))
_by_worker(requests.VerifyImages, Permission.GOVERN)
_by_worker(requests.Orphans, Permission.LOOK)
_by_worker(requests.ReleaseOrphans, Permission.GOVERN)


async def _check_unprotected(context: Context, reference: str) -> None:
    image = reference.partition("@")[0]
    for ve in await documents_of(context.agent, VES) if may_be_volume(image) else ():
        users = [vm.id for vm in ve.vms if image in volumes_of([vm])]
        check_unprotected(ve, users, "have a disk changed in the image store")


# Owners cannot add a version: a larger version would grow the disks of VMs.
@operation(
    requests.ImportImage,
    needs=Permission.OPERATE,
    owners=rule(
        "sizes_bytes codec note ready memory_min_mib events",
        growth.import_image,
        image=Scope.new_image,
        tags=Scope.image_tags,
        as_version=None,
    ),
)
async def import_image(context: Context, request: requests.ImportImage) -> None:
    await _check_unprotected(context, request.image)
    await in_worker(context, request)


@operation(requests.RevertImage, needs=Permission.OPERATE, owners=rule(reference=Scope.own_image))
async def revert_image(context: Context, request: requests.RevertImage) -> answers.ImageVersion:
    await _check_unprotected(context, request.reference)
    return await in_worker(context, request)


@operation(
    requests.DeleteImage, needs=Permission.OPERATE, owners=rule(work=unless_in_use, reference=Scope.own_image)
)
async def delete_image(context: Context, request: requests.DeleteImage) -> answers.ImageVersion:
    await _check_unprotected(context, request.reference)
    await check_not_granted(context.whole_agent, request.reference)
    name, _, number = request.reference.partition("@")
    lineage = (await lineages_of(context.whole_agent)).get(name) if name.endswith(OF_DISK) else None
    for seal in lineage.current.seals if lineage and lineage.current and number.isdecimal() else ():
        if seal.standalone and seal.number == int(number):
            found = await in_worker(context, requests.FindImage(request.reference, to_delete=True))
            disk = DataDisk(name.removesuffix(OF_DISK))
            await managed(context, partial(ManageDisk, verb="forget", disk=disk, version=seal.id), set())
            return found
    return await in_worker(context, request)


@operation(requests.CollectImages, needs=Permission.GOVERN)
async def collect_images(context: Context, request: requests.CollectImages) -> answers.ImageCollection:
    with suppress(Unreachable):  # the last known state still applies
        await hold_collections(context.agent)
    before = await _await_collection(context)
    try:
        return await in_worker(context, request)
    except Refused:
        if await _await_collection(context) == before:
            raise
    return await in_worker(context, request)  # another collection began while the worker started


async def _await_collection(context: Context) -> str:
    """Wait while a host that is up collects garbage. Returns the key of the last collection."""
    agent, reported = context.agent, ""
    with suppress(Unreachable):  # the worker reports that, if its store needs the registry
        while (last := await recorded_collection(agent)).host in agent.present():
            if last.key != reported:
                await context.progress("images", f"waiting for the garbage collection on {last.host}")
            reported = last.key
            await asyncio.sleep(COLLECTION_POLL_S)
        return last.key
    return ""
