"""Names of images, tags of their versions, and the tags by which users select images.

The latter are `labels/BLOB`. The record of a name is never written again: that could bring back a name that
somebody has just removed, or take it from a new image.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused, UnknownObject
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.headers import Version
from lucos.images.stores.base import NoObject
from lucos.model.image_source import BUILT_IN
from lucos.model.ready import ready
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.template import origin_in
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, TRASH_SUFFIX, may_be_volume, seal_image, seal_of

NAMED_MAX = 20
"""Limit on the images listed in the hint for an unknown image."""
# Checkpoints of a VM have its full name, of 127 characters, and more after it.
_NAME = re.compile(r"[A-Za-z0-9][\w.+-]{0,159}", re.ASCII)


@ready
class Named(msgspec.Struct, frozen=True):
    """A named image, whose disk is `blob`.

    `parts` are its other blobs, such as a kernel, and `about` is its boot metadata. `owner` is the user who
    created it; empty if a host or an earlier release did.
    """

    name: str
    blob: str
    created_s: float = 0.0
    parts: dict[str, str] = {}
    about: dict[str, str] = {}
    owner: str = ""

    @property
    def plain_about(self) -> dict[str, str]:
        """The metadata without the keys that mark the image as internal."""
        return {key: value for key, value in self.about.items() if key not in ("of", "copy_of", "volume")}

    @property
    def shown_about(self) -> dict[str, str]:
        """Releases up to 0.3.0 copied a volume's mark into the images that users cloned from the volume."""
        is_volume = not self.owner and (may_be_volume(self.name) or self.name.endswith(TRASH_SUFFIX))
        return self.plain_about if self.about.get("of") in ("vm", "aside") and not is_volume else self.about


class Reference(NamedTuple):
    """What `NAME`, `NAME@7` or `NAME@tag` stands for."""

    image: Named
    version: Version


