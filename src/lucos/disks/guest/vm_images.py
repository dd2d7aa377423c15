"""The images that store the disks and memory of VMs, named after these VMs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import AlreadyExists, OperationFailed, Refused, UnknownObject
from lucos.disks.guest.generations import Generations, display_name
from lucos.disks.guest.nvram import Nvram
from lucos.disks.guest.seal_numbers import fill_number
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.forgotten import forget_versions
from lucos.images.blobs.headers import Version, version_key
from lucos.images.blobs.version_formats import pack_small
from lucos.images.formats.reader import DiskFile
from lucos.images.formats.writer import export_disk
from lucos.images.stores.base import Transaction
from lucos.images.stores.outages import patient_progress
from lucos.model.vm.volume import TRASH_SUFFIX, seal_of, sealed

AS_LEFT, SNAPSHOT = "as the VM left it", "snapshot"
"""Notes of versions that stay until somebody removes them."""
_NO_MIRROR = bytes(8)


class VmImages:
    def __init__(self, blobs: Blobs, generations: Generations) -> None:
        self._blobs = blobs
        self._catalogue = Catalogue(blobs)
        self._generations = generations
        self.nvram = Nvram(blobs)
        self.transfers: dict[str, tuple[str, int, int]] = {}  # by VM: step, bytes done, and in all
        self._aborted: set[str] = set()

    def make(self, disk: str, size_bytes: int, image: str = "") -> None:
        """Create the image of a data disk unless it exists. It begins as `image`, or empty."""
        if self._catalogue.has(disk):
            return
        about = {"of": "vm"}
        with self._blobs.protecting():
            if image:
                found = self._catalogue.resolve(image)
                found.version.check_has_data(image)
                about = {**found.image.about, **about}
                number = found.version.number
                blob = self._blobs.clone(found.image.blob, number, f"from {found.image.name}@{number}")
            else:
                blob = self._blobs.create(size_bytes)
            # If another host creates the image first, that image stays.
            with suppress(AlreadyExists):
                self._catalogue.add(disk, blob, about=about)

    def revert(self, image: str) -> int:
        """Revert the image of a stopped VM or a detached data disk to `NAME@VERSION`.

        Returns the version that it is then, also for `NAME` alone, which changes no data.
        """
        name = image.partition("@")[0]
        if not self._catalogue.has(name):
            raise UnknownObject(f"{display_name(name)} has no versions yet, as no VM has run with it")
        found = self._catalogue.resolve(image)
        found.version.check_has_data(image)
        number = seal_of(image) or found.version.number
        if self._generations.is_open(name):
            raise Refused(
                f"the host that had {display_name(name)} last has yet to hand it over",
                hint="try again in a moment",
            )
        latest = self._blobs.latest(self._catalogue.get(name).blob)
        # A version of its own: the latest may go with a checkpoint, or with the next save.
        latest = self._blobs.commit(latest.blob, (), base=latest.number, epoch=latest.epoch, note=SNAPSHOT)
        if (latest.root, latest.size_bytes) != (found.version.root, found.version.size_bytes):
            latest = self._blobs.succeed(latest.blob, found.version, f"as version {number}")
        return latest.number

    def used_bytes(self, vms: list[str]) -> dict[str, int]:
        """How many bytes the disks of VMs take in the store, besides what they share with their images."""
        found = {}
        for vm in vms:
            with suppress(UnknownObject):
                blob = self._catalogue.get(vm).blob
                before, after = self._blobs.snapshot(self._blobs.versions.first(blob)), self._blobs.open(blob)
                found[vm] = self._blobs.changed_bytes(before, after)
        return found

    def sizes(self, images: list[str]) -> dict[str, int]:
        """The size in bytes of each image that exists."""
        found = {}
        for image in images:
            with suppress(UnknownObject):
                found[image] = self._catalogue.resolve(image).version.size_bytes
        return found

    def remember(self, image: str, path: str) -> None:
        """Store a VM's memory file with the matching disk version (`NAME@NUMBER`)."""
        memory = DiskFile(Path(path), "raw", Path(path).stat().st_size)
        with self.transfer(image, "storing its memory") as progress, self._blobs.protecting():
            chunks = memory.chunks(CHUNK_BYTES, progress)
            blob = self._blobs.create(memory.size_bytes, chunks=chunks, note=f"as {image} slept")
            self._forget_memory(image)  # of another image that had this name
            self._catalogue.add(memory_of(image), blob, about={"of": "memory"})

    def recall(self, image: str, path: str) -> None:
        """Write the memory stored with the version `image` to a file."""
        memory = self._blobs.open(self._catalogue.get(memory_of(image)).blob)
        with self.transfer(image, "fetching its memory") as progress:
            export_disk(memory, Path(path), "raw", force=True, progress=progress)

    def abort_transfer(self, vm: str) -> None:
        if vm in self.transfers:
            self._aborted.add(vm)

    @contextmanager
    def transfer(self, image: str, step: str) -> Iterator[Callable[[str, int, int], None]]:
        vm = image.partition("@")[0]

        def progress(text: str, done_bytes: int, total_bytes: int) -> None:
            if vm in self._aborted:
                raise OperationFailed(f"{vm} was killed while {step}")
            self.transfers[vm] = text, done_bytes, total_bytes

        self._aborted.discard(vm)
        try:
            with patient_progress(progress, step) as report:
                yield lambda _, done_bytes, total_bytes: report(step, done_bytes, total_bytes)
        finally:
            self.transfers.pop(vm, None)

    def forget(self, images: list[str]) -> None:
        """Drop checkpoint versions (`NAME@NUMBER`), at once or when they are no longer in use."""
        for image in images:
            name, _, number = image.partition("@")
            blob = self._catalogue.get(name).blob if self._catalogue.has(name) and not seal_of(image) else ""
            if not blob or int(number) not in self._blobs.tags(blob).values():
                self._forget_memory(image)
            if blob:
                forget_versions(self._blobs, blob, [int(number)])

    def _forget_memory(self, image: str) -> None:
        with suppress(UnknownObject):
            self._catalogue.remove(memory_of(image))


