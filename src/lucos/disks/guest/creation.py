"""Creates a VM's disk on this host, from its image or by taking it over from another host.

Both work from local copies while the store is unreachable. The disk then has no blob of its own yet. Its
generation is recorded in the store later, before the first commit.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import AlreadyExists, InputError, LucError, Refused, UnknownObject
from lucos.disks.guest.folders import FRESH, DiskFolder, Label
from lucos.disks.guest.generations import Generations, Superseded, display_name
from lucos.disks.guest.vm_images import about_for
from lucos.disks.migration.disk_transfer import Frozen
from lucos.disks.mirrors import Mirror, MirrorSettings, Source
from lucos.disks.mirrors.handover import listing, unpack
from lucos.disks.mirrors.seal_transfer import create_layers
from lucos.disks.replicas.records import Holder
from lucos.disks.replicas.state import State, forget_state, read_state
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue, Reference
from lucos.images.drive import unreserved_bytes
from lucos.images.peers import Peers
from lucos.images.stores import StoreAway
from lucos.model.vm.volume import TRASH_SUFFIX

Made = tuple[dict[str, str], Mirror]
"""The metadata of a new disk's image, and the disk."""
_LOST = (
    "after luc cluster recover, luc image ls --all may list it as ID+aside; --from-store begins without it"
)


