"""The disks of a host's VMs: each the mirror of a clone of the image that the VM boots from, served over NBD.

One process does this for all VMs of a host, apart from the agent: guests run on while an agent restarts.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from threading import Event, RLock

from lucos.actors.durable import write_durably
from lucos.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.images.blobs import Blobs, Version
from lucos.images.mirrors import Mirror
from lucos.images.mirrors.base import FILE as MIRROR_STATE
from lucos.images.mirrors.base import Base
from lucos.images.peers import Peers
from lucos.images.serving.arriving import ArrivingDisk, mirror_of
from lucos.images.serving.beginning import BEGUN, Beginnings
from lucos.images.serving.ending import ENDED, Endings
from lucos.images.serving.exports import REPLICATED, Exports
from lucos.images.serving.lives import Lives
from lucos.images.serving.moving import Expected, Frozen, Hosts, RemoteDisk
from lucos.images.serving.nbd import NbdServer
from lucos.images.serving.nvram import Files
from lucos.images.serving.replication import Holder, Replication
from lucos.images.serving.saving import Saving
from lucos.images.serving.seeds import SEED, seed_disk
from lucos.images.serving.vmimages import AS_LEFT, VmImages
from lucos.images.stores import StoreAway
from lucos.images.stores.wire import Dialler

LEFT = "left"
"""A file in the folder of a disk that another host took over: it takes no writes, and goes once copied."""
COMMITTED = b"committed"
"""What that file says when the store had all of the disk by then."""
SOURCE = ".source"
"""Ends the name of the file beside a disk that came from another host; it says where the rest of it is."""
LEAVING_S = 4.0
"""For the QEMU of a guest that has moved to end."""
COMMITS_MAX = 1024
"""At once: a guest stands still until its own has begun."""

log = logging.getLogger(__name__)

Dial = Callable[[str], Dialler]


class GuestDisks:
    """Disks by names that are never used again. All calls may come from any thread."""

    def __init__(
        self,
        folder: Path,
        blobs: Blobs,
        server: NbdServer,
        address: str,
        dial: Dial,
        peers: Peers | None = None,
    ) -> None:
        """Serve again what was served when this ended. `address` is how other hosts reach this one.

        With `peers`, hosts read images from each other.
        """
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._blobs = blobs
        self._lives = Lives(blobs)
        self._hosts = Hosts(dial)
        self.reach = self._hosts.reach
        self.replication = Replication(folder, blobs, self._hosts, address, peers)
        self.images = VmImages(blobs, self._lives, self.replication.recover)
        self._nvram = self.images.nvram
        self._saving = Saving(self.images, blobs)
        self._beginnings = Beginnings(blobs, self._lives, peers)
        self.exports = Exports(folder, server, self._holder)
        self._address = address
        self._peers = peers
        self._lock = RLock()
        self._disks: dict[str, Mirror | ArrivingDisk] = {}
        self._unread: list[Path] = []
        """Disks that cannot be served before the store is back."""
        self._commits = ThreadPoolExecutor(COMMITS_MAX, "commit")
        self._marked: dict[str, tuple[Future[Version], Files]] = {}
        self._endings = Endings(folder, self._lives, self._keep, self._finish)
        for state in folder.glob(f"*/{MIRROR_STATE}"):
            self._reopen(state.parent)
        for path in folder.iterdir():
            if path.is_dir() and path.name not in self._disks and not (path / MIRROR_STATE).exists():
                shutil.rmtree(path)  # it never came
                self._nvram.delete(path.name)
        for beside in folder.iterdir():
            if beside.suffix in (SEED, ENDED, REPLICATED) and not beside.with_suffix("").exists():
                beside.unlink()

    # --- This host's agent ------------------------------------------------------------------------------

    def describe(self, image: str) -> dict[str, str]:
        """What an image says of itself. Raises `UnknownObject` with those there are."""
        return self._beginnings.find(image).image.about

    def attach(
        self,
        disk: str,
        image: str,
        vm: str,
        seed: Mapping[str, str] | None = None,
        again: str = "",
        fresh: bool = False,
        size_bytes: int = 0,
        replicated: bool = False,
    ) -> dict[str, str]:
        """Make and serve the disk of `vm`, which boots from `image`; what that image says of itself.

        What is kept of the VM's earlier lives stays, and no more of them will be. One that begins `again` has
        the disk that it had, if there is one: as it was `left`, or, should that be lost, as the store had it
        `last`. Of a `fresh` one nothing is kept when the VM ends. The files of a `seed` are served beside it
        on a small disk of their own, read-only. The disk has `size_bytes` at least.
        """
        cidata = seed_disk(seed, self._folder) if seed else b""
        owner = f"{vm}\n{image}" if replicated else ""
        left = self._endings.left_by(vm) if again == "left" else ""
        if again:
            # A replicated disk never goes on from older copies while the store is away.
            with self._blobs.records.surely() if replicated else nullcontext():
                if not left:
                    self.replication.recover(vm, surely=replicated)
                image = self.images.of(vm) or image
        with self._lock:
            if left and (self._folder / left / MIRROR_STATE).exists():
                self._revive(left, disk)
                self._beginnings.go_on(self._folder / disk, vm)
                self._serve(disk, self._open(self._folder / disk), cidata, owner)
                if self.exports.owner(disk) and not replicated:
                    self.exports.retire(disk)
                    self.exports.replace(disk, self.mirror(disk), "")
                self.resize(disk, max(size_bytes, self.mirror(disk).size_bytes))
                return self.describe(image)
            about, mirror = self._beginnings.make(
                self._folder / disk, image, vm, fresh=fresh, size_bytes=size_bytes, alone=not replicated
            )
            self._serve(disk, mirror, cidata, owner)
            return about

    def resize(self, disk: str, size_bytes: int) -> None:
        """Have a disk be so large; its guest waits meanwhile, and connects again."""
        mirror = self.mirror(disk)
        if size_bytes < mirror.size_bytes:
            raise Refused(f"it has {mirror.size_bytes / 2**30:.3g} GiB, and disks only grow")
        if size_bytes == mirror.size_bytes:
            return
        mirror.settle()
        with suppress(OSError):  # most of what has to be done before it is closed, while its guest goes on
            mirror.flush()
        with self._lock:
            try:
                self._stop(disk)
            except OperationFailed:  # a request of the guest does not end
                self._serve(disk, mirror)
                raise
            try:
                Base(self._folder / disk, self._blobs).grow(size_bytes)
            finally:
                self._serve(disk, self._open(self._folder / disk))

    def end(self, disk: str, vm: str = "", image: str = "") -> None:
        """The VM has ended, which began with `image`: its disk goes to the store, unless it was `fresh`."""
        if disk in self._disks or (self._folder / disk).exists():
            self._endings.begin(disk, vm, image)

    def ended(self, disk: str, timeout_s: float) -> bool:
        """Wait until that is done; whether it is."""
        return self._endings.wait(disk, timeout_s)

    def prepare(self, disk: str, vm: str, origin: str) -> None:
        """Have checkpoints of the disk be versions of the image named after the VM.

        `origin` is the image that the VM booted from, which tells how to boot its checkpoints. Raises
        `Refused` when the VM was started again since.
        """
        self._beginnings.prepare(self._folder / disk, self.mirror(disk), vm, origin)

    def save(self, disk: str, vm: str, origin: str, mirror: Mirror) -> None:
        """Prepare and commit a disk whose guest runs on."""
        self._beginnings.prepare(self._folder / disk, mirror, vm, origin)
        self._saving.save(mirror, vm)

    def save_nvram(self, disk: str, vm: str, origin: str) -> None:
        if not (self._folder / disk / LEFT).exists():
            self._nvram.save(disk, vm, partial(self.prepare, disk, vm, origin))

    def mark(self, disk: str, note: str = "") -> None:
        """Make a checkpoint of the disk as it is now, which `kept` tells the end of; the guest may go on."""
        mirror, marked = self.mirror(disk), Event()
        commit = self._commits.submit(mirror.commit, note, marked=marked.set)
        commit.add_done_callback(lambda _: marked.set())
        marked.wait()
        self._marked[disk] = commit, self._nvram.read(disk)

    def kept(self, disk: str) -> int:
        """Wait until the last checkpoint is in the store; its version of the image."""
        commit, nvram = self._marked.pop(disk, (None, {}))
        if commit is None:
            raise OperationFailed(f"no checkpoint of disk {disk} is under way")
        self._nvram.keep(nvram, commit.result())
        return commit.result().number

    def transfers(self) -> dict[str, tuple[str, int, int]]:
        """What is on its way to or from the store, by disk or VM: the step, the bytes done, and in all."""
        mirrors = {name: mirror_of(disk) for name, disk in [*self._disks.items()]}
        uploads = {name: upload for name, mirror in mirrors.items() if mirror and (upload := mirror.upload)}
        return {
            name: ("storing its disk", *upload) for name, upload in uploads.items()
        } | self.images.transfers

    def names(self) -> list[str]:
        """The disks whose VMs are here, as far as is known here."""
        with self._lock:
            here = [name for name, disk in self._disks.items() if mirror_of(disk)]
        gone = (name for name in here if (self._folder / name / LEFT).exists() or self._endings.has(name))
        return sorted({*here} - {*gone})

    def send(self, disk: str, address: str, meeting: str = "") -> None:
        """Have the host at `address` (host:port) serve the disk too, for a VM that will move there.

        Its memory will arrive at the socket called `meeting`.
        """
        mirror = self.mirror(disk)
        seed, owner = self.exports.seed(disk), self.exports.owner(disk)
        if owner:  # `freeze` commits it: that is short if most is done now
            self._holder(disk, *owner.split("\n")).commit(mirror)
        nvram = self._nvram.read(disk)
        expected = Expected(self._address, mirror.size_bytes, seed, mirror.known_base, meeting, owner, nvram)
        RemoteDisk(self.reach(address), disk).expect(expected)

    def keep(self, disk: str, address: str, meeting: str = "") -> None:
        """The VM did not move after all."""
        RemoteDisk(self.reach(address), disk).cancel(meeting)

    def take(self, disk: str) -> None:
        """The VM runs here now."""
        arriving = self._disks.get(disk)
        if isinstance(arriving, ArrivingDisk):
            arriving.take()

    def close(self) -> None:
        self._commits.shutdown()
        self._endings.interrupt()
        with self._lock:
            for disk in list(self._disks):
                self._stop(disk)
        self._endings.close()
        self.replication.close()
        self._hosts.close()

    def catch_up(self) -> None:
        """The store is back: tell it what it has not heard, and serve disks that could not do without it."""
        for disk in [*self._disks.values()]:
            if (mirror := mirror_of(disk)) and not mirror.own:
                try:
                    mirror.settle()
                except UnknownObject as error:  # what others wait for is not held up by this
                    log.error("a disk cannot be kept: its image was removed: %s", error)
        with self._lock:
            waiting, self._unread = self._unread, []
            for folder in waiting:
                if (folder / MIRROR_STATE).exists():
                    self._reopen(folder)

    def bases(self) -> list[Version]:
        """The versions that disks here are based on."""
        mirrors = filter(None, map(mirror_of, [*self._disks.values()]))
        return [base for mirror in mirrors if (base := mirror.known_base)]

    def busy(self) -> bool:
        """Whether a guest waits for data."""
        return any(mirror.waited_for for mirror in map(mirror_of, [*self._disks.values()]) if mirror)

    # --- Other hosts ------------------------------------------------------------------------------------

    def expect(self, disk: str, expected: Expected) -> None:
        self._beginnings.check(expected.base)
        with self._lock:
            self.cancel(disk)  # an earlier try of which nothing more was heard
            if disk in self._disks:
                raise Refused("its disk is still being copied from there", hint="try again in a moment")
            there = RemoteDisk(self.reach(expected.source), disk)
            folder = self._folder / disk

            def take_over() -> Mirror:
                return self._take_over(folder, there, expected.source)

            self._nvram.write(disk, expected.nvram)
            arriving = ArrivingDisk(folder, expected.size_bytes, there.read, take_over, expected.meeting)
            self._serve(disk, arriving, expected.seed, expected.owner)

    def meeting(self, disk: str) -> str:
        """The socket's name at which the memory of the VM with that disk arrives; `Refused` for any other."""
        arriving = self._disks.get(disk)
        if not isinstance(arriving, ArrivingDisk) or arriving.mirror or "/" in arriving.meeting:
            raise Refused(f"no VM with the disk {disk} is expected here")
        return arriving.meeting

    def cancel(self, disk: str, meeting: str = "") -> None:
        """It does not come; one that was taken over already stays, and one that has another `meeting`."""
        with self._lock:
            arriving = self._disks.get(disk)
            if isinstance(arriving, ArrivingDisk) and meeting not in ("", arriving.meeting):
                return  # word of an earlier try that was long on its way
            if arriving and not mirror_of(arriving):
                self._stop(disk)
                self.exports.forget(disk)
                self._nvram.delete(disk)
                shutil.rmtree(self._folder / disk)

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes:
        mirror = self.mirror(disk)
        try:
            return mirror.read_surely(offset, size_bytes)
        except OSError as error:
            raise OperationFailed(f"disk {disk} cannot be read: {error.strerror}") from error

    def freeze(self, disk: str) -> Frozen:
        """Another host takes the disk over; from now on it alone writes to it."""
        mirror = self.mirror(disk)
        begun = (self._folder / disk).with_suffix(BEGUN)
        if disk in self.exports.replicated:  # nothing of it may depend on this host afterwards
            mirror.freeze()
            self.exports.retire(disk)
        handover, vm = mirror.freeze(), begun.read_text() if begun.exists() else ""
        write_durably(self._folder / disk / LEFT, b"" if handover.modified else COMMITTED)
        return Frozen(handover, mirror.epoch, mirror.known_base, own=mirror.own, begun=vm)

    def release(self, disk: str) -> None:
        """The other host has all of it. The QEMU that the guest left must end first: it flushes its disk, and
        would long try to reach one that is gone, with libvirt and all who ask it waiting.
        """
        if (self._folder / disk / LEFT).exists():
            left = self._disks.get(disk)
            self.exports.wait_left(disk, LEAVING_S)
            with self._lock:
                if self._disks.get(disk) is left:
                    self._delete(disk)

    # --- Within -----------------------------------------------------------------------------------------

    def _keep(self, disk: str, vm: str, image: str) -> None:
        """Have all of a disk be in the image named after its VM, unless that has another disk by now."""
        if disk not in self._disks and (self._folder / disk / MIRROR_STATE).exists():
            self._serve(disk, self._open(self._folder / disk))  # the store was away
        mirror = mirror_of(self._disks.get(disk))
        left = self._folder / disk / LEFT
        if mirror is None or (left.exists() and left.read_bytes() == COMMITTED):  # it never came, or moved on
            return
        if (self._folder / disk).with_suffix(BEGUN).exists():
            self._beginnings.record(self._folder / disk, mirror)
        if self._lives.keeps(vm, disk):
            mirror.gather()
            self._nvram.save(disk, vm, partial(self.prepare, disk, vm, image))
            if mirror.modified_bytes or self.images.of(vm):
                self.prepare(disk, vm, image)
                mirror.commit(AS_LEFT)
            self.exports.retire(disk)

    def _finish(self, disk: str, vm: str) -> None:
        """Forget a disk here, and on the host that it came from."""
        source = (self._folder / disk).with_suffix(SOURCE)
        came_from = source.read_text() if source.exists() else ""
        with self._lock:
            if vm:
                self._lives.end(vm, disk)
            self.cancel(disk)  # if it never came
            self._delete(disk)
        if came_from:
            with suppress(LucError):  # it may be waiting to be copied still, or not be there any more
                RemoteDisk(self.reach(came_from), disk).release()

    def _revive(self, left: str, disk: str) -> None:
        """Rename the disk that a VM left here to `disk`."""
        if mirror := mirror_of(self._disks.get(left)):
            mirror.gather()  # the host that it came from knows only its old name
        self._endings.undo(left)
        self._stop(left)
        for name in (SOURCE, BEGUN, REPLICATED):
            if (beside := (self._folder / left).with_suffix(name)).exists():
                beside.rename((self._folder / disk).with_suffix(name))
        self.exports.forget(left)
        self._nvram.rename(left, disk)
        (self._folder / left).rename(self._folder / disk)

    def _take_over(self, folder: Path, there: RemoteDisk, source: str) -> Mirror:
        frozen = there.freeze()
        write_durably(folder.with_suffix(SOURCE), source.encode())
        return self._beginnings.take_over(folder, frozen, there)

    def _holder(self, disk: str, vm: str, origin: str) -> Holder:
        return Holder(self.replication, vm, disk, partial(self.save, disk, vm, origin))

    def _open(self, folder: Path) -> Mirror:
        source, there = folder.with_suffix(SOURCE), None
        if source.exists():
            chunk_bytes = Base(folder, self._blobs).state.chunk_bytes
            there = RemoteDisk(self.reach(source.read_text()), folder.name, chunk_bytes)
        return Mirror.open(folder, self._blobs, source=there, peers=self._peers)

    def _reopen(self, folder: Path) -> None:
        try:
            mirror = self._open(folder)
        except (LucError, OSError) as error:
            log.error("the disk %s cannot be served: %s", folder.name, error)
            if isinstance(error, StoreAway):
                self._unread.append(folder)
            return
        if (folder / LEFT).exists():
            mirror.freeze()
            folder.with_suffix(REPLICATED).unlink(missing_ok=True)
        self._serve(folder.name, mirror)
        if self._endings.has(folder.name):
            self._endings.begin(folder.name)

    def _serve(self, name: str, disk: Mirror | ArrivingDisk, seed: bytes = b"", owner: str = "") -> None:
        self._disks[name] = disk
        self.exports.add(name, disk, seed, owner)

    def _delete(self, name: str) -> None:
        if self._stop(name) or (self._folder / name / MIRROR_STATE).exists():
            self.exports.forget(name)
            self._nvram.delete(name)
            Mirror.delete(self._folder / name, self._blobs)
            for beside in (SOURCE, BEGUN):
                (self._folder / name).with_suffix(beside).unlink(missing_ok=True)

    def _stop(self, name: str) -> bool:
        """End serving a disk; whether it was served."""
        disk = self._disks.pop(name, None)
        if disk is None:
            return False
        self.exports.remove(name)
        try:
            disk.close()
        except OSError as error:  # its guest got an error, and other disks are not held up
            log.error("not all of the disk %s could be kept: %s", name, error.strerror)
        return True

    def mirror(self, name: str) -> Mirror:
        mirror = mirror_of(self._disks.get(name))
        if mirror is None:
            raise UnknownObject(f"no disk {name} is on this host")
        return mirror
