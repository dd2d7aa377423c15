"""Looks up and changes the images of volumes; see `keeping.Verb`.

Any host may carry out a task, also twice, at once or late. So each step may be repeated, and data gets its
new name before it loses the old one.
"""

from __future__ import annotations

import time
from contextlib import suppress
from math import inf

from msgspec.structs import replace

from lucos.actors.disks import BEHIND, ImageTask, StoredImage, Verb
from lucos.common.errors import AlreadyExists, Refused, UnknownObject
from lucos.disks.guest.generations import Generations, Superseded, display_name
from lucos.disks.guest.nvram import Nvram
from lucos.disks.guest.seal_numbers import forget_numbers, reserve_number
from lucos.disks.guest.vm_images import SNAPSHOT, about_for, memory_of
from lucos.disks.replication.roles import Replication
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue, Named, unpack_name
from lucos.images.blobs.pins import release_removed
from lucos.images.blobs.tree import place
from lucos.images.stores import NoObject, StoreFailed
from lucos.model.vm.volume import (
    SEAL_SUFFIX,
    TRASH_SUFFIX,
    is_later,
    may_move,
    published_names,
    seal_image,
    seal_of,
)

FULL_BYTES = 2 << 30
"""A store with less free space is nearly full. Stores do not report their total size."""
FREE_SPACE_CACHED_S = 10.0
"""How long the stores' free space is cached."""
_COPY_OF = "copy_of"
"""Key in `about` of a copy that went to the trash in place of a user's image: the original's blob."""


