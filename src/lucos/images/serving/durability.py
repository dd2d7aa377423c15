"""The durability of this host's disks, as its agent sets it and asks about it."""

from __future__ import annotations

from lucos.errors import LucError
from lucos.images.blobs import Blobs
from lucos.images.serving.guests import GuestDisks


class Durability:
    """A disk belongs to `vm`, which began with `image`."""

    def __init__(self, disks: GuestDisks, blobs: Blobs) -> None:
        self._disks = disks
        self._exports = disks.exports
        self._blobs = blobs

    def save(self, disk: str, vm: str, image: str) -> None:
        """Commit the disk as it is now; its guest runs on."""
        self._disks.save(disk, vm, image, self._disks.mirror(disk))

    def replicate(self, disk: str, vm: str, image: str, on: bool) -> None:
        """Return when the disk is replicated, or is not. After a failure the disk is as before."""
        mirror = self._disks.mirror(disk)
        if on == (disk in self._exports.replicated):
            if on:
                self._exports.replicated[disk].protect()
            return
        self.save(disk, vm, image)  # most of the work, before the guest has to wait
        self._exports.retire(disk)
        self._exports.replace(disk, mirror, f"{vm}\n{image}" if on else "")
        try:
            if on:
                self._exports.replicated[disk].protect()
        except LucError:
            self._exports.replace(disk, mirror, "")
            raise

    def unsaved(self, disks: list[str]) -> tuple[int, float]:
        """How many flushed bytes only this host may have, and since when (Unix time, for people)."""
        journals = {name for name, disk in [*self._exports.replicated.items()] if disk.journal}
        mirrors = [self._disks.mirror(disk) for disk in disks if disk not in journals]
        times_s = [mirror.base.time_s for mirror in mirrors if mirror.modified_bytes]
        return sum(mirror.modified_bytes for mirror in mirrors), min(times_s, default=0.0)

    def replicas(self, disks: list[str]) -> str:
        """For people: which hosts keep the journals of these disks, or why none does."""
        nodes = set()
        for disk in filter(None, map(self._exports.replicated.get, disks)):
            if (journal := disk.journal) is None:
                return f"no host, so flushes wait: {disk.trouble or 'a journal is about to begin'}"
            nodes.add(journal.node)
        settings = self._blobs.providers.settings
        once = (settings.quorum or settings.replicas) < 2
        warning = (
            "; older writes are in the image store, which may have one copy only" if nodes and once else ""
        )
        return ", ".join(sorted(nodes)) + warning
