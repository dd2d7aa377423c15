"""Image versions that are named by their content, which is the same in every site.

A store keeps a pin as a hidden image with one version. An alias shows it to users under its usual name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from hashlib import sha256

import msgspec

from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, InputError, Refused, UnknownObject
from lucos.disks.guest.nvram import Files, Nvram, without_tpm
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Named
from lucos.model.vm.template import TEMPLATE, version_note
from lucos.storage.copies.protocol import Description, Pin, leaf_digests
from lucos.storage.library import PIN, Library

UNNAMED_KEPT_S = 3600.0
"""A command pins an image before the shared settings name the pin."""
ALIAS_VERSIONS_KEPT = 2
ORIGINAL_TAG = "original"
_ALIAS_NOTE = re.compile(r"(\S+, checksum \w*, |template of \S+ \(\w+\), )?from \S+ \(pin_\w+\)")


class Alias(msgspec.Struct, frozen=True):
    """`reference` is what an admin has offered. `download` is its note if it came from the catalogue."""

    reference: str
    tags: tuple[str, ...] = ()
    download: str = ""


def content_digest(
    shape: Version | Description, leaves: Mapping[int, bytes | None], about: Mapping[str, str], nvram: Files
) -> str:
    """Signed settings store this digest, so its encoding must never change."""
    parts = shape.size_bytes, shape.chunk_bytes, *(sorted(each.items()) for each in (leaves, about, nvram))
    return sha256(msgspec.json.encode(parts)).hexdigest()


def origin_prefix(site: str, image: str) -> str:
    """The stored prefix of the note that marks a copy of another site's image."""
    return f"from {site}/{image}@"


def is_copy(note: str, site: str, image: str) -> bool:
    """A copy of a copy names the original too, as when a migration has brought the image."""
    return any(origin.startswith(origin_prefix(site, image)) for origin in note.split(", "))


def describe(images: Library, reference: str, site: str) -> Pin:
    image, version = images.catalogue.resolve(reference)
    if image.shown_about.get("of", PIN) != PIN:
        hint = f"luc image clone {reference} NAME makes an image of it; name that image"
        raise InputError(f"{reference} belongs to a VM or a job", hint=hint)
    nvram = without_tpm(Nvram(images.blobs).of(reference, version))
    digest = content_digest(version, dict(leaf_digests(images.open(reference))), image.plain_about, nvram)
    data_bytes = sum(size_bytes for _, size_bytes in images.blobs.snapshot(version).extents())
    return Pin(image.name, digest, version.size_bytes, data_bytes, image.plain_about, site, version.number)


def keep(images: Library, pin: Pin, reference: str) -> bool:
    """Store the pin if `reference` has its content. Returns whether the pin is stored."""
    blobs = images.blobs
    with blobs.protecting(), blobs.records.surely():
        if images.catalogue.has(pin.image):
            _check_stored(images, pin)
            return True
        if not (content := _content(images, pin, reference)):
            return False
        clone = blobs.branch(content[0], _note(pin))
        Nvram(blobs).adopt(content[1], clone)
        try:
            images.catalogue.add(pin.image, clone.blob, about=pin.about | {"of": PIN})
        except AlreadyExists:
            _check_stored(images, pin)
    return True


def _check_stored(images: Library, pin: Pin) -> None:
    """A migration or a restore may have brought the image, with a part of its metadata."""
    about = images.catalogue.get(pin.image).plain_about
    if not (about.items() <= pin.about.items() and _content(images, pin, pin.image)):
        raise AlreadyExists(f"another image is called {pin.image}", hint=f"luc image rm {pin.image} there")


def _content(images: Library, pin: Pin, reference: str) -> tuple[Version, Files] | None:
    try:
        snapshot = images.open(reference)
    except UnknownObject:
        return None
    nvram = without_tpm(Nvram(images.blobs).of(reference, snapshot.version))
    digest = content_digest(snapshot.version, dict(leaf_digests(snapshot)), pin.about, nvram)
    return (snapshot.version, nvram) if digest == pin.digest else None


