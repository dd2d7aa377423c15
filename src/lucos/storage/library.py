"""The images of one machine: a store with their versions, and disks of guests made of them.

STATE/store/          versions, chunks, names and tags
STATE/disks/NAME/     the disk of an image that is or was served; `commit` publishes what was modified there
STATE/disks/NAME@7/   what was fetched of a version that is or was served to read
STATE/mounts/         what is fetched of other versions while an image is mounted
STATE/downloads/      files that imports were fetching when they failed
STATE/sending/BLOB    locked by the process that sends this pinned blob to another site
"""

from __future__ import annotations

import fcntl
import os
import time
from collections import deque
from collections.abc import Container, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from typing import Protocol

import msgspec

from lucos.actors.private import private_folder
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.compat.gc_hold import check_hold
from lucos.disks.guest.generations import Generations
from lucos.disks.guest.nvram import Nvram, without_tpm
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.disks.service import control
from lucos.images.blobs import CHUNK_BYTES, Blobs, Snapshot, Version
from lucos.images.blobs.catalogue import Catalogue, Named, Reference
from lucos.images.blobs.maintenance.garbage_collection import Collected, collect, forget_drafts
from lucos.images.boot_detection import CD, examine
from lucos.images.formats.qemu import Progress
from lucos.images.stores.base import StoreFull
from lucos.images.stores.files import FileStore
from lucos.images.stores.outages import paced, patient_progress, retried
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import TRASH_SUFFIX, may_be_volume, memory_seal, seal_of

DOWNLOADS = "downloads"
SENDING = "sending"
PULL, STANDBY = "pull", "standby"
"""Name prefixes of the hidden images that receive data from other sites."""
PIN = "pin"
"""Marks the hidden images of `copies.pinned`."""
PULL_KEPT_S = 86_400.0
WATCH_S = 1.0
_FETCHED_AT_ONCE_BYTES = 16 * 1024 * 1024


def default_state_dir() -> Path:
    """`LUC_STATE`, else the usual place for this user."""
    if chosen := os.environ.get("LUC_STATE"):
        return Path(chosen)
    if os.geteuid() == 0:
        return Path("/var/lib/luc")
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "luc"


class Source(Protocol):
    """What is imported: a `DiskFile`, or a disk that a client sends."""

    @property
    def size_bytes(self) -> int: ...

    def chunks(self, chunk_bytes: int, progress: Progress) -> Iterator[tuple[int, bytes | bytearray]]:
        """(index, bytes) of all chunks with data in them, in order."""


class Serving(msgspec.Struct, frozen=True):
    """The status of a process that serves a disk."""

    uri: str
    pid: int
    modified_bytes: int
    progress: tuple[str, int, int] | None = None


@control.request("status")
class _Status(control.Request[Serving]):
    pass


@control.request("commit")
class _Commit(control.Request[Version]):
    note: str = ""


@control.request("prefetch")
class _Prefetch(control.Request[None]):
    pass


