"""Creates a VM's disk on this host, from its image or by taking it over from another host.

Both go on while the store is away, with what this host has copies of. The disk then has no blob of its own
yet, and the store has not heard that this life of the VM began: it does before anything is committed.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from lucos.errors import AlreadyExists, InputError, Refused, UnknownObject
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue, Reference
from lucos.images.mirrors import Mirror, Source
from lucos.images.peers import Peers
from lucos.images.serving.lives import Lives
from lucos.images.serving.moving import Frozen
from lucos.images.stores import StoreAway

BEGUN = ".begun"
"""Ends the name of the file beside a disk that names its VM until the store knows that this life began."""
_FRESH = " fresh"
"""After the name there, of a VM whose disk is not to be kept."""


class Beginnings:
    def __init__(self, blobs: Blobs, lives: Lives, peers: Peers | None) -> None:
        self._blobs = blobs
        self._catalogue = Catalogue(blobs)
        self._lives = lives
        self._peers = peers

    def find(self, image: str) -> Reference:
        """An image, as it is or was when it was copied."""
        try:
            return self._catalogue.resolve(image)
        except StoreAway as away:
            raise _no_copy(image, away) from None

    def make(
        self,
        folder: Path,
        image: str,
        vm: str,
        *,
        fresh: bool = False,
        size_bytes: int = 0,
        alone: bool = True,
    ) -> tuple[dict[str, str], Mirror]:
        """The disk of `vm` in a new folder, of that size at least, and what `image` says of itself.

        With `alone` it may begin from copies while the store is away.
        """
        try:
            return self._make(folder, image, vm, fresh, size_bytes)
        except StoreAway as away:
            if not alone:
                raise
            return self._make_alone(folder, image, vm, fresh, size_bytes, away)

    def go_on(self, folder: Path, vm: str) -> None:
        """Another life of `vm` has the disk in that folder."""
        try:
            self._lives.begin(vm, folder.name, same=True)
        except StoreAway:
            folder.with_suffix(BEGUN).write_text(vm)

    def take_over(self, folder: Path, frozen: Frozen, source: Source) -> Mirror:
        """The disk that another host has just frozen."""
        epoch, base, own = frozen.epoch + 1, frozen.base, frozen.own
        if own:
            try:
                base = self._blobs.fence(frozen.handover.blob, epoch)
            except StoreAway:
                own = False  # there it takes no more writes, and here it will get another blob
                if base is None:
                    raise
        assert base is not None
        if frozen.begun:
            folder.with_suffix(BEGUN).write_text(frozen.begun)
        return Mirror.create(
            folder,
            self._blobs,
            self._blobs.snapshot(base),
            epoch=epoch,
            handover=frozen.handover,
            source=source,
            peers=self._peers,
            own=own,
        )

    def check(self, base: Version | None) -> None:
        """Raise `Refused` when a disk with this base could not be read here now."""
        if base and self._blobs.records.lacks(base.root):
            raise Refused("the image store is away, and this host has no copy of what the VM's disk needs")

    def record(self, folder: Path, mirror: Mirror) -> None:
        """Tell the store what it has not heard of a disk. Its VM runs here: it is asked for a checkpoint."""
        mirror.settle()
        begun = folder.with_suffix(BEGUN)
        if begun.exists():
            said = begun.read_text()
            self._lives.begin(said.removesuffix(_FRESH), folder.name, fresh=said.endswith(_FRESH))
            begun.unlink()

    def prepare(self, folder: Path, mirror: Mirror, vm: str, origin: str) -> None:
        """Make the image named after the VM the one that the disk is committed to."""

        def in_image(base: Version) -> Version:
            if not self._catalogue.has(vm):
                self._lives.check(vm, folder.name)
                about = {}
                with suppress(UnknownObject, InputError):  # removed since, or not known
                    about = self._catalogue.resolve(origin).image.about
                with suppress(AlreadyExists):
                    self._catalogue.add(vm, base.blob, about={**about, "of": "vm"})
            with self._blobs.records.surely():
                latest = self._blobs.latest(self._catalogue.get(vm).blob)
                # In this order: a life that begins after the check publishes a version after `latest`.
                self._lives.check(vm, folder.name)
            # The mirror may not have heard that its last commit succeeded.
            if (latest.blob, latest.number) == (base.blob, base.number) or mirror.wrote(latest):
                return base
            # A former life wrote to the image while this one began.
            return self._blobs.succeed(latest.blob, base, after=latest.number)

        mirror.gather()
        self.record(folder, mirror)
        with self._blobs.keeping():
            mirror.rebase(in_image)

    def _make(
        self, folder: Path, image: str, vm: str, fresh: bool, size_bytes: int
    ) -> tuple[dict[str, str], Mirror]:
        with self._blobs.keeping():
            found = self._catalogue.resolve(image)
            if 0 < size_bytes < found.version.size_bytes and found.image.name != vm:
                wanted, least = (f"{size / 2**30:.3g} GiB" for size in (size_bytes, found.version.size_bytes))
                raise Refused(
                    f"{vm} is to have a disk of {wanted}, and its image {image} has {least}",
                    hint="raise disk_gib, or leave it out",
                )
            note = f"from {found.image.name}@{found.version.number}"
            self._lives.begin(vm, folder.name, fresh=fresh)
            if self._catalogue.has(vm):
                version = self._blobs.succeed(self._catalogue.get(vm).blob, found.version, note)
            else:
                blob = self._blobs.clone(found.version.blob, found.version.number, note)
                version = self._blobs.latest(blob)
            if size_bytes > version.size_bytes:
                version = self._blobs.enlarge(version, size_bytes)
            snapshot = self._blobs.snapshot(version)
            mirror = Mirror.create(folder, self._blobs, snapshot, epoch=version.epoch, peers=self._peers)
            return found.image.about, mirror

    def _make_alone(
        self, folder: Path, image: str, vm: str, fresh: bool, size_bytes: int, away: StoreAway
    ) -> tuple[dict[str, str], Mirror]:
        found = self.find(image)
        if size_bytes > found.version.size_bytes:
            raise StoreAway(
                f"{vm} needs a larger disk than its image has, and {away.message}", hint=away.hint
            )
        if self._blobs.records.lacks(found.version.root):
            raise _no_copy(image, away)
        folder.with_suffix(BEGUN).write_text(f"{vm}{_FRESH if fresh else ''}")
        snapshot = self._blobs.snapshot(found.version)
        return found.image.about, Mirror.create(folder, self._blobs, snapshot, peers=self._peers, own=False)


def _no_copy(image: str, away: StoreAway) -> StoreAway:
    return StoreAway(f"this host has no copy of image {image}, and {away.message}", hint=away.hint)