class Catalogue:
    """The image names in a store. Creating a name is atomic: the first writer wins."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._records = blobs.records

    def add(
        self,
        name: str,
        blob: str,
        *,
        parts: dict[str, str] | None = None,
        about: dict[str, str] | None = None,
        owner: str = "",
        tags: Sequence[str] = (),
        just_made: bool = False,
    ) -> Named:
        """Name a blob, which protects it from garbage collection. `just_made`: within this `keeping`."""
        _check(name, "name")
        image = Named(name, blob, time.time(), parts or {}, about or {}, owner)
        self._blobs.providers.keep_reserve()
        # The intent keeps garbage collection from deleting the blobs before they are named.
        with self._blobs.intents.held():
            for each in (*([] if just_made else [blob]), *image.parts.values()):
                self._blobs.latest(each)
            if tags:
                self.set_image_tags(blob, tags)
            if not self._records.create(f"names/{name}", msgspec.json.encode(image)):
                raise AlreadyExists(f"there is an image {name} already", hint=f"luc image rm {name}")
        return image

    def get(self, name: str) -> Named:
        _check(name, "name")
        try:
            return unpack_name(name, self._records.get(f"names/{name}"))
        except NoObject:
            raise UnknownObject(f"no image {name}", hint=self._instead(name)) from None

    def _instead(self, name: str) -> str:
        """The hint for an unknown image name."""
        if name == "mini":
            return "luc image build mini makes it"
        for source in BUILT_IN.values():
            if name == source.image:
                return f"luc image fetch {source.name} downloads it"
        if self.has(name + OF_DISK):
            return f"the image of the data disk {name} is {name}{OF_DISK}"
        names = [image.name for image in self.all() if "of" not in image.shown_about]
        more = f" and {len(names) - NAMED_MAX} more: luc image ls" if len(names) > NAMED_MAX else ""
        present = ", ".join(names[:NAMED_MAX]) + more
        if sources := [it.name for it in BUILT_IN.values() if it.name.startswith(f"{name}:")]:
            return f"{' or '.join(sources)} downloads the publisher's; images present: {present or 'none'}"
        if names:
            return f"images present: {present}"
        return "there is none yet: luc image import FILE makes one; luc image source ls lists downloads"

    def has(self, name: str) -> bool:
        return bool(self._records.has([f"names/{name}"]))

    def all(self) -> Iterator[Named]:
        """All images, by name."""
        for key, data in self._records.objects("names/").items():
            yield unpack_name(key, data)

    def remove(self, name: str) -> None:
        """Remove a name. The next garbage collection frees the image's exclusive data."""
        self.get(name)
        self._records.delete([f"names/{name}"])
        self._blobs.freed()

    def resolve(self, reference: str) -> Reference:
        """Find `NAME` (its latest version), `NAME@7`, `NAME@tag` or `NAME@seal-ID`."""
        found = self.listed(reference)
        if "@" in reference and (seal := found.version.awaited_seal):
            return self._sealed(found.image, seal, reference)
        if origin := origin_in(found.version.note):
            return found._replace(
                image=msgspec.structs.replace(found.image, about=found.image.about | origin)
            )
        return found

    def listed(self, reference: str) -> Reference:
        """Like `resolve`, but a number may give a placeholder, whose data must not be read."""
        name, at, which = reference.partition("@")
        image = self.get(name)
        if not at:
            last = self._blobs.versions.shelf.latest_header(image.blob)
            return Reference(image, last if last and not last.dropped else self._blobs.latest(image.blob))
        if seal := seal_of(reference):
            return self._sealed(image, seal, reference)
        number = int(which) if which.isdecimal() else self.tags(image).get(which)
        if number is None:
            known = ", ".join(self.tags(image)) or "none"
            raise UnknownObject(f"image {name} has no tag {which!r}", hint=f"tags: {known}")
        try:
            return Reference(image, self._blobs.versions.get(image.blob, number))
        except UnknownObject:
            latest = self._blobs.latest(image.blob).number
            raise UnknownObject(
                f"image {name} has no version {number}", hint=f"the latest is {latest}"
            ) from None

    def _sealed(self, volume: Named, seal: str, reference: str) -> Reference:
        """A seal's numbered version, or else its image. No other name may grant access to it."""
        image = self.get(seal_image(seal)) if self.has(seal_image(seal)) else None
        if image is None or image.about.get("volume", "") not in (volume.blob, volume.about.get("copy_of")):
            raise UnknownObject(
                f"image {volume.name} has no seal {seal}", hint="luc checkpoint ls lists them"
            )
        if (version := self._blobs.latest(image.blob)).number == EMPTY_SEAL_VERSION:
            raise UnknownObject(
                f"{reference} is not in the store", hint=f"luc image show {reference} uploads it"
            )
        numbered = self._blobs.versions.of_seals(volume.blob).get(seal)
        if numbered and numbered.size_bytes == version.size_bytes:
            return Reference(volume, numbered)
        return Reference(msgspec.structs.replace(image, about=volume.about, parts=volume.parts), version)

    def tag(self, reference: str, tag: str) -> None:
        """Give a version a name of its own; moves the tag when another version has it."""
        _check(tag, "tag")
        if tag.isdecimal():
            raise InputError(f"tag {tag} would be read as a version", hint="begin it with a letter")
        image, version = self.resolve(reference)
        version.check_has_data(reference)
        self._records.put(f"tags/{image.blob}/{tag}", str(version.number).encode())

    def untag(self, name: str, tag: str) -> None:
        image = self.get(name)
        if tag not in self.tags(image):
            hint = f"luc image show {name} shows its tags"
            raise UnknownObject(f"image {name} has no tag {tag!r}", hint=hint)
        self._records.delete([f"tags/{image.blob}/{tag}"])

    def tags(self, image: Named) -> dict[str, int]:
        """Tag -> number of its version."""
        return self._blobs.tags(image.blob)

    def image_tags(self, image: Named) -> tuple[str, ...]:
        try:
            return _unpack_tags(self._records.get(f"labels/{image.blob}"))
        except NoObject:
            return ()

    def all_image_tags(self) -> dict[str, tuple[str, ...]]:
        """The tags of all images, by blob."""
        found = self._records.objects("labels/")
        return {key.removeprefix("labels/"): _unpack_tags(data) for key, data in found.items()}

    def set_image_tags(self, blob: str, tags: Sequence[str]) -> None:
        """Replace an image's tags. Garbage collection deletes them with the blob."""
        if tags:
            self._records.put(f"labels/{blob}", " ".join(tags).encode())
        else:
            self._records.delete([f"labels/{blob}"])

    def drop(self, reference: str) -> None:
        """Remove one version; its number is not used again."""
        image, version = self.listed(reference)
        self.check_untagged(image, version)
        self._blobs.drop(image.blob, version.number)

    def check_untagged(self, image: Named, version: Version) -> None:
        if tags := [tag for tag, number in self.tags(image).items() if number == version.number]:
            raise Refused(
                f"version {version.number} of {image.name} has the tag {tags[0]}",
                hint=f"luc image rm {image.name}@{tags[0]} removes that",
            )


def unpack_name(key: str, data: bytes) -> Named:
    try:
        return msgspec.json.decode(data, type=Named)
    except msgspec.MsgspecError as error:
        raise OperationFailed(f"{key} is damaged: {error}") from None


def _unpack_tags(data: bytes) -> tuple[str, ...]:
    return tuple(data.decode(errors="replace").split())


def _check(name: str, what: str) -> None:
    if not _NAME.fullmatch(name):
        raise InputError(
            f"{name!r} cannot be the {what} of an image", hint="letters, digits and . _ + - make names"
        )
