"""The work that an agent gives to its image worker. These are no operations of the API."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import TypeVar

import msgspec

from lucos.common.errors import LucError, UnknownObject
from lucos.common.jsonlines import Failure
from lucos.disks.guest.nvram import Nvram
from lucos.images.stores.base import StoreFull
from lucos.images.stores.outages import patiently
from lucos.storage.copies import pinned
from lucos.storage.copies.protocol import (
    SLOT_SUFFIX,
    Channel,
    Copy,
    Pin,
    Progress,
    Slot,
    Source,
    malformed,
    slot_name,
)
from lucos.storage.copies.receiver import receive
from lucos.storage.copies.sender import send
from lucos.storage.library import PULL, Library

SILENCE_S = 900.0
PROGRESS_S = 1.0

T = TypeVar("T")


class Send(msgspec.Struct, frozen=True, tag=True):
    sources: Sequence[Source]


class Receive(msgspec.Struct, frozen=True, tag=True):
    slots: Sequence[Slot]


class Discard(msgspec.Struct, frozen=True, tag=True):
    slots: Sequence[str]


class Clone(msgspec.Struct, frozen=True, tag=True):
    """Create slots from the copies with these references. `references` is keyed by the new slot."""

    references: dict[str, str]


class Publish(msgspec.Struct, frozen=True, tag=True):
    """Make a copy an ordinary `image`, or with `as_version` that image's next version."""

    reference: str
    image: str
    note: str
    owner: str
    as_version: bool = False


class ReceivePin(msgspec.Struct, frozen=True, tag=True):
    """Yields no copy if this store is full. An error could be the sender's."""

    pin: Pin


class Describe(msgspec.Struct, frozen=True, tag=True):
    reference: str
    site: str


class Keep(msgspec.Struct, frozen=True, tag=True):
    pin: Pin


class SetAlias(msgspec.Struct, frozen=True, tag=True):
    pin: Pin
    alias: pinned.Alias
    owners: Sequence[str]
    is_origin: bool = False


class Prune(msgspec.Struct, frozen=True, tag=True):
    needed: Sequence[str]


Job = Send | Receive | ReceivePin | Discard | Clone | Publish
PinJob = Describe | Keep | SetAlias | Prune


def run_pin_job(images: Library, job: PinJob) -> Pin | bool | None:
    match job:
        case Describe():
            return pinned.describe(images, job.reference, job.site)
        case Keep(pin):
            return pinned.keep(images, pin, pin.name) or pinned.keep(images, pin, f"{pin.name}@{pin.version}")
        case SetAlias(is_origin=True):
            pinned.keep_original(images, job.pin, job.alias)
        case SetAlias():
            pinned.set_alias(images, job.pin, job.alias, job.owners)
        case Prune():
            pinned.prune(images, {*job.needed})
    return None


def run_job(images: Library, job: Job, descriptor: int, progress: Progress) -> list[Copy]:
    match job:
        case Send():
            return _converse(images, send, job.sources, descriptor, progress)
        case Receive():
            return _converse(images, receive, job.slots, descriptor, progress)
        case ReceivePin():
            return _receive_pin(images, job.pin, descriptor, progress)
        case Discard():
            for slot in job.slots:
                _discard(images, slot)
            return []
        case Clone():
            clones = (Publish(reference, slot, "", "") for slot, reference in job.references.items())
            return [_publish(images, each, as_slot=True) for each in clones]
        case Publish():
            return [_publish(images, job)]


def _discard(images: Library, slot: str) -> None:
    assert slot.endswith(SLOT_SUFFIX)
    with suppress(UnknownObject):
        images.catalogue.remove(slot)


def _receive_pin(images: Library, pin: Pin, descriptor: int, progress: Progress) -> list[Copy]:
    slot = Slot(slot_name(PULL, pin.image), pin.size_bytes, pin=pin)
    try:
        (copy,) = _converse(images, receive, [slot], descriptor, progress)
    except StoreFull:  # the site's VMs need the space more
        with suppress(LucError):
            _discard(images, slot.image)
            images.collect()
        return []
    if not pinned.keep(images, pin, copy.reference):
        raise malformed(f"a part of {pin.name} is missing")
    _discard(images, slot.image)
    return [copy]


def _converse(
    images: Library,
    end: Callable[[Library, Channel, T, Progress], Copy],
    disks: Sequence[T],
    descriptor: int,
    progress: Progress,
) -> list[Copy]:
    reported_s, last = -inf, (0, 0)

    def report(done_bytes: int, total_bytes: int) -> None:
        nonlocal reported_s, last
        last = done_bytes, total_bytes
        if time.monotonic() >= reported_s + PROGRESS_S:
            reported_s = time.monotonic()
            progress(done_bytes, total_bytes)

    with socket.socket(fileno=descriptor) as connection, patiently(lambda _: report(*last)):
        connection.settimeout(SILENCE_S)
        channel = Channel(connection)
        try:
            return [end(images, channel, disk, report) for disk in disks]
        except LucError as error:
            connection.settimeout(PROGRESS_S)
            with suppress(LucError):
                channel.write(Failure.of(error))
            raise


def _publish(images: Library, job: Publish, *, as_slot: bool = False) -> Copy:
    blobs, nvram = images.blobs, Nvram(images.blobs)
    with blobs.protecting():
        slot, copy = images.catalogue.resolve(job.reference)
        about = {key: value for key, value in slot.about.items() if as_slot or key != "of"}
        if job.as_version:
            version = images.add_version(images.catalogue.get(job.image), copy, about, job.note)
        else:
            if not as_slot:
                images.check_free(job.image)
            version = blobs.branch(copy, job.note)
        if files := nvram.of(job.reference, copy):
            nvram.adopt(files, version)
        if not job.as_version:
            images.catalogue.add(job.image, version.blob, about=about, owner=job.owner)
    return Copy(job.image, version.blob, version.number, version.size_bytes, 0)