def numbered(blobs: Blobs, reference: str) -> str:
    """Turn the reference of an uploaded seal into that of a version which outlasts the seal, if tagged."""
    catalogue, nvram, name = Catalogue(blobs), Nvram(blobs), reference.partition("@")[0]
    if not (seal := seal_of(reference) or catalogue.listed(reference).version.awaited_seal):
        return reference
    fill_number(blobs, seal)
    reference = sealed(name, seal)
    with blobs.protecting(), blobs.records.surely():
        version, latest = catalogue.resolve(reference).version, catalogue.resolve(name).version
        if version.blob != latest.blob:
            files, version = nvram.of(reference, version), insert_seal(blobs, latest, version, seal)
            nvram.keep(files, version)
    return f"{name}@{version.number}"


def append_seal(blobs: Blobs, latest: Version, content: Version, seal: str, writer: bytes) -> Version:
    """Publish a seal's `content` after `latest`, at the same size. Raises `Refused` on a conflict."""
    fields = replace(latest, note=content.note, seal=seal)
    if content.size_bytes < latest.size_bytes:
        content = blobs.enlarge(blobs.branch(content), latest.size_bytes)
    latest = blobs.versions.after_placeholders(latest)
    return _published(blobs.versions.create(fields, latest, {}, writer, draft=content))


def insert_seal(blobs: Blobs, latest: Version, content: Version, seal: str) -> Version:
    """Number a seal without a usable placeholder. The same transaction publishes `latest` again after it."""

    def publish(first: Version) -> bool:
        writer = latest.writer[:-16] + first.writer[-16:]
        again = replace(latest, number=first.number + 1, nodes=first.nodes, writer=writer, placeholder=UNSET)
        again = replace(again, parent=(latest.blob, latest.number), note=f"as version {latest.number}")
        new = {version_key(it.blob, it.number): pack_small(it) for it in (first, again)}
        return blobs.records.apart and blobs.records.transact(Transaction(new))

    fields = replace(content, blob=latest.blob, epoch=latest.epoch, seal=seal)
    return _published(blobs.versions.create(fields, latest, {}, _NO_MIRROR, draft=content, publish=publish))


def _published(version: Version | None) -> Version:
    if version is None:
        raise Refused("another version of the disk came first", hint="try again")
    return version


def about_for(image: str, about: dict[str, str]) -> dict[str, str]:
    """The metadata of a volume's image, derived from its origin's metadata `about`."""
    return {**about, "of": "aside" if image.endswith(TRASH_SUFFIX) else "vm"}


def memory_of(image: str) -> str:
    """The name of the memory image that belongs to the disk version `NAME@NUMBER`."""
    return image.replace("@", "+memory")
