"""Operations on images. A child process does the work; see `lucos.storage.image_operations`."""

from __future__ import annotations

from contextlib import suppress

from lucos.access.owners import growth
from lucos.access.owners.rules import readable_images, rule, unless_in_use
from lucos.access.owners.scope import Scope
from lucos.api import answers, requests
from lucos.common.errors import Unreachable
from lucos.control.context import Context, Permission
from lucos.control.image_worker import in_worker
from lucos.control.outdated_hosts import hold_collections
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.durability import volumes_of
from lucos.environments.protection import check_unprotected
from lucos.environments.records.ves import VES
from lucos.model.vm.volume import may_be_volume


async def _check_unprotected(context: Context, reference: str) -> None:
    image = reference.partition("@")[0]
    for ve in await documents_of(context.agent, VES) if may_be_volume(image) else ():
        users = [vm.id for vm in ve.vms if image in volumes_of([vm])]
        check_unprotected(ve, users, "have a disk changed in the image store")


@operation(requests.Images, needs=Permission.LOOK, owners=rule("everything room tags names", readable_images))
async def images(context: Context, request: requests.Images) -> answers.ImageList:
    return await in_worker(context, request)


@operation(requests.ImageInfo, needs=Permission.LOOK, owners=rule(reference=Scope.image))
async def image_info(context: Context, request: requests.ImageInfo) -> answers.ImageDetails:
    return await in_worker(context, request)


@operation(requests.FindImage, needs=Permission.LOOK, owners=rule("to_delete", reference=Scope.image))
async def find_image(context: Context, request: requests.FindImage) -> answers.ImageVersion:
    return await in_worker(context, request)


@operation(requests.ImageVersions, needs=Permission.LOOK, owners=rule(image=Scope.image))
async def image_versions(context: Context, request: requests.ImageVersions) -> list[answers.VersionRow]:
    return await in_worker(context, request)


@operation(
    requests.DiffImages, needs=Permission.LOOK, owners=rule("offset", before=Scope.image, after=Scope.image)
)
async def diff_images(context: Context, request: requests.DiffImages) -> answers.ImageDiff:
    return await in_worker(context, request)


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


@operation(
    requests.ExportImage,
    needs=Permission.OPERATE,
    owners=rule("salvage offset events", reference=Scope.image),
)
async def export_image(context: Context, request: requests.ExportImage) -> answers.ImageVersion:
    return await in_worker(context, request)


@operation(
    requests.CloneImage,
    needs=Permission.OPERATE,
    owners=rule("image", growth.clone_image, reference=Scope.image, tags=Scope.image_tags, template=None),
)
async def clone_image(context: Context, request: requests.CloneImage) -> answers.ImageVersion:
    return await in_worker(context, request)


@operation(requests.RevertImage, needs=Permission.OPERATE, owners=rule(reference=Scope.own_image))
async def revert_image(context: Context, request: requests.RevertImage) -> answers.ImageVersion:
    await _check_unprotected(context, request.reference)
    return await in_worker(context, request)


@operation(requests.TagVersion, needs=Permission.OPERATE, owners=rule("tag", reference=Scope.own_image))
async def tag_version(context: Context, request: requests.TagVersion) -> answers.ImageVersion:
    return await in_worker(context, request)


@operation(
    requests.TagImage,
    needs=Permission.OPERATE,
    owners=rule("remove", image=Scope.own_image, add=Scope.image_tags),
)
async def tag_image(context: Context, request: requests.TagImage) -> tuple[str, ...]:
    return await in_worker(context, request)


@operation(
    requests.DeleteImage, needs=Permission.OPERATE, owners=rule(work=unless_in_use, reference=Scope.own_image)
)
async def delete_image(context: Context, request: requests.DeleteImage) -> answers.ImageVersion:
    await _check_unprotected(context, request.reference)
    return await in_worker(context, request)


@operation(requests.CollectImages, needs=Permission.GOVERN)
async def collect_images(context: Context, request: requests.CollectImages) -> answers.ImageCollection:
    with suppress(Unreachable):  # the last known state still applies
        await hold_collections(context.agent)
    return await in_worker(context, request)


@operation(requests.VerifyImages, needs=Permission.GOVERN)
async def verify_images(context: Context, request: requests.VerifyImages) -> answers.ImageVerification:
    return await in_worker(context, request)


@operation(requests.Orphans, needs=Permission.LOOK)
async def orphans(context: Context, request: requests.Orphans) -> dict[str, str]:
    return await in_worker(context, request)


@operation(requests.ReleaseOrphans, needs=Permission.GOVERN)
async def release_orphans(context: Context, request: requests.ReleaseOrphans) -> int:
    return await in_worker(context, request)
