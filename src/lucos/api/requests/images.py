"""Operations on images. A `reference` is `NAME`, `NAME@VERSION` or `NAME@TAG`."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from lucos.api import answers
from lucos.api.requests.base import Request
from lucos.model.tags import Tags
from lucos.model.vm.template import Template

DISK_BYTES_MAX = 2**50


class Images(Request[answers.ImageList], frozen=True):
    """`everything`: also the disks and memory of VMs. `room`: measure their space, which takes a while.

    `tags`: only images that have all of these. `names`: only these images.
    """

    everything: bool = False
    room: bool = False
    tags: Tags = ()
    names: tuple[str, ...] = ()


class SiteImageList(msgspec.Struct, frozen=True):
    """`images` are named `SITE/NAME`. `errors` says, by site, why that site's images are missing."""

    images: list[answers.ImageRow]
    errors: dict[str, str]


class SiteImages(Request[SiteImageList], frozen=True):
    """As `images`, for all other autonomous sites. Needs the caller's signature."""

    everything: bool = False
    tags: Tags = ()
    names: tuple[str, ...] = ()


class ImageInfo(Request[answers.ImageDetails], frozen=True):
    """`reference`, here and below: `NAME`, `NAME@VERSION` or `NAME@TAG`."""

    reference: str


class FindImage(Request[answers.ImageVersion], frozen=True):
    """Resolve a reference before a confirmation prompt.

    `to_delete`: refuse if a VM or checkpoint needs it.
    """

    reference: str
    to_delete: bool = False


class ImageVersions(Request[list[answers.VersionRow]], frozen=True):
    image: str


class DiffImages(Request[answers.ImageDiff], frozen=True):
    """Where two references differ, from `offset` on."""

    before: str
    after: str
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0


class ImportImage(Request[None], frozen=True):
    """Make images of disks with these sizes: `image`, `image-2` and so on, all or none.

    After the answer the client [sends the disks](#disks-as-streams). With no disk it only checks the name.
    `as_version`: make the next version of `image`. `ready`: what the guest's console says when it is up.
    """

    carries_bytes: ClassVar[bool] = True

    image: str
    sizes_bytes: Annotated[
        tuple[Annotated[int, msgspec.Meta(ge=0, le=DISK_BYTES_MAX, multiple_of=512)], ...],
        msgspec.Meta(max_length=1000),
    ] = ()
    as_version: bool = False
    codec: str = "none"
    note: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    tags: Tags = ()
    ready: Annotated[str, msgspec.Meta(max_length=256)] = ""
    memory_min_mib: Annotated[int, msgspec.Meta(ge=0)] = 0
    events: bool = False


class ExportImage(Request[answers.ImageVersion], frozen=True):
    """After the answer the agent [sends the disk](#disks-as-streams). `salvage` skips damaged ranges.

    `offset`: omit the data before this byte, to resume a transfer.
    """

    carries_bytes: ClassVar[bool] = True

    reference: str
    salvage: bool = False
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
    events: bool = False


class OfferImage(Request[answers.ImageOffer], frozen=True):
    """Let another autonomous `site` fetch a version once, within 7 days. Default: the site that forwards."""

    reference: str
    site: str = ""


class PullImage(Request[answers.PulledImage], frozen=True):
    """Fetch an offer of the autonomous `site` as `image`, or with `as_version` as its next version."""

    site: str
    ticket: str
    image: Annotated[str, msgspec.Meta(min_length=1, max_length=160)]
    size_bytes: Annotated[int, msgspec.Meta(ge=0, le=DISK_BYTES_MAX)]
    note: Annotated[str, msgspec.Meta(max_length=300)]
    as_version: bool = False


class OfferRow(msgspec.Struct, frozen=True):
    """`version` is the number in `origin`. Only that site knows whether the offer is `outdated`.

    `states` has, by site, `ready` or the reason why the site lacks the image.
    """

    READY: ClassVar[str] = "ready"

    reference: str
    origin: str
    version: int
    sites: str
    outdated: bool = False
    states: dict[str, str] = {}


class Offers(Request[list[OfferRow]], frozen=True):
    """The images on offer to autonomous sites, or only `image`. `local`: ask no site for its state."""

    image: str = ""
    local: bool = False


class AddOffer(Request[OfferRow], frozen=True):
    """Have the `sites` of a selector keep a copy of an image. Without `sites`, update the image's offer."""

    reference: str
    sites: str = ""


class RemoveOffer(Request[None], frozen=True):
    """Withdraw an offer. Each site deletes its copy once nothing uses it."""

    image: str


class CloneImage(Request[answers.ImageVersion], frozen=True):
    """Clone a version as the new `image`. Returns the source version.

    `as_version`: make the next version of `image` instead, and return that.
    """

    reference: str
    image: str
    tags: Tags = ()
    template: Template | None = None
    as_version: bool | msgspec.UnsetType = msgspec.UNSET


class RevertImage(Request[answers.ImageVersion], frozen=True):
    """Make a version the latest again. What was written to the image's served disk is lost."""

    reference: str


class TagVersion(Request[answers.ImageVersion], frozen=True):
    """Give a version a name, so that `NAME@TAG` stands for it."""

    reference: str
    tag: str


class TagImage(Request[tuple[str, ...]], frozen=True):
    """Change the tags by which `images` selects. The answer is the image's tags."""

    image: str
    add: Tags = ()
    remove: Tags = ()


class DeleteImage(Request[answers.ImageVersion], frozen=True):
    """Remove an image, one version, or the tag of a version."""

    reference: str


class CollectImages(Request[answers.ImageCollection], frozen=True):
    """Run garbage collection on the image store."""


class VerifyImages(Request[answers.ImageVerification], frozen=True):
    """Read back all images. `repair`: remove what is damaged."""

    repair: bool = False


class Orphans(Request[dict[str, str]], frozen=True):
    """The pins of disks on hosts that have left the cluster, each with its host."""


class ReleaseOrphans(Request[int], frozen=True):
    """Release these `pins` and their data, if they are still orphans. Returns the number released."""

    pins: tuple[str, ...]


class SourceRow(msgspec.Struct, frozen=True):
    """A source of the catalogue, which is stored as `image`."""

    name: str
    image: str
    url: str
    checksums: str
    built_in: bool


class FetchedImage(msgspec.Struct, frozen=True):
    """`changed`: this request downloaded the version."""

    image: str
    version: int
    changed: bool = True


class Sources(Request[list[SourceRow]], frozen=True):
    """The catalogue of images that hosts download by name, such as `debian:13`."""


class AddSource(Request[SourceRow], frozen=True):
    """Add or replace a source. Without `url`, restore the built-in source.

    `checksums`: the https URL of a checksum list, its name beside `url`, or the checksum.
    """

    name: str
    url: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    checksums: Annotated[str, msgspec.Meta(max_length=1000)] = ""


class RemoveSource(Request[None], frozen=True):
    """Remove a source from the catalogue. A downloaded image stays."""

    name: str


class FetchImage(Request[FetchedImage], frozen=True):
    """Download and verify a source, unless it is stored. `update`: also if the publisher has a new build."""

    name: str
    update: bool = False
