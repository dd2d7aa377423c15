"""Answers the API's requests on images. Calls block.

An agent runs this in a child process. Where no agent answers, `luc image` runs it itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, suppress
from functools import singledispatchmethod
from itertools import islice
from typing import Any, TypeVar

import msgspec

from lucos.api import answers, requests
from lucos.api.answers import ImageVersion
from lucos.api.client import Client, OnEvent
from lucos.api.diskstream import IncomingDisk
from lucos.common.errors import InputError, LucError, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.disks.guest.generations import Generations
from lucos.disks.guest.seal_numbers import fill_number
from lucos.disks.guest.vm_images import numbered
from lucos.images.blobs import Version
from lucos.images.blobs.catalogue import Named
from lucos.images.blobs.chunks import check_codec
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.space_usage import usage_of
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.blobs.pins import orphans
from lucos.images.formats.qemu import Progress
from lucos.images.salvage import DiskExport
from lucos.images.stores.outages import patient_progress
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.tags import changed_tags, checked_tags, has_tags
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.template import version_note
from lucos.model.vm.volume import may_be_volume, seal_of, sealed
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.backups.recovery import Recovery
from lucos.storage.library import Library, Source
from lucos.storage.settings import TARGETS

RANGES_MAX, DAMAGES_MAX = 50_000, 10_000
"""Limits on the items in one answer, which passes through the agent."""
STORE_SILENCE_S = 915.0
PROGRESS_S = 1.0

T = TypeVar("T")


class ImageOperations:
    """Runs image requests for `user`, who owns new images. In a cluster, `members` returns its hosts.

    `emit` gets progress and warnings.
    """

    def __init__(
        self,
        images: Library,
        user: str,
        members: Callable[[], Collection[str]] | None = None,
        emit: OnEvent = lambda _: None,
    ) -> None:
        self.images = images
        self.emit = emit
        self._user = user
        self._members = members

    def close(self) -> None:
        self.images.close()

    def answer(self, request: requests.Request[T]) -> T:
        result: T = self._answer(request)
        return result

    def bring_up_to_date(self, reference: str, *, older_will_do: bool = False) -> None:
        """Wait until the store has a seal, a stopped VM's disk, or a running VM's last checkpoint."""
        self._upload_seal(reference)
        if not (self.images.blobs.node and may_be_volume(reference)):
            return
        generations = Generations(self.images.blobs)
        try:
            Client().call(requests.Store(reference), on_event=self.emit, answer_timeout_s=STORE_SILENCE_S)
        except LucError as error:
            if not older_will_do and (isinstance(error, Refused) or generations.has_newer(reference)):
                raise
        if generations.has_newer(reference):
            self._warn(reference, "is as it was last stored, without what its VM has written since")

    def _upload_seal(self, reference: str) -> None:
        catalogue = self.images.catalogue
        if "@" not in reference:
            return
        if not (seal := seal_of(reference) or catalogue.listed(reference).version.awaited_seal):
            return
        try:
            catalogue.resolve(reference)
        except UnknownObject:
            request = requests.Store(sealed(reference.partition("@")[0], seal))
            Client().call(request, on_event=self.emit, answer_timeout_s=STORE_SILENCE_S)
        fill_number(self.images.blobs, seal)  # its host may not have got that far

    def _lists_without_upload(self, name: str) -> bool:
        """Whether a VM uses the volume, and its last checkpoint has a number already or is stored."""
        catalogue = self.images.catalogue
        if not catalogue.has(name):
            return False
        latest = catalogue.listed(name).version
        if latest.placeholder is msgspec.UNSET and latest.has_data and not self._has_stale_replica(name):
            return False
        with suppress(LucError):
            disks = Client().call(requests.Disks(volumes=True))
            return any(it.name == name.removesuffix(OF_DISK) and it.state == VolumeState.OPEN for it in disks)
        return False

    def _has_stale_replica(self, name: str) -> bool:
        generations = Generations(self.images.blobs)
        with suppress(LucError):
            return may_be_volume(name) and generations.has_journal(name) and not generations.replica(name)
        return False

    def reporter(self, subject: str) -> Callable[[str], None]:
        """Emits a progress text, at most one in `PROGRESS_S`."""
        due_s = 0.0

        def tell(text: str) -> None:
            nonlocal due_s
            if (now_s := time.monotonic()) >= due_s:
                due_s = now_s + PROGRESS_S
                self.emit(Event(time.time(), self.images.blobs.node, EventKind.VM_PROGRESS, subject, text))

        return tell

    def _warn(self, name: str, text: str) -> None:
        self.emit(Event(time.time(), self.images.blobs.node, EventKind.WARNING, name, f"{name} {text}"))

    # --- Import and export ------------------------------------------------------------------------------

    def check_import(self, request: requests.ImportImage) -> None:
        """Validate an import before any data is transferred."""
        check_codec(request.codec)
        if not request.as_version:
            self.images.check_free(request.image)
            return
        if len(request.sizes_bytes) > 1:
            raise InputError(f"these are {len(request.sizes_bytes)} disks, and a version has one")
        if request.tags:
            hint = f"luc image tag {request.image} --add {request.tags[0]}"
            raise InputError("a new version does not change the tags of its image", hint=hint)
        self.bring_up_to_date(request.image)
        self.images.catalogue.get(request.image)

    def import_disks(
        self, request: requests.ImportImage, disks: Sequence[Source], progress: Progress = lambda *_: None
    ) -> list[ImageVersion]:
        """After `check_import`."""
        with self.images.collecting_if_full():
            return self._import(request, disks, progress)

    def _import(
        self, request: requests.ImportImage, disks: Sequence[Source], progress: Progress
    ) -> list[ImageVersion]:
        images, name, codec, note = self.images, request.image, request.codec, request.note
        if not disks:
            return []
        if request.as_version:
            version = images.put(name, disks[0], note=note, about={}, codec=codec, progress=progress)
            made = [(images.catalogue.get(name), version)]
        else:
            fields = {"ready": request.ready, "memory_min_mib": request.memory_min_mib}
            added = images.add(
                name,
                disks,
                codec=codec,
                note=note,
                progress=progress,
                about={key: str(value) for key, value in fields.items() if value},
                owner=self._user,
                tags=checked_tags(request.tags),
            )
            made = [(image, images.blobs.latest(image.blob)) for image in added]
        return [self._version_answer(*each, data_bytes=self._data_bytes(each[1])) for each in made]

    def export_disk(self, request: requests.ExportImage) -> tuple[ImageVersion, DiskExport]:
        self.bring_up_to_date(request.reference)
        image, version = self.images.catalogue.resolve(request.reference)
        answer = self._version_answer(image, version, modified_bytes=self._left_out_bytes(request.reference))
        version.check_has_data(request.reference)
        snapshot = self.images.blobs.snapshot(version)
        return answer, DiskExport(snapshot, salvage=request.salvage, offset=request.offset)

    # --- Looking ----------------------------------------------------------------------------------------

    @singledispatchmethod
    def _answer(self, request: object) -> Any:
        raise InputError(f"{type(request).__name__} is not a request on images")

    @_answer.register
    def _list(self, request: requests.Images) -> answers.ImageList:
        catalogue = self.images.catalogue
        found, tags = [*catalogue.all()], catalogue.all_image_tags()
        selected = [
            image
            for image in found
            if has_tags(tags.get(image.blob, ()), request.tags)
            and (not request.names or image.name in request.names)
        ]
        shown = [image for image in selected if request.everything or "of" not in image.shown_about]
        rows = [self._row(image, tags.get(image.blob, ())) for image in shown]
        if request.room:
            taken = usage_of(self.images.blobs, found)
            rows = [msgspec.structs.replace(row, **taken[row.name]._asdict()) for row in rows]
        return answers.ImageList(rows, len(selected) - len(shown))

    @_answer.register
    def _info(self, request: requests.ImageInfo) -> answers.ImageDetails:
        self.bring_up_to_date(request.reference, older_will_do=True)
        image, version = self.images.catalogue.resolve(request.reference)
        return answers.ImageDetails(
            name=image.name,
            version=version.number,
            size_bytes=version.size_bytes,
            data_bytes=self._data_bytes(version),
            time_s=version.time_s,
            note=version.note,
            tags=self.images.catalogue.tags(image),
            about=image.shown_about,
            codec=version.codec,
            chunk_bytes=version.chunk_bytes,
            blob=image.blob,
            serving=self._served_at(image),
            modified_bytes=self.images.modified_bytes(image.name),
            owner=image.owner,
            image_tags=self.images.catalogue.image_tags(image),
        )

    @_answer.register
    def _find(self, request: requests.FindImage) -> ImageVersion:
        name, at, which = request.reference.partition("@")
        if request.to_delete:
            _check_no_seal(request.reference)
        else:
            self.bring_up_to_date(name)
            self._upload_seal(request.reference)
        found = self.images.catalogue.listed(request.reference)
        if request.to_delete and not at:
            self.images.check_unused(found.image)
        elif request.to_delete and which.isdecimal():
            self._check_in_no_checkpoint(*found)
            self.images.catalogue.check_untagged(*found)
        return self._version_answer(*found)

    @_answer.register
    def _versions(self, request: requests.ImageVersions) -> list[answers.VersionRow]:
        if not self._lists_without_upload(request.image):
            self.bring_up_to_date(request.image, older_will_do=True)
        image = self.images.catalogue.get(request.image)
        tags = self.images.catalogue.tags(image)
        return [
            answers.VersionRow(
                version.number,
                version.time_s,
                self.images.changed_bytes(version),
                version.size_bytes,
                [tag for tag, number in tags.items() if number == version.number],
                version.note,
            )
            for version in self.images.blobs.log(image.blob)
        ]

    @_answer.register
    def _diff(self, request: requests.DiffImages) -> answers.ImageDiff:
        def fixed(reference: str) -> str:
            self.bring_up_to_date(reference)
            image, version = self.images.catalogue.listed(reference)
            return reference if seal_of(reference) else f"{image.name}@{version.number}"

        before, after = fixed(request.before), fixed(request.after)
        found = (answers.ByteRange(*each) for each in self.images.diff(before, after))
        ranges = [*islice((each for each in found if each.offset >= request.offset), RANGES_MAX + 1)]
        next_offset = ranges.pop().offset if len(ranges) > RANGES_MAX else 0
        return answers.ImageDiff(before, after, ranges, next_offset)

    # --- Changing ---------------------------------------------------------------------------------------

    @_answer.register
    def _clone(self, request: requests.CloneImage) -> ImageVersion:
        tags = checked_tags(request.tags)
        self.bring_up_to_date(request.reference)
        source = self.images.catalogue.resolve(request.reference).image
        about = request.template.about(source.about) if request.template else {}
        if request.as_version:
            note = version_note(about) if about else f"from {request.reference}"
            made = self.images.clone_as_version(request.reference, request.image, about, note)
            return self._version_answer(*made)
        found = self.images.clone(request.reference, request.image, owner=self._user, tags=tags, about=about)
        return self._version_answer(*found, modified_bytes=self._left_out_bytes(request.reference))

    @_answer.register
    def _revert(self, request: requests.RevertImage) -> ImageVersion:
        self.bring_up_to_date(request.reference.partition("@")[0])
        self._upload_seal(request.reference)
        image = self.images.catalogue.get(request.reference.partition("@")[0])
        return self._version_answer(image, self.images.revert(request.reference))

    @_answer.register
    def _tag_version(self, request: requests.TagVersion) -> ImageVersion:
        self.bring_up_to_date(request.reference)
        reference = numbered(self.images.blobs, request.reference)
        found = self.images.catalogue.resolve(reference)
        self.images.catalogue.tag(reference, request.tag)
        return self._version_answer(*found)

    @_answer.register
    def _tag_image(self, request: requests.TagImage) -> tuple[str, ...]:
        catalogue = self.images.catalogue
        image = catalogue.get(request.image)
        tags = changed_tags(catalogue.image_tags(image), request.add, request.remove)
        catalogue.set_image_tags(image.blob, tags)
        return tags

    @_answer.register
    def _delete(self, request: requests.DeleteImage) -> ImageVersion:
        _check_no_seal(request.reference)
        name, at, which = request.reference.partition("@")
        found = self.images.catalogue.listed(request.reference)
        answer = self._version_answer(*found)
        if not at:
            self.images.remove(name)
        elif which.isdecimal():
            self._check_in_no_checkpoint(*found)
            self.images.drop(request.reference)
        else:
            self.images.catalogue.untag(name, which)
        return answer

    def _check_in_no_checkpoint(self, image: Named, version: Version) -> None:
        if not (self.images.blobs.node and image.about.get("of") == "vm"):
            return
        needed = f"{image.name}@{version.number}"
        for each in Client().call(requests.Checkpoints()):
            if needed in each.images.values():
                hint = f"luc checkpoint rm {each.ve} {each.number} deletes that"
                raise Refused(f"checkpoint {each.number} of {each.ve} needs {needed}", hint=hint)

    # --- The store --------------------------------------------------------------------------------------

    @_answer.register
    def _collect(self, _request: requests.CollectImages) -> answers.ImageCollection:
        done, blobs = self.images.collect(), self.images.blobs
        nameless = bool(blobs.node) and any(not pin.size_bytes for pin in blobs.records.list("pins/"))
        writers = tuple(sorted({writer.where for writer in done.waiting_for}))
        return answers.ImageCollection(done.objects, done.size_bytes, writers, nameless)

    @_answer.register
    def _verify(self, request: requests.VerifyImages) -> answers.ImageVerification:
        tell = self.reporter("images")
        with patient_progress(lambda step, done, _: tell(f"{step}: {amount(done)}"), "verifying") as report:
            found = verify(self.images.blobs, lambda done_bytes: report("verifying", done_bytes, 0))
        for store in found.away:
            self._warn(store, "did not answer, so its copies are not verified")
        if request.repair and found.damages:
            blobs, targets = self.images.blobs, KnownTargets(self.images.state_dir / TARGETS)
            with closing(Recovery(blobs, targets)) as recovery:
                recovery.restore({damage.key for damage in found.damages if damage.lost})
            repair(blobs, found.damages)
        rows = [answers.DamageRow(**msgspec.structs.asdict(each)) for each in found.damages[:DAMAGES_MAX]]
        damaged = tuple(sorted({name for damage in found.damages for name in damage.images}))
        more = len(found.damages) - len(rows)
        return answers.ImageVerification(found.objects, found.size_bytes, rows, more, damaged)

    @_answer.register
    def _orphans(self, _request: requests.Orphans) -> dict[str, str]:
        if self._members is None:
            hint = "run it as root on a host of the cluster"
            raise InputError("--orphans: these images belong to no cluster", hint=hint)
        return orphans(self.images.blobs, self._members)

    @_answer.register
    def _release_orphans(self, request: requests.ReleaseOrphans) -> int:
        pins = self.answer(requests.Orphans()).keys() & request.pins
        self.images.blobs.records.delete(pins)
        return len(pins)

    def _row(self, image: Named, tags: tuple[str, ...]) -> answers.ImageRow:
        latest = self.images.blobs.latest(image.blob)
        return answers.ImageRow(
            name=image.name,
            version=latest.number,
            size_bytes=latest.size_bytes,
            time_s=latest.time_s,
            tags=self.images.catalogue.tags(image),
            about=image.shown_about,
            serving=self._served_at(image),
            owner=image.owner,
            image_tags=tags,
        )

    def _version_answer(
        self, image: Named, version: Version, *, data_bytes: int = 0, modified_bytes: int = 0
    ) -> ImageVersion:
        has_disk = self.images.has_disk(image.name)
        return ImageVersion(
            image.name,
            version.number,
            version.size_bytes,
            image.shown_about,
            data_bytes,
            has_disk,
            modified_bytes,
            version.time_s,
        )

    def _served_at(self, image: Named) -> str | None:
        serving = self.images.serving(image.name)
        return serving.uri if serving else None

    def _data_bytes(self, version: Version) -> int:
        return sum(size_bytes for _, size_bytes in self.images.blobs.snapshot(version).extents())

    def _left_out_bytes(self, reference: str) -> int:
        """The uncommitted bytes on the image's local disk, which its versions lack."""
        try:
            return 0 if "@" in reference else self.images.modified_bytes(reference)
        except (LucError, OSError) as error:  # a disk that is busy or damaged must not hold up a rescue
            self._warn(reference, f"is taken without what was modified on its disk, if anything: {error}")
            return 0


class StreamedSource:
    """A disk that a client sends, as the library takes it: in whole chunks."""

    def __init__(self, disk: IncomingDisk) -> None:
        self._disk = disk
        self.size_bytes = disk.size_bytes

    def chunks(self, chunk_bytes: int, progress: Progress) -> Iterator[tuple[int, bytearray]]:  # noqa: ARG002
        index, chunk = -1, bytearray()
        for offset, size_bytes in self._disk.extents():
            at, end = offset, offset + size_bytes
            while at < end:
                if at // chunk_bytes != index:
                    if chunk:
                        yield index, chunk
                    index = at // chunk_bytes
                    chunk = bytearray(min(chunk_bytes, self.size_bytes - index * chunk_bytes))
                part = memoryview(chunk)[at % chunk_bytes :][: end - at]
                self._disk.read_into(at, part)
                at += len(part)
        if chunk:
            yield index, chunk


def _check_no_seal(reference: str) -> None:
    if seal_of(reference):
        hint = f"luc image clone {reference} NAME makes an image of it; luc checkpoint rm deletes it"
        raise Refused(f"{reference} belongs to a checkpoint", hint=hint)
