"""Uploads a disk that takes no more writes, to its volume's image or to the trash."""

from __future__ import annotations

from lucos.common.errors import Refused
from lucos.disks.guest.folders import DiskFolder, Label
from lucos.disks.guest.generations import Generations, Superseded
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.vm_images import AS_LEFT
from lucos.disks.mirrors import Mirror
from lucos.disks.replicas.state import forget_state
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.forgotten import drop_forgotten
from lucos.model.vm.volume import NAMELESS, TRASH_SUFFIX


class Uploads:
    def __init__(self, disks: GuestDisks, blobs: Blobs) -> None:
        self._disks = disks
        self._blobs = blobs
        self._catalogue = Catalogue(blobs)
        self._generations = Generations(blobs)

    def store(self, disk: str, image: str, unsaved_bytes: int = 0) -> int:
        """Upload a disk to `image`. Returns the version, or 0 if the image has a newer writer.

        `unsaved_bytes`, from the last inventory, selects the upload's size class.
        """
        folder = self._disks.folder(disk)
        self._check(folder, image)  # before it waits for a lock that others may need
        with self._disks.locks.upload(disk, unsaved_bytes) as abort:
            label = self._check(folder, image)
            mirror = self._disks.at_rest(disk)
            with mirror.abortable(abort):
                if image.endswith(TRASH_SUFFIX):
                    self._disks.creator.set_aside(mirror, image, label)
                    return self._commit(disk, mirror)
                try:
                    return self._hand_back(folder, mirror, label)
                except Superseded:
                    return 0

    def _check(self, folder: DiskFolder, image: str) -> Label:
        self._disks.check_over(folder)
        label = folder.label or Label(image)
        if not image.endswith(TRASH_SUFFIX) and (image != label.volume or image == NAMELESS):
            raise Refused(
                f"the disk {folder.name} of {label.volume} cannot become the image {image} of another volume"
            )
        return label

    def _hand_back(self, folder: DiskFolder, mirror: Mirror, label: Label) -> int:
        vm, disk, creator = label.volume, folder.name, self._disks.creator
        creator.claim(folder, vm)
        if not self._generations.is_open(vm) and not mirror.unsaved_bytes and self._is_in(mirror, vm):
            mirror.refill_store()
            return mirror.base.number  # a repeated request must not undo what a user did to the image since
        if folder.left and self._went_on(mirror, vm):
            raise Superseded(f"the host that took over the disk of {vm} has stored newer writes")
        creator.prepare(folder, mirror, vm, label.origin)
        try:
            version = self._commit(disk, mirror)
        except Refused:
            creator.claim(folder, vm)
            raise
        journals = self._generations.journals(vm)
        creator.claim(folder, vm)  # so these are not the journals of a later disk
        forget_state(folder.path)
        self._generations.drop(journals)
        self._generations.end(vm, disk)
        return version

    def _commit(self, disk: str, mirror: Mirror) -> int:
        nvram = self._disks.images.nvram
        files = nvram.read(disk)
        version = mirror.commit(AS_LEFT)
        mirror.refill_store()  # the disk and its replicas are deleted next
        if files:
            nvram.adopt(files, version)
        drop_forgotten(self._blobs, version.blob)
        return version.number

    def _is_in(self, mirror: Mirror, vm: str) -> bool:
        return self._catalogue.has(vm) and self._catalogue.get(vm).blob == mirror.base.blob

    def _went_on(self, mirror: Mirror, vm: str) -> bool:
        """Whether the store may have newer data than this migration source's copy.

        Both hosts use one name.
        """
        if not self._catalogue.has(vm):
            return False
        latest = self._catalogue.resolve(vm).version
        return self._generations.has_journal(vm) or (
            latest.root != mirror.base.root and not mirror.wrote(latest)
        )