def _note(pin: Pin) -> str:
    return f"{origin_prefix(pin.origin, pin.name)}{pin.version} (pin_{pin.digest[:12]})"


def set_alias(images: Library, pin: Pin, alias: Alias, owners: Collection[str]) -> None:
    """Make a stored pin the latest version of `pin.name`, unless that is unrelated, or one of `owners`'."""
    blobs, catalogue, nvram = images.blobs, images.catalogue, Nvram(images.blobs)
    source = version_note(pin.about) if TEMPLATE in pin.about else alias.download
    note = f"{source}, {_note(pin)}" if source else _note(pin)
    with blobs.protecting(), blobs.records.surely():
        content = catalogue.resolve(pin.image).version
        files = nvram.of(pin.image, content)
        if not catalogue.has(pin.name):
            nvram.adopt(files, first := blobs.branch(content, note))
            catalogue.add(pin.name, first.blob, about=pin.about, tags=alias.tags)
        image, latest = catalogue.resolve(pin.name)
        if image.owner in owners or not _is_related(latest, pin, alias):
            hint = f"luc image clone {pin.name} OTHER there keeps it; then luc image rm {pin.name}"
            raise AlreadyExists(f"an unrelated image is called {pin.name}", hint=hint)
        if latest.note != note:
            latest = images.add_version(image, content, pin.about, note)
        nvram.adopt(files, latest)
        catalogue.set_image_tags(image.blob, alias.tags)


def keep_original(images: Library, pin: Pin, alias: Alias) -> None:
    """A site that has replaced the first origin offers a copy. A tag keeps that when the offer ends."""
    if not images.catalogue.has(pin.name):
        set_alias(images, pin, alias, ())
    if _is_mere_copy(images, images.catalogue.get(pin.name)):
        images.catalogue.tag(pin.name, ORIGINAL_TAG)


def _is_mere_copy(images: Library, image: Named) -> bool:
    has_local_work = image.owner or images.catalogue.tags(image)
    return not has_local_work and all(map(_is_offered, images.blobs.log(image.blob)))


def _is_related(version: Version, pin: Pin, alias: Alias) -> bool:
    has_same_source = bool(alias.download) and version.note.split(",")[0] == alias.download.split(",")[0]
    return has_same_source or _is_offered(version) or is_copy(version.note, pin.origin, pin.name)


def _is_offered(version: Version) -> bool:
    return bool(_ALIAS_NOTE.fullmatch(version.note))


def prune(images: Library, needed: Collection[str]) -> None:
    """Delete the pins, aliases and old versions of aliases that no reference in `needed` names."""
    names = {reference.partition("@")[0] for reference in needed}
    for image in [*images.catalogue.all()]:
        with suppress(Refused, UnknownObject):  # served, or removed meanwhile
            if "of" not in image.about:
                _prune_alias(images, image, needed, is_needed=image.name in names)
            elif image.about["of"] == PIN and image.name not in names and not _is_recent(image):
                images.remove(image.name)


def _is_recent(image: Named) -> bool:
    return unix_s() < image.created_s + UNNAMED_KEPT_S


def _prune_alias(images: Library, image: Named, needed: Collection[str], *, is_needed: bool) -> None:
    if _is_mere_copy(images, image) and not (is_needed or images.has_disk(image.name)):
        images.remove(image.name)
        return
    for version in filter(_is_offered, images.blobs.log(image.blob)[ALIAS_VERSIONS_KEPT:]):
        if f"{image.name}@{version.number}" not in needed:
            drop_version(images.blobs, version)


def drop_version(blobs: Blobs, version: Version) -> None:
    with suppress(Refused, UnknownObject):  # in use, tagged, or dropped meanwhile
        blobs.drop(version.blob, version.number)
        Nvram(blobs).forget(version.blob, version.number)
