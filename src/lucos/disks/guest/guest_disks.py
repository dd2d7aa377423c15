"""The disks of a host's VMs: each the mirror of a clone of the image that the VM boots from, served over NBD.

The disk service and its workers do this, apart from the agent: guests run on while an agent restarts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event

from msgspec.structs import replace

from lucos.common.errors import OperationFailed, Refused
from lucos.disks.guest.attachment import Attacher
from lucos.disks.guest.folders import Label
from lucos.disks.guest.vm_images import VmImages
from lucos.disks.migration.destination import MigrationDestination
from lucos.disks.migration.source import MigrationSource
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.nbd.server import NbdServer
from lucos.disks.pools.layout import is_shared
from lucos.disks.pools.table import PoolTable
from lucos.disks.replicas.choice import Policy
from lucos.disks.replication.roles import HostReplicas
from lucos.disks.state.ownership import Ownership
from lucos.disks.state.served_disks import Dial, ServedDisks
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.forgotten import drop_forgotten
from lucos.images.peers import Peers
from lucos.images.stores import StoreAway

SAVED = "saved in the background"
"""The note of background saves. Users can type the same text, so code checks `Version.interim`."""


class Committer:
    """Commits the disks of running guests. Each commit replaces the last, whose space is freed later."""

    def __init__(self, images: VmImages, blobs: Blobs) -> None:
        self._images = images
        self._blobs = blobs

    def save(self, mirror: Mirror, vm: str) -> None:
        """Commit a disk that is prepared for checkpoints of `vm`."""
        latest = mirror.commit(SAVED, interim=True)
        if replaced := self._blobs.versions.replaced_by(latest):
            self._images.forget([f"{vm}@{number}" for number in replaced])
        else:
            drop_forgotten(self._blobs, latest.blob)


class GuestDisks(ServedDisks):
    """Adds what the agent does with disks: attach, replicate, resize, checkpoint and migrate them."""

    def __init__(
        self,
        folder: Path,
        blobs: Blobs,
        server: NbdServer,
        address: str,
        dial: Dial,
        peers: Peers | None = None,
        copy_bytes_s: float = 0.0,
        *,
        owned: Ownership | None = None,
        pools: PoolTable | None = None,
        replicas: HostReplicas | None = None,
    ) -> None:
        """Reopen the disks that the previous process served. Other hosts reach this one at `address`.

        With `peers`, hosts read images from each other. `copy_bytes_s` throttles disk migration.
        A worker has only the `owned` disks and its `replicas`, and uses the service's `pools`.
        """
        super().__init__(
            folder,
            blobs,
            server,
            address,
            dial,
            peers,
            copy_bytes_s,
            owned=owned,
            pools=pools,
            replicas=replicas,
        )
        self._saving = Committer(self.images, blobs)
        self.outgoing = MigrationSource(self)
        self.incoming = MigrationDestination(self)
        self.attach = Attacher(self, self.incoming).attach

    def describe(self, image: str) -> dict[str, str]:
        """An image's metadata. Raises `UnknownObject`, which lists the existing images."""
        try:
            return self.creator.find(image).image.about
        except StoreAway:  # this host may have a copy of only the name's record
            return self.creator.describe(image)

    def replicate(self, disk: str, owner: str, policy: Policy) -> None:
        """Enable a disk's replication, or disable it if `owner` is empty; see `DiskRecord.owner`."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            mirror = self.mirror(disk)
            if is_shared(folder.record.pool) and mirror.seals.lasting:  # see `replicas.diskless`
                owner = owner or folder.record.owner
            if owner and not folder.record.owner:
                self.creator.claim(folder, owner.partition("\n")[0])
            elif not owner:
                self.replication.replicate(disk, mirror, None, policy)
            policy = replace(policy if owner else Policy(group=policy.group), pool=folder.record.policy.pool)
            folder.update(owner=owner, policy=policy)
            self.apply_replication(folder, mirror)

    def resize(self, disk: str, size_bytes: int) -> None:
        """Grow a disk to `size_bytes`. The guest waits meanwhile, then reconnects."""
        mirror = self.mirror(disk)
        if size_bytes < mirror.size_bytes:
            raise Refused(f"it has {mirror.size_bytes / 2**30:.3g} GiB, and disks only grow")
        if size_bytes == mirror.size_bytes:
            return
        mirror.settle()
        if not mirror.whole:
            with suppress(OSError):  # its former host has the last chunk at the former length
                mirror.ready(mirror.size_bytes - 1, 1)
        with suppress(OSError):  # flush most data now, while the guest still runs
            mirror.flush()
        with self.locks.held(disk):
            self.stop(disk)
            try:
                Base(self.folder(disk).path, self.blobs).grow(size_bytes)
            finally:
                self.serve(disk, self.open(self.folder(disk)))

    def label(self, disk: str, label: Label) -> None:
        """Record which volume a disk of an earlier release belongs to."""
        folder = self.folder(disk)
        folder.write_label(label)
        if label.fresh and folder.ended and not folder.left:
            folder.retry = "delete"

    def prepare_checkpoint(self, disk: str, vm: str, origin: str) -> None:
        """Like `prepare`. It does not wait for an earlier checkpoint, as the VE's other guests are frozen."""
        if (earlier := self.folder(disk).checkpoint) and not earlier[0].done():
            raise Refused(f"an earlier checkpoint of {vm} is still being uploaded", hint="try again later")
        self.prepare(disk, vm, origin)

    def save(self, disk: str, vm: str, origin: str, mirror: Mirror) -> None:
        """Prepare and commit a disk whose guest runs on."""
        with mirror.abortable(self.folder(disk).departure.freezing):
            self.prepare(disk, vm, origin, mirror)
            self._saving.save(mirror, vm)

    def save_nvram(self, disk: str, vm: str, origin: str) -> None:
        if not self.folder(disk).left:
            self.nvram.save(disk, vm, partial(self.prepare, disk, vm, origin))

    def mark(self, disk: str, note: str = "") -> None:
        """Start a checkpoint of the disk. The guest may resume on return; `kept` waits for the upload."""
        mirror, marked = self.mirror(disk), Event()
        commit = self._background.submit(mirror.commit, note, marked=marked.set)
        commit.add_done_callback(lambda _: marked.set())
        marked.wait()
        self.folder(disk).checkpoint = commit, self.nvram.read(disk)

    def kept(self, disk: str) -> int:
        """Wait until the last checkpoint is in the store; its version of the image."""
        folder = self.folder(disk)
        commit, nvram = folder.checkpoint or (None, {})
        if commit is None:
            raise OperationFailed(f"no checkpoint of disk {disk} is under way")
        try:
            self.nvram.keep(nvram, commit.result())
        finally:
            if folder.checkpoint == (commit, nvram):
                folder.checkpoint = None
            if not folder.exists:
                self.forget_if_gone(folder)
        drop_forgotten(self.blobs, commit.result().blob)
        return commit.result().number

    def transfers(self) -> dict[str, tuple[str, int, int]]:
        """Transfers in progress, by disk or VM: the step, bytes done and total bytes."""
        found = {}
        for disk in self.all():
            mirror, awaited_by = disk.mirror, disk.awaited_by
            if mirror and (upload := mirror.upload):
                found[disk.name] = f"storing its disk{mirror.waiting}", *upload
            if not (mirror and awaited_by):
                continue
            vm, total_bytes = awaited_by
            with suppress(ValueError):  # it has just been closed
                done_bytes = total_bytes - mirror.elsewhere_bytes
                found[vm] = "fetching its disk from its former host", done_bytes, total_bytes
        return found | self.images.transfers

    def names(self) -> list[str]:
        """The disks whose VMs are here, as far as is known here."""
        return sorted(disk.name for disk in self.all() if disk.mirror and not disk.left and not disk.ended)

    def bases(self) -> list[Version]:
        """The versions that disks here are based on."""
        return [base for mirror in self.mirrors() if (base := mirror.known_base)]

    def busy(self) -> bool:
        """Whether a guest waits for data."""
        return any(mirror.waited_for for mirror in self.mirrors())

    def at_rest(self, disk: str) -> Mirror:
        """Open a stopped or handed-over disk, and stop its replication. Its replica stays."""
        with self.locks.held(disk):
            mirror = self.opened(disk)
            self.replication.end(disk)
            return mirror

    @contextmanager
    def borrowed(self, disk: str) -> Iterator[Mirror]:
        """Keep a stopped disk open for reading."""
        with self.locks.held(disk):
            self.check_over(self.folder(disk))
            yield self.at_rest(disk)