class ImageTasks:
    def __init__(self, blobs: Blobs, replication: Replication) -> None:
        self._blobs = blobs
        self._catalogue = Catalogue(blobs)
        self._generations = Generations(blobs)
        self._nvram = Nvram(blobs)
        self._recovery = replication.recovery
        self._full, self._full_until_s = False, -inf

    def look_up(self, names: list[str]) -> tuple[dict[str, StoredImage], bool]:
        """The state of these images, and whether the store is nearly full. May raise `StoreFailed`."""
        found = {}
        with self._blobs.records.surely():
            if not names:  # fail all the same if the store is unreachable
                self._blobs.records.home.has(["names"])
            for name in names:
                # In this order: once a disk is not open, the image has all of it.
                if (writer := self._generations.writer_if_known(name)) is None:
                    found[name] = StoredImage(0, 0.0, "", False, "")
                    continue
                is_open = bool(writer) and self._generations.has_newer(name)
                latest = self._latest(name)
                age_s = max(time.time() - self._changed_s(latest), 0.0) if latest else 0.0
                replica = self._generations.replica(name) if is_open else ""
                number, empty = (latest.number, latest.data_in == "pool") if latest else (0, False)
                found[name] = StoredImage(number, age_s, writer, is_open, replica, empty)
        return found, self._is_full()

    def change(self, task: ImageTask) -> tuple[int, tuple[str, ...]]:
        """Carry out a task. Returns the latest version of its image, and what `Verb` says of `images`."""
        images: tuple[str, ...] = ()
        if task.verb is Verb.UNPIN:  # needs no intent, which would be a write at each look
            return 0, release_removed(self._blobs, task.source)
        if task.verb is Verb.PROBE:
            return self._probe(task.image, task.fence, task.unless, behind=task.source == BEHIND)
        with self._blobs.protecting(), suppress(Superseded):
            match task.verb:
                case Verb.COPY:
                    self._copy(task.source, task.image, task.unless, held=task.held)
                case Verb.RENAME:
                    self._rename(task.source, task.image, task.fence, held=task.held)
                case Verb.MOVE:
                    self._move_volume(task.source, task.image, task.fence, task.unless)
                case Verb.REVERT:
                    self._revert(task.source, task.image, task.fence)
                case Verb.REMOVE:
                    self._remove(task.image)
                case Verb.FORGET:
                    self._generations.check(task.image, task.fence)
                    if not self._named(task.image):
                        self._generations.forget(task.image)
                case Verb.RECOVER:
                    self._recovery.recover(task.image, task.fence)
                case Verb.PROMOTE:
                    images = self._recovery.promote(task.image, task.fence, behind=task.source == BEHIND)
                case Verb.SEAL:
                    self._seal(task.source, task.image, task.note)
                case Verb.NUMBER:
                    return self._number(task.image, task.source, task.note), ()
                case Verb.SNAPSHOT:
                    return self._snapshot(task.image), ()
                case Verb.PUBLISH:
                    images = (name,) if (name := self._publish(task.source, task.owner)) else ()
        latest = self._latest(task.image) if task.image else None
        return latest.number if latest else 0, images

    def _probe(self, volume: str, disk: str, seal: str, *, behind: bool) -> tuple[int, tuple[str, ...]]:
        if self._generations.writer(volume) != disk:
            return 0, ()
        if behind:
            return self._recovery.probe_stale(volume, disk, seal)
        return 0, tuple(record.node for record in self._recovery.sealed(volume) if record.replica)

    def _copy(self, source: str, image: str, unless: str, *, held: bool) -> None:
        name, at, _ = source.partition("@")
        if self._named(image):
            return
        # The replica goes into the copy, so a late task does not take the volume from its writer.
        journals = [] if at or held else self._recovery.sealed(name)
        if (found := self._find(source)) is None:
            return
        named, version = found
        if not (at or held or journals):  # after the version is chosen, which must not be the newer one
            journals = self._recovery.sealed(name, behind=True)
        copy = self._clone(named, version)
        if journals:
            copy = self._recovery.replay(copy, journals)
        if (other := unless and self._find(unless)) and self._same(copy, other[1]):
            return
        self._nvram.adopt(self._nvram.of(source, version), copy)
        self._add(image, copy.blob, about_for(image, named.plain_about))

    def _rename(self, source: str, image: str, fence: str, *, held: bool) -> None:
        volumes = [name for name in (source, image) if not name.endswith(TRASH_SUFFIX)]
        for name in volumes:
            self._generations.check(name, fence)
        old, new = self._named(source), self._named(image)
        if new and old and new.blob != old.blob and self._make_way(new, fence, volumes):
            new = None
        if new and old and old.about.get(_COPY_OF) == new.blob:
            self._revert(source, image, fence)
            self._remove(source)
            return
        if new and not (old and old.blob == new.blob):
            # Unless the writer proves otherwise, the task is late, and the name is somebody else's by now.
            late = not any(is_later(fence, self._generations.writer(name)) for name in volumes)
            if old and (not late or source.endswith(TRASH_SUFFIX)):
                raise AlreadyExists(f"there is an image {image} already", hint=f"luc image rm {image}")
            if late:
                return
        if old and not (new or held) and source in volumes and self._recovery.sealed(source, behind=True):
            self._recovery.recover(source, fence, behind=True)
        for name in volumes:
            self._generations.fence(name, fence)
            self._generations.drop_journals(name, fence)
            self._generations.end(name, fence, vacant=name == source)
        if source.endswith(TRASH_SUFFIX):
            self._generations.forget(source)
        if old is None and new is None:  # an upload may have made it just before the fence
            old = self._named(source)
        if old:
            self._move(old, image, fence, volumes)

    def _move_volume(self, source: str, image: str, fence: str, expected: str) -> None:
        self._generations.check(image, fence)
        if not may_move(self._generations.writer(source), fence, expected):
            return
        self._generations.move(source, image, fence)
        if (old := self._named(source)) is None:
            return
        if (new := self._named(image)) and new.blob != old.blob:
            raise AlreadyExists(f"there is an image {image} already", hint=f"luc image rm {image}")
        # Even a user's image moves, because checkpoints need its versions.
        self._move(replace(old, about=about_for(image, old.about)), image, fence, [image])

    def _make_way(self, image: Named, fence: str, volumes: list[str]) -> bool:
        """Free the target name of a rename. An orphaned image with that name becomes an ordinary image.

        Orphans come from an upload that raced with a rename, or from a task that `luc cluster recover` lost.
        """
        late = not any(is_later(fence, self._generations.writer(name)) for name in volumes)
        if image.name.endswith(TRASH_SUFFIX):
            stray = _COPY_OF not in image.about
        else:
            stray = image.about.get("of") == "vm" and not self._generations.is_taken(image.name)
            stray = stray and self._blobs.latest(image.blob).number == 1
        if late or not stray:
            return False
        self._publish(image.name)
        memories = self._memories(image.name).values()
        if (now := self._named(image.name)) and now.blob == image.blob:  # else another host was quicker
            for named in (*memories, image):
                self._unname(named)
        return True

    def _move(self, old: Named, image: str, fence: str, volumes: list[str]) -> None:
        def check() -> None:
            for name in volumes:
                self._generations.check(name, fence)

        if not self._named(image):
            latest = self._blobs.latest(old.blob)
            check()
            with suppress(Refused):  # another host was quicker
                latest = self._blobs.fence(old.blob, latest.epoch + 1)  # for uploads that are under way
            if old.about.get("of") not in ("vm", "aside"):
                copy = self._clone(old, latest)
                self._nvram.adopt(self._nvram.of(old.name, latest), copy)
                self._add(image, copy.blob, about_for(image, old.about) | {_COPY_OF: old.blob})
                return
            self._add(image, old.blob, about_for(image, old.plain_about), old.parts)
        if self._catalogue.get(image).blob != old.blob:
            return
        for number, memory in self._memories(old.name).items():
            name = memory_of(f"{image}@{number}")
            if (stale := self._named(name)) and stale.blob != memory.blob:  # of a former image of that name
                self._unname(stale)
            self._add(name, memory.blob, memory.about)
            self._unname(memory)
        check()
        self._unname(old)

    def _revert(self, source: str, image: str, fence: str) -> None:
        # In this order: a disk that begins after the check publishes a version after `latest`.
        latest = self._latest(image)
        fenced = self._generations.check(image, fence) == fence
        with self._blobs.records.surely():
            named, version = self._catalogue.resolve(source)
        origin = version.blob, version.number
        if latest and latest.parent == origin and fenced and not self._generations.is_open(image):
            return
        files = self._nvram.of(source, version)
        self._generations.fence(image, fence)
        # First: on top of the new version a replica would make a mixture of both.
        self._generations.drop_journals(image, fence)
        if latest is None:
            self._add(image, self._clone(named, version).blob, about_for(image, named.plain_about))
        else:
            note = (
                f"as version {version.number}" if named.name == image else f"as {named.name}@{version.number}"
            )
            with suppress(Refused):  # by the same task on another host, or see below
                self._blobs.succeed(latest.blob, version, note, after=latest.number)
        before, latest = latest, self._catalogue.resolve(image).version
        self._generations.check(image, fence)
        if latest == before or not self._same(latest, version):
            raise Refused(f"{display_name(image)} got another version meanwhile", hint="try again")
        self._nvram.adopt(files, latest)
        self._generations.end(image, fence)

    def _remove(self, image: str) -> None:
        if not image.endswith((TRASH_SUFFIX, SEAL_SUFFIX)):
            raise Refused(f"{image} is not in the trash", hint=f"luc image rm {image}")
        if image.endswith(TRASH_SUFFIX):  # a move between pools has given it a writer
            self._generations.forget(image)
        for named in (*self._memories(image).values(), found := self._named(image)):
            if named:
                self._unname(named)
        if found and (blob := found.about.get("volume")):
            with suppress(UnknownObject):  # the volume was deleted first
                forget_numbers(self._blobs, blob, lambda seal: self._named(seal_image(seal)))

    def _number(self, volume: str, seal: str, note: str) -> int:
        image, named = self._named(seal_image(seal)), self._named(volume)
        if not (image and named and image.about["volume"] == named.blob):
            return 0
        with self._blobs.records.surely():
            return reserve_number(self._blobs, named.blob, seal, note)

    def _seal(self, source: str, image: str, note: str) -> None:
        volume = self._named(source) if source else None
        if volume or not source:
            about = volume.plain_about | {"volume": volume.blob} if volume else {"volume": ""}
            self._add(image, self._blobs.create(note=note), about | {"of": "seal"})

    def _snapshot(self, image: str) -> int:
        self._check_stored(image)
        if (latest := self._latest(image)) is None:
            return 0
        version = self._blobs.commit(latest.blob, (), base=latest.number, epoch=latest.epoch, note=SNAPSHOT)
        self._nvram.keep(self._nvram.of(image, latest), version)
        return version.number

    def _publish(self, source: str, owner: str = "") -> str:
        volume = source.partition("@")[0]
        self._check_stored(volume)
        if (found := self._find(source)) is None:
            return ""
        named, version = found
        version.check_has_data(display_name(volume))
        copy = self._clone(named, version, f"the disk of {volume}")
        self._nvram.adopt(self._nvram.of(source, version), copy)
        for name in published_names(volume):
            with suppress(AlreadyExists):
                self._catalogue.add(name, copy.blob, about=named.plain_about, owner=owner)
            latest = self._latest(name)
            if latest and (latest.number, latest.parent) == (1, copy.parent):  # also of an earlier try
                return name
        raise AssertionError

    def _check_stored(self, volume: str) -> None:
        if self._generations.has_newer(volume):
            hint = "luc disk ls shows where it is"
            raise Refused(f"a host has newer writes to {display_name(volume)} than the store", hint=hint)

    def _named(self, name: str) -> Named | None:
        """Read an image's name record, bypassing local copies, which may be stale."""
        with self._blobs.records.surely():
            try:
                return unpack_name(name, self._blobs.records.home.get(f"names/{name}"))
            except NoObject:
                return None

    def _latest(self, name: str) -> Version | None:
        named = self._named(name)
        with self._blobs.records.surely():
            return self._blobs.latest(named.blob) if named else None

    def _changed_s(self, version: Version) -> float:
        """When its data was stored. Moves and starts make versions that change nothing."""
        # The version that wrote the root is kept for it, also if it was dropped.
        root = place(version.root)
        number = root.number if root.blob == version.blob else 1
        try:
            return self._blobs.versions.header(version.blob, number).time_s
        except NoObject:
            return version.time_s

    def _find(self, reference: str) -> tuple[Named, Version] | None:
        with self._blobs.records.surely():
            try:
                return self._catalogue.resolve(reference)
            except UnknownObject:
                return None

    def _memories(self, image: str) -> dict[str, Named]:
        """The saved memory of an image, by the number of its version."""
        prefix = "names/" + memory_of(f"{image}@")
        with self._blobs.records.surely():
            keys = [entry.key for entry in self._blobs.records.home.list("names/")]
        numbers = (key.removeprefix(prefix) for key in keys if key.startswith(prefix))
        found = {
            n: self._named(memory_of(f"{image}@{n}"))
            for n in numbers
            if n.isdecimal() or seal_of(f"{image}@{n}")
        }
        return {number: named for number, named in found.items() if named}

    def _clone(self, named: Named, version: Version, note: str = "") -> Version:
        note = note or f"from {named.name}@{version.number}"
        return self._blobs.latest(self._blobs.clone(version.blob, version.number, note))

    def _add(self, name: str, blob: str, about: dict[str, str], parts: dict[str, str] | None = None) -> None:
        with suppress(AlreadyExists):
            self._catalogue.add(name, blob, parts=parts, about=about)

    def _unname(self, named: Named) -> None:
        """Remove a name, unless it stands for another blob by now."""
        if (now := self._named(named.name)) and now.blob == named.blob:
            with suppress(UnknownObject):
                self._catalogue.remove(named.name)

    def _same(self, one: Version, other: Version) -> bool:
        if (one.size_bytes, one.chunk_bytes) != (other.size_bytes, other.chunk_bytes):
            return False
        return not any(self._blobs.diff(self._blobs.snapshot(one), self._blobs.snapshot(other)))

    def _is_full(self) -> bool:
        """Whether too few stores have free space for all copies. Unreachable stores do not count as full."""
        if time.monotonic() > self._full_until_s:
            providers = self._blobs.providers
            heard = [provider for provider in providers.all if not provider.silent]
            answers = providers.each(heard, lambda provider: provider.store.free_bytes()).values()
            full = sum(not isinstance(free, StoreFailed | None) and free < FULL_BYTES for free in answers)
            self._full = len(providers.all) - full < providers.settings.replicas
            self._full_until_s = time.monotonic() + FREE_SPACE_CACHED_S
        return self._full