class DiskCreator:
    """`recover(vm, fence)` commits a replica."""

    def __init__(
        self, blobs: Blobs, generations: Generations, peers: Peers | None, recover: Callable[[str, str], None]
    ) -> None:
        self._blobs = blobs
        self._catalogue = Catalogue(blobs)
        self._generations = generations
        self._peers = peers
        self._recover = recover

    def find(self, image: str) -> Reference:
        """Resolve an image name, from local copies if the store is unreachable."""
        try:
            return self._catalogue.resolve(image)
        except StoreAway as away:
            raise _no_copy(image, away) from None

    def describe(self, image: str) -> dict[str, str]:
        """An image's metadata, which its name's record holds. Errors are as in `find`."""
        if "@" in image:
            return self.find(image).image.about
        try:
            return self._catalogue.get(image).about
        except StoreAway as away:
            raise _no_copy(image, away) from None

    def about(self, *images: str) -> dict[str, str]:
        """The metadata of the first of `images` that exists."""
        away = None
        for image in filter(None, images):
            try:
                return self.describe(image)
            except StoreAway as error:
                away = error
            except InputError:  # removed since
                pass
        if away:
            raise away
        return {}

    def make(self, folder: DiskFolder, label: Label, size_bytes: int, *, alone: bool) -> Made:
        """Create a disk of at least `size_bytes` from its origin image.

        With `alone`, local copies may be used while the store is unreachable.
        """
        try:
            return self._make(folder, label, label.origin, size_bytes)
        except StoreAway as away:
            if not alone:
                raise
            return self._make_alone(folder, label, self.find(label.origin), size_bytes, away)

    def make_again(
        self, folder: DiskFolder, label: Label, size_bytes: int, *, alone: bool, force: bool, least: int
    ) -> Made:
        """Like `make`, but start from the volume's image if that exists; see `keeping.Attachment`."""
        vm = label.volume
        try:
            if not force and self._generations.has_newer(vm):
                self._recover(vm, folder.name)
            with self._blobs.records.surely():
                image = vm if self._blobs.records.home.has([f"names/{vm}"]) else label.origin
            if image != vm and least and not (force or label.fresh):
                raise Refused(f"the store has lost the image of {display_name(vm)}", hint=_LOST)
            return self._make(folder, label, image, size_bytes)
        except StoreAway as away:
            if not alone or not (least or force):
                raise
            found = None
            with suppress(StoreAway, InputError):
                found = self.find(vm)
            if least and (found is None or found.version.number < least):
                raise _no_copy(f"{vm}@{least}", away) from None
            return self._make_alone(folder, label, found or self.find(label.origin), size_bytes, away)

    def succeed(self, folder: DiskFolder, frozen: Frozen) -> tuple[Version, int, bool]:
        """Fence a disk that another host has just frozen. Returns its base, its new epoch and `own`."""
        epoch, base, own = frozen.epoch + 1, frozen.base, frozen.own
        if own:
            try:
                base = self._fence(folder, frozen)
                epoch = base.epoch
            except StoreAway:
                own = False  # there it takes no more writes, and here it will get another blob
                if base is None:
                    raise
        assert base is not None
        if frozen.begun:
            folder.update(unclaimed=frozen.begun)
        return base, epoch, own

    def _fence(self, folder: DiskFolder, frozen: Frozen) -> Version:
        """Each rename of the image raises its epoch, which the disk learns only at its next commit."""
        blob, volume = frozen.handover.blob, folder.record.volume
        try:
            return self._blobs.fence(blob, frozen.epoch + 1)
        except Refused:
            with self._blobs.records.surely():
                latest = self._blobs.latest(blob)
            if not (volume and frozen.base and latest.root == frozen.base.root):
                raise
        # Order matters: a generation that starts after the check publishes after `latest`.
        self._generations.check(volume, folder.name)
        return self._blobs.fence(blob, latest.epoch + 1)

    def take_over(
        self, folder: DiskFolder, frozen: Frozen, source: Source, settings: MirrorSettings
    ) -> Mirror:
        """Create the mirror of a disk frozen on another host. Modified chunks are fetched later."""
        base, epoch, own = self.succeed(folder, frozen)
        handover, fill = frozen.handover, None
        if (offer := frozen.offer) and offer.size_bytes < unreserved_bytes(folder.path.parent):
            handover = listing(handover, unpack(offer.chunks, base.chunks))
            fill = partial(create_layers, offer, base)
        return Mirror.create(
            folder.path,
            self._blobs,
            self._blobs.snapshot(base),
            settings,
            epoch=epoch,
            handover=handover,
            fill=fill,
            source=source,
            peers=self._peers,
            own=own,
        )

    def check(self, base: Version | None) -> None:
        """Raise `Refused` when a disk with this base could not be read here now."""
        if base and self._blobs.records.lacks(base.root):
            raise Refused(
                "the image store is unreachable, and this host has no copy of what the VM's disk needs"
            )

    def claim(self, folder: DiskFolder, vm: str) -> None:
        """Record the disk as the writer of `vm` in the store. Raises `Superseded` if there is a later one."""
        fresh = folder.fresh or folder.record.unclaimed.endswith(FRESH)
        same = folder.untold and (read_state(folder.path) or State()).is_asynchronous
        self._generations.claim(vm, folder.name, untold=folder.untold, fresh=fresh, same=same)
        if same:
            self.leave_replica_behind(folder, vm)
        folder.update(unclaimed="")

    def leave_replica_behind(self, folder: DiskFolder, vm: str) -> None:
        """Record that an unreplicated disk continues without the replica that it had while stopped."""
        if folder.fresh:
            self._generations.drop_journals(vm, folder.name)
            forget_state(folder.path)
        elif self._generations.has_journal(vm):
            Holder(self._generations, vm, folder.name, lambda _: None).withdraw((), ())

    def prepare(self, folder: DiskFolder, mirror: Mirror, vm: str, origin: str) -> None:
        """Make the image named after the VM the one that the disk is committed to."""
        self._rebase(mirror, vm, (origin,), lambda: self.claim(folder, vm))

    def set_aside(self, mirror: Mirror, image: str, label: Label) -> None:
        """Direct the disk's commits to `image`, which is in the trash and has no writer."""
        self._rebase(mirror, image, (label.origin, label.volume), lambda: None)

    def _rebase(
        self, mirror: Mirror, image: str, origins: tuple[str, ...], check: Callable[[], None]
    ) -> None:
        def in_image(base: Version) -> Version:
            if not self._catalogue.has(image):
                check()
                # A clone: the base's blob may be another image's by now.
                first = self._blobs.branch(self._stored(base, origins[0]), base.note)
                about = about_for(image, self.about(*origins))
                with suppress(AlreadyExists):
                    self._catalogue.add(image, first.blob, about=about, just_made=True)
                    # `first` was the latest version when it got its name, so the order is as below.
                    self._keep_if_writer(image, first.blob, check)
                    return first
            with self._blobs.records.surely():
                latest = self._blobs.latest(self._catalogue.get(image).blob)
                # Order matters: a generation that starts after the check publishes after `latest`.
                check()
            # The mirror may not have heard that its last commit succeeded.
            is_base = (latest.blob, latest.number) == (base.blob, base.number) or latest.repeats(base)
            if (is_base or mirror.wrote(latest)) and latest.epoch <= mirror.epoch:
                return base
            # An earlier generation wrote to the image meanwhile, or the image was fenced for a rename.
            return self._blobs.succeed(latest.blob, base, after=latest.number)

        mirror.gather()
        mirror.settle()
        with self._blobs.protecting():
            mirror.rebase(in_image)

    def _stored(self, base: Version, origin: str) -> Version:
        """`luc cluster recover` may have lost the record of a new disk's base, whose tree is its image's."""
        if base.is_empty_base:
            return base
        try:
            return self._blobs.versions.get(base.blob, base.number)
        except UnknownObject:
            with suppress(InputError):
                if self._catalogue.resolve(origin).version.root == base.root:
                    return base
            raise

    def _keep_if_writer(self, image: str, blob: str, check: Callable[[], None]) -> None:
        """Delete a newly created image if its volume has lost the name meanwhile."""
        try:
            check()
        except Superseded:
            with suppress(UnknownObject):
                if self._catalogue.get(image).blob == blob:
                    self._catalogue.remove(image)
            raise

    def _make(self, folder: DiskFolder, label: Label, image: str, size_bytes: int) -> Made:
        vm = label.volume
        with self._blobs.protecting():
            with self._blobs.records.surely():
                found = self._catalogue.resolve(image)
            name = image.partition("@")[0]
            grown = name == vm or name.endswith(TRASH_SUFFIX)
            found.version.check_has_data(display_name(name))
            if not grown:  # an image's data belongs in the store
                found = found._replace(version=replace(found.version, data_in=UNSET))
            if 0 < size_bytes < found.version.size_bytes and not grown:
                wanted, least = (f"{size / 2**30:.3g} GiB" for size in (size_bytes, found.version.size_bytes))
                raise Refused(
                    f"{vm} is to have a disk of {wanted}, and its image {image} has {least}",
                    hint="raise disk_gib, or leave it out",
                )
            note = f"from {found.image.name}@{found.version.number}"
            holder = "" if size_bytes > found.version.size_bytes else uuid.uuid4().hex[:16]
            begin = Generations.first(vm, folder.name, fresh=label.fresh)
            first = None if grown else self._blobs.branch_with(found.version, note, begin, holder)
            if first is None:
                self._generations.begin(vm, folder.name, fresh=label.fresh)
            try:
                if named := first is None and self._catalogue.has(vm):
                    version = self._blobs.succeed(self._catalogue.get(vm).blob, found.version, note)
                else:
                    version = first or self._blobs.branch(found.version, note)
                if size_bytes > version.size_bytes:
                    version = self._blobs.enlarge(version, size_bytes)
                return found.image.about, Mirror.create(
                    folder.path,
                    self._blobs,
                    self._blobs.snapshot(version),
                    epoch=version.epoch,
                    peers=self._peers,
                    unnamed=not named,
                    pinned_as=holder if first else "",
                )
            except StoreAway:
                raise
            except (LucError, OSError):
                with suppress(LucError):  # no host has newer writes
                    self._generations.end(vm, folder.name)
                    if first and holder and not folder.exists:
                        self._blobs.unpin(holder, first.blob, first.number)
                raise

    def _make_alone(
        self, folder: DiskFolder, label: Label, found: Reference, size_bytes: int, away: StoreAway
    ) -> Made:
        found.version.check_has_data(display_name(found.image.name))
        if size_bytes > found.version.size_bytes:
            why = f"{label.volume} needs a larger disk than its image has, and {away.message}"
            raise StoreAway(why, hint=away.hint)
        if self._blobs.records.lacks(found.version.root):
            raise _no_copy(found.image.name, away)
        folder.mark_untold(label)
        snapshot = self._blobs.snapshot(found.version)
        mirror = Mirror.create(folder.path, self._blobs, snapshot, peers=self._peers, own=False)
        return found.image.about, mirror


def _no_copy(image: str, away: StoreAway) -> StoreAway:
    return StoreAway(f"this host has no copy of image {image}, and {away.message}", hint=away.hint)