class Library:
    """Images by reference: `NAME`, `NAME@7` or `NAME@tag`. Must be closed, as it has threads."""

    def __init__(self, state_dir: Path, blobs: Blobs | None = None) -> None:
        """Use `blobs`, which `close` closes, or by default the folder `store` in `state_dir`."""
        private_folder(state_dir)
        self.blobs = blobs or Blobs([FileStore(state_dir / "store", reserve=True)])
        self.catalogue = Catalogue(self.blobs)
        self.state_dir = state_dir
        self._disks_dir = state_dir / "disks"
        self.mounts_dir = state_dir / "mounts"
        self.downloads_dir = state_dir / DOWNLOADS

    def close(self) -> None:
        self.blobs.close()

    def open(self, reference: str) -> Snapshot:
        """A version, to read."""
        version = self.catalogue.resolve(reference).version
        version.check_has_data(reference)
        return self.blobs.snapshot(version)

    def check_free(self, name: str) -> None:
        """Raise `AlreadyExists` if an image has this name, and `InputError` if the name is invalid."""
        _check_not_in_trash(name)
        with suppress(UnknownObject):
            self.catalogue.get(name)
            raise AlreadyExists(
                f"there is an image {name} already",
                hint="choose another name; luc image import --as-version makes its next version",
            )

    def add(
        self,
        name: str,
        disks: Sequence[Source],
        *,
        codec: str,
        note: str,
        progress: Progress,
        about: dict[str, str] | None = None,
        owner: str = "",
        tags: Sequence[str] = (),
    ) -> list[Named]:
        """Make images of disks, `name`, `name-2` and so on, all or none.

        Raises `AlreadyExists` before anything is read.
        """
        names = [name, *(f"{name}-{number}" for number in range(2, len(disks) + 1))]
        for each in names:
            self.check_free(each)
        added: list[Named] = []
        with patient_progress(progress, "storing") as report, self.blobs.protecting():
            blobs = [
                self.blobs.create(
                    disk.size_bytes, codec=codec, chunks=disk.chunks(CHUNK_BYTES, report), note=note
                )
                for disk in disks
            ]
            try:
                for each, blob in zip(names, blobs, strict=True):
                    found = examine(self.blobs.open(blob)) | (about or {})
                    added.append(self.catalogue.add(each, blob, about=found, owner=owner, tags=tags))
            except BaseException:
                for image in added:
                    self.catalogue.remove(image.name)
                raise
        return added

    def revert(self, reference: str) -> Version:
        """Make a version the latest again, and forget what was modified on the image's disk.

        Later versions stay. Raises `Refused` while the disk is served, or a VM runs with it.
        """
        found = self.catalogue.resolve(reference)
        found.version.check_has_data(reference)
        name = reference.partition("@")[0]
        blob = self.catalogue.get(name).blob
        self._check_not_served(name)
        self._check_no_vm_has(name)
        if self.has_disk(name):
            Mirror.delete(self._disks_dir / name, self.blobs)
        if self.blobs.latest(blob).root == found.version.root:
            return found.version
        return self.blobs.succeed(
            blob, found.version, f"as version {seal_of(reference) or found.version.number}"
        )

    def put(
        self,
        name: str,
        disk: Source,
        *,
        note: str,
        about: dict[str, str],
        codec: str = "none",
        progress: Progress = lambda *_: None,
    ) -> Version:
        """Import a disk as a new image, or as the next version of the image of that name.

        Raises `Refused` while a VM runs with that one.
        """
        self._check_no_vm_has(name)
        with patient_progress(progress, "storing") as report, self.blobs.protecting():
            chunks = disk.chunks(CHUNK_BYTES, report)
            blob = self.blobs.create(disk.size_bytes, codec=codec, chunks=chunks, note=note)
            version, found = self.blobs.latest(blob), examine(self.blobs.open(blob))
            try:
                named = self.catalogue.get(name)
            except UnknownObject:
                self.catalogue.add(name, blob, about=found | about)
                return version
            return self.add_version(named, version, found, note)

    def add_version(self, image: Named, content: Version, about: dict[str, str], note: str) -> Version:
        """Publish `content`, whose boot metadata is `about`, as an image's next version."""
        self._check_no_vm_has(image.name)
        if (was := _kind(image.about)) and (now := _kind(about)) and was != now:
            raise Refused(f"{image.name} is {was}, and this is {now}", hint="import it under another --name")
        return self.blobs.succeed(image.blob, content, note)

    def _check_not_served(self, disk: str) -> None:
        if other := self.serving(disk):
            raise Refused(f"{disk} is being served, at {other.uri}", hint=f"end process {other.pid} first")

    def _check_no_vm_has(self, name: str) -> None:
        """Raise `Refused` if a VM holds the image: after a new version, its writes could not be committed."""
        _check_not_in_trash(name)
        if self.catalogue.has(name) and self.catalogue.get(name).about.get("of") == PIN:
            hint = f"luc image clone {name} NAME makes a copy that can change"
            raise Refused(f"{name} is pinned: it has the same content in all sites", hint=hint)
        if Generations(self.blobs).is_open(name):
            hint = f"luc stop {name} first; luc checkpoint restore goes back to a checkpoint"
            raise Refused(f"{name} is the disk of a VM, and its latest data is on that VM's host", hint=hint)

    def clone(
        self,
        source: str,
        name: str,
        *,
        owner: str = "",
        tags: Sequence[str] = (),
        about: dict[str, str] | None = None,
    ) -> Reference:
        """Create an image from a version of another, without copying data. Returns the source version."""
        self.check_free(name)
        found = self.catalogue.resolve(source)
        found.version.check_has_data(source)
        with self.blobs.protecting():
            number = found.version.number
            blob = self.blobs.clone(found.image.blob, number, note=f"from {found.image.name}@{number}")
            nvram, about = Nvram(self.blobs), found.image.plain_about | (about or {})
            if files := without_tpm(nvram.of(source, found.version)):
                nvram.adopt(files, self.blobs.latest(blob))
            self.catalogue.add(name, blob, parts=found.image.parts, about=about, owner=owner, tags=tags)
        return found

    def clone_as_version(self, source: str, name: str, about: dict[str, str], note: str) -> Reference:
        """Make a version of another image the next version of `name`. Returns the new version."""
        image, found = self.catalogue.get(name), self.catalogue.resolve(source)
        if "of" in image.shown_about or may_be_volume(name):
            raise Refused(f"{name} is not an image that takes versions", hint="luc image ls lists those")
        found.version.check_has_data(source)
        with self.blobs.protecting():
            version = self.add_version(image, found.version, found.image.plain_about | about, note)
            nvram = Nvram(self.blobs)
            nvram.adopt(without_tpm(nvram.of(source, found.version)), version)
        return Reference(image, version)

    def diff(self, before: str, after: str) -> Iterator[tuple[int, int]]:
        """(offset, size) in bytes of what differs, by whole chunks."""
        return self.blobs.diff(self.open(before), self.open(after))

    def changed_bytes(self, version: Version) -> int | None:
        """How much differs from the version before it, in whole chunks; None if the store lacks either.

        The first version of a clone is compared with what it was made from.
        """
        after = self.blobs.open(version.blob, version.number)
        # The parent of an imported version is another blob, which has the same.
        parent = (version.blob, version.number - 1) if version.number > 1 else version.parent
        if parent is None:
            return sum(size_bytes for _, size_bytes in after.extents())
        try:
            before = self.blobs.open(*parent)
        except UnknownObject:
            return None
        if version.awaited_seal or before.version.awaited_seal:
            return None
        return self.blobs.changed_bytes(before, after)

    # --- Disks ------------------------------------------------------------------------------------------

    def serving(self, disk: str) -> Serving | None:
        """The process that serves a disk (`NAME` or `NAME@7`), if any."""
        with suppress(Unreachable):
            return control.ask(self._disks_dir / disk, _Status())
        return None

    @contextmanager
    def disk(self, reference: str, *, read_only: bool = False) -> Iterator[tuple[str, Mirror]]:
        """The disk of an image and its name; of a fixed version when one is named or `read_only`."""
        found = self.catalogue.resolve(reference)
        found.version.check_has_data(reference)
        name = _disk_name(found, fixed=read_only or "@" in reference)
        if other := self.serving(name):
            raise Refused(f"{name} is served already, at {other.uri}", hint=f"process {other.pid} does it")
        folder = self._disks_dir / name
        if (folder / MIRROR_STATE).exists():
            mirror = Mirror.open(folder, self.blobs)
        else:
            mirror = Mirror.create(folder, self.blobs, self.blobs.snapshot(found.version))
        with closing(mirror):
            yield name, mirror

    @contextmanager
    def answering(self, disk: str, mirror: Mirror, uri: str) -> Iterator[None]:
        """Let other processes of this machine commit and prefetch a disk that this one serves."""

        fetching: deque[tuple[str, int, int] | None] = deque([None], maxlen=1)

        def status() -> Serving:
            storing = (upload := mirror.upload) and (f"storing{mirror.waiting}", *upload)
            return Serving(uri, os.getpid(), mirror.modified_bytes, storing or fetching[0])

        def prefetch() -> None:
            try:
                _fetch(mirror, lambda *report: fetching.append(report))
            finally:
                fetching.append(None)

        operations = [
            control.operation(_Status)(status),
            control.operation(_Commit)(mirror.commit),
            control.operation(_Prefetch)(prefetch),
        ]
        with control.answering(self._disks_dir / disk, operations):
            yield

    @contextmanager
    def _watching(self, disk: str, progress: Progress) -> Iterator[None]:
        """Pass on the progress of the process that serves a disk."""

        def watch() -> None:
            while not over.wait(WATCH_S):
                if (serving := self.serving(disk)) and serving.progress:
                    progress(*serving.progress)

        over, watcher = Event(), Thread(target=watch, name="progress", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            over.set()

    def commit(self, name: str, note: str = "", progress: Progress = lambda *_: None) -> Version:
        """Publish what was modified on an image's disk, served or not, as the image's next version."""
        image = self.catalogue.get(name)
        folder = self._disks_dir / image.name
        self._check_no_vm_has(image.name)
        if not self.has_disk(image.name):
            raise Refused(
                f"{name} was never served, so nothing of it was modified",
                hint=f"luc image serve {name} --nbd unix:PATH",
            )
        with self._watching(image.name, progress):
            with suppress(Unreachable):
                return control.ask(folder, _Commit(note))
            with (
                closing(Mirror.open(folder, self.blobs)) as mirror,
                self.answering(image.name, mirror, "luc image commit"),
            ):
                return mirror.commit(note)

    def prefetch(self, reference: str, progress: Progress) -> None:
        """Fetch all of an image to its disk on this machine, so that its guest waits for nothing."""
        name = _disk_name(self.catalogue.resolve(reference), fixed="@" in reference)
        with suppress(Unreachable), self._watching(name, progress):
            control.ask(self._disks_dir / name, _Prefetch())
            return
        with self.disk(reference) as (_, mirror):
            _fetch(mirror, progress)

    def has_disk(self, name: str) -> bool:
        """Whether there may be modifications that were not committed."""
        return (self._disks_dir / name / MIRROR_STATE).exists()

    def collect(self) -> Collected:
        """Collect garbage, and delete cached read-only versions and partial transfers."""
        from lucos.images.formats.download import forget_fetched  # lazy: HTTP modules take memory

        check_hold(self.state_dir)
        forget_fetched(self.downloads_dir)
        forget_drafts(self.blobs)
        self.release_dead_senders()
        self._forget_abandoned_pulls()
        fetched = [self._disks_dir / disk for disk in self._disks() if "@" in disk]
        # A mount forgets these itself, unless it was killed.
        fetched += [state.parent for state in self.mounts_dir.glob(f"*/read-only/*/{MIRROR_STATE}")]
        for folder in fetched:
            with suppress(Refused, UnknownObject):  # in use, or just forgotten
                Mirror.delete(folder, self.blobs)
        return collect(self.blobs)

    @contextmanager
    def collecting_if_full(self) -> Iterator[None]:
        """If the store fills up, free the space that the failed import took."""
        try:
            yield
        except StoreFull:
            with suppress(LucError):
                self.collect()
            raise

    def release_dead_senders(self) -> None:
        for marker in self.state_dir.glob(f"{SENDING}/*"):
            with suppress(OSError), marker.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.blobs.unpin(SENDING, marker.name, 1)
                marker.unlink()

    def _forget_abandoned_pulls(self) -> None:
        for image in self.catalogue.all():
            is_pull = image.about.get("of") == "copy" and image.name.startswith(f"{PULL}-")
            with suppress(UnknownObject):
                if is_pull and time.time() > self.blobs.latest(image.blob).time_s + PULL_KEPT_S:
                    self.catalogue.remove(image.name)

    def modified_bytes(self, name: str) -> int:
        """How much was modified on an image's disk since the last commit, in whole chunks."""
        if serving := self.serving(name):
            return serving.modified_bytes
        if not self.has_disk(name):
            return 0
        with closing(Mirror.open(self._disks_dir / name, self.blobs)) as mirror:
            return mirror.modified_bytes

    def remove(self, name: str) -> None:
        """Delete an image and its local disks, with all uncommitted writes. `collect` frees the space."""
        self.check_unused(self.catalogue.get(name))
        disks = [disk for disk in self._disks() if disk.partition("@")[0] == name]
        for disk in disks:
            self._check_not_served(disk)
        # The name goes last: another image of that name must not find an old disk.
        for disk in disks:
            Mirror.delete(self._disks_dir / disk, self.blobs)
        self.catalogue.remove(name)

    def drop(self, reference: str) -> None:
        """Remove one version of an image."""
        _check_not_in_trash(reference.partition("@")[0])
        self.catalogue.drop(reference)

    def release_volumes(self, disks: Container[str]) -> None:
        """Let `remove` take the boot disks and saved memory whose writers were deleted with their cluster."""
        generations = Generations(self.blobs)
        for name in (it.name for it in self.catalogue.all() if not it.name.endswith((OF_DISK, TRASH_SUFFIX))):
            if (disk := generations.writer(name)) in disks:
                generations.drop_journals(name, disk)
                generations.end(name, disk, vacant=True)

    def check_unused(self, image: Named) -> None:
        """Raise `Refused` if the image belongs to a volume."""
        name, generations = image.name, Generations(self.blobs)
        if image.about.get("of") == "memory":
            name = name.rpartition("+memory")[0]
        _check_not_in_trash(name)
        if self.blobs.node and image.about.get("of") == "copy" and name.startswith(f"{STANDBY}-"):
            hint = "luc site protect VE --from SITE --undo deletes the copy"
            raise Refused(f"{name} is a disk of another site's VE", hint=hint)
        is_seal = image.about.get("of") == "seal" and any(
            it.blob == image.about["volume"] for it in self.catalogue.all()
        )
        if is_seal or (memory_seal(name) and generations.is_taken(name)):
            raise Refused(f"{name} belongs to a checkpoint", hint="luc checkpoint rm deletes that")
        if name.endswith(OF_DISK):
            disk = name.removesuffix(OF_DISK)
            raise Refused(f"{name} holds the data of the disk {disk}", hint=f"luc disk rm {disk}")
        if generations.is_taken(name):
            what = "disk" if name == image.name else "saved memory"
            state = "runs, or whose host still has writes" if generations.is_open(name) else "is stopped"
            hint = f"luc rm {name} deletes both, luc rm {name} --keep-disks makes an image of its disk"
            raise Refused(f"{image.name} is the {what} of a VM that {state}", hint=hint)

    def _disks(self) -> list[str]:
        return [path.parent.name for path in self._disks_dir.glob(f"*/{MIRROR_STATE}")]


def _check_not_in_trash(name: str) -> None:
    if name.endswith(TRASH_SUFFIX):
        hint = f"luc disk rm {name.removesuffix(TRASH_SUFFIX)} deletes it; luc trash ls lists them"
        raise Refused(f"{name} is the name of a disk that is in the trash", hint=hint)


def _kind(about: dict[str, str]) -> str:
    """An image's kind (CD, or disk for a firmware), which all its versions share; "" if unknown."""
    if CD in about:
        return "a CD"
    return f"a disk for {about['firmware']}" if "firmware" in about else ""


def _disk_name(found: Reference, *, fixed: bool) -> str:
    return f"{found.image.name}@{found.version.number}" if fixed else found.image.name


def _fetch(mirror: Mirror, progress: Progress) -> None:
    for offset, size_bytes in paced([(0, mirror.size_bytes)], _FETCHED_AT_ONCE_BYTES):
        try:
            with patient_progress(progress, "fetching") as report:
                report("fetching", offset, mirror.size_bytes)
                retried(mirror.ready)(offset, size_bytes)
        except OSError as error:
            raise OperationFailed(f"the image cannot be fetched: {error.strerror}") from None
    progress("fetching", mirror.size_bytes, mirror.size_bytes)
