"""The disks of a host's VMs: each the mirror of a clone of the image that the VM boots from, served over NBD.

One process does this for all VMs of a host, apart from the agent: guests run on while an agent restarts.
"""

from __future__ import annotations

import logging
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event, Lock

import msgspec

from lucos.common.atomic_files import sync_folder
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, Refused, UnknownObject
from lucos.disks.guest.cloud_init_seeds import SEED, seed_disk
from lucos.disks.guest.commits import Committer
from lucos.disks.guest.creation import DiskCreator
from lucos.disks.guest.folders import (
    BEGUN,
    ENDED,
    LEFT,
    MARKS,
    OFFERED,
    POLICY,
    REPLICATED,
    SOURCE,
    SOURCE_HOST,
    WITHDRAWN,
    DiskFolder,
    Label,
)
from lucos.disks.guest.generations import Generations, said
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.guest.nvram import Files
from lucos.disks.guest.vm_images import VmImages
from lucos.disks.migration.disk_transfer import Expected, Frozen, Hosts, RemoteDisk
from lucos.disks.migration.handovers import Handovers
from lucos.disks.migration.incoming_disk import IncomingDisk, mirror_of
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.handover import listing
from lucos.disks.mirrors.local.copy import DISK
from lucos.disks.nbd.exports import Exports
from lucos.disks.nbd.faults import cause_of
from lucos.disks.nbd.server import NbdServer
from lucos.disks.replicas.choice import Policy
from lucos.disks.replicas.primary import HandoverResult
from lucos.disks.replicas.protocol import Probe, Promotion
from lucos.disks.replicas.records import Holder
from lucos.disks.replicas.state import State, write_state
from lucos.disks.replication.roles import Replication
from lucos.images.blobs import Blobs, Version
from lucos.images.peers import Peers
from lucos.images.stores import NoObject, StoreAway
from lucos.images.stores.wire import Dialler
from lucos.model.vm.volume import NAMELESS, may_commit, token_of

LEAVING_S = 4.0
"""Timeout for the source QEMU to exit after a live migration."""
COMMITS_MAX = 1024
"""Limit on concurrent commits. High, because a guest stays paused until its commit has started."""

log = logging.getLogger(__name__)

Dial = Callable[[str], Dialler]


class GuestDisks:
    """This host's disks, by names that are never reused. Thread-safe."""

    def __init__(
        self,
        folder: Path,
        blobs: Blobs,
        server: NbdServer,
        address: str,
        dial: Dial,
        peers: Peers | None = None,
        copy_bytes_s: float = 0.0,
    ) -> None:
        """Reopen the disks that the previous process served. Other hosts reach this one at `address`.

        With `peers`, hosts read images from each other. `copy_bytes_s` throttles disk migration.
        """
        folder.mkdir(parents=True, exist_ok=True)
        self._root = folder
        self._blobs = blobs
        self._generations = Generations(blobs)
        self._handovers = Handovers(blobs)
        self._hosts = Hosts(dial)
        self.reach = self._hosts.reach
        self.replication = Replication(
            folder, blobs, self._hosts, address, peers, copy_bytes_s, self._set_aside
        )
        self.images = VmImages(blobs, self._generations)
        self._nvram = self.images.nvram
        self._saving = Committer(self.images, blobs)
        self.creator = DiskCreator(blobs, self._generations, peers, self.replication.recovery.recover)
        self.exports = Exports(folder, server)
        self._address = address
        self._settings = MirrorSettings(copy_bytes_s=copy_bytes_s)
        self._peers = peers
        self.locks = DiskLocks()
        self.renaming = Lock()
        """Held while a disk is renamed."""
        self._disks: dict[str, Mirror | IncomingDisk] = {}
        self._unread: set[str] = set()
        """Disks that cannot be served before the store is back, or their drive takes writes."""
        self._commits = ThreadPoolExecutor(COMMITS_MAX, "commit")
        self._marked: dict[str, tuple[Future[Version], Files]] = {}
        self._unreported_deletions: set[str] = set()
        """Stopped fresh disks whose deletion the store has not recorded yet."""
        self._sent: set[str] = set()
        """Disks that were announced to another host, and have not come back since."""
        self._withdrawn: set[str] = set()
        """Disks that are `WITHDRAWN`, also if their drive did not take the mark."""
        self._frozen: dict[str, HandoverResult] = {}
        """The result of `Primary.hand_over` by disk, cached because the reply may get lost."""
        self._leaving: dict[str, Event] = {}
        """An event per disk, set when another host takes the disk over."""
        self._gathering: dict[str, tuple[Mirror, int]] = {}
        """By VM: the disk that its start waits for, and the bytes that were still on the migration source."""
        self._marking = Lock()
        self._sweep: Future[None] | None = None
        for name in {
            path.name if path.is_dir() else path.stem for path in folder.iterdir() if _is_ours(path)
        }:
            self._recover_at_start(self.folder(name))
        self.sweep_soon()

    # --- This host's agent ------------------------------------------------------------------------------

    def describe(self, image: str) -> dict[str, str]:
        """An image's metadata. Raises `UnknownObject`, which lists the existing images."""
        return self.creator.describe(image)

    def attach(
        self,
        disk: str,
        image: str,
        vm: str,
        seed: Mapping[str, str] | None = None,
        again: bool = False,
        fresh: bool = False,
        size_bytes: int = 0,
        replicated: bool = False,
        former: str = "",
        force: bool = False,
        least: int = 0,
        source: str = "",
        other_site: bool = False,
        group: str = "",
        source_address: str = "",
    ) -> dict[str, str]:
        """Create and serve the disk of `vm`, which boots from `image`. Returns the image's metadata.

        Earlier disks of the VM are fenced. With `again`, the disk keeps its data: see `keeping.Attachment`. A
        `fresh` disk is deleted when the VM stops. The `seed` files are served on a small read-only disk. The
        disk has at least `size_bytes`. `source_address` is the address of `source`, as this service knows
        only the nearest hosts.
        """
        cidata = seed_disk(seed, self._root) if seed else b""
        folder, label = self.folder(disk), Label(vm, image, fresh)
        owner, alone = f"{vm}\n{image}" if replicated else "", not replicated
        self._check_new(folder)
        with self.locks.held(disk):
            self._check_new(folder)
            try:
                self._mark_replicated(folder, owner, Policy(other_site, group))
                if again and former and source:
                    about = self.creator.about(vm, image)
                    address = self.replication.address_of(source, source_address)
                    mirror = self._fetch(address, former, folder, label, size_bytes)
                elif again and former:
                    about = self.creator.about(vm, image)
                    mirror = self._revive(self.folder(former), folder, label, size_bytes, alone=alone)
                else:
                    folder.write_label(label)
                    make = partial(self.creator.make_again, force=force, least=least)
                    about, mirror = (make if again else self.creator.make)(
                        folder, label, size_bytes, alone=alone
                    )
            except BaseException:
                if folder.exists:  # no VM gets it
                    self.end(disk, vm, image)
                else:
                    self._forget(folder)
                raise
            self._serve(disk, mirror, cidata)
            return about

    def replicate(self, disk: str, owner: str, policy: Policy) -> None:
        """Enable a disk's replication, or disable it if `owner` is empty; see `REPLICATED`."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            mirror = self.mirror(disk)
            if owner and not folder.read(REPLICATED):
                self.creator.claim(folder, owner.partition("\n")[0])
            elif not owner:
                self.replication.replicate(disk, mirror, None, policy)
            self._mark_replicated(folder, owner, policy)
            self._replicate(folder, mirror)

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
            self._stop(disk)
            try:
                Base(self._root / disk, self._blobs).grow(size_bytes)
            finally:
                self._serve(disk, self._open(self.folder(disk)))

    def end(self, disk: str, vm: str = "", image: str = "") -> None:
        """Record that the VM, booted from `image`, has stopped. Only a `fresh` disk is deleted."""
        folder = self.folder(disk)
        self.cancel(disk)  # if it never came
        if not folder.exists:
            return
        if not folder.ended:
            with self._marking:
                folder.write(ENDED, f"{vm}\n{image}")
        self._delete_if_fresh(folder)

    def shut(self, disk: str) -> None:
        """Mark a disk as stopped and abort its upload. Stop serving it unless it is still migrating."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            if folder.exists:
                self.end(disk)
            mirror = mirror_of(self._disks.get(disk))
            if mirror and mirror.whole and not folder.left:
                self._stop(disk)
                self._release_source(folder)

    def drop(self, disk: str, left: bool = False) -> None:
        """Delete a stopped, handed-over or incoming disk; with `left`, only a handed-over disk."""
        folder = self.folder(disk)

        def check() -> None:
            if left and not folder.left and (folder.exists or disk in self._disks):
                raise Refused(f"no other host has taken over the disk {disk}")

        check()  # before its upload is aborted
        with self.locks.held(disk):
            check()
            self.cancel(disk)
            if folder.exists:
                self.check_over(folder)
                self._delete(folder)

    def label(self, disk: str, label: Label) -> None:
        """Record which volume a disk of an earlier release belongs to."""
        folder = self.folder(disk)
        with self._marking:
            folder.write_label(label)
        if label.fresh and folder.ended and not folder.left:
            self._unreported_deletions.add(disk)

    def prepare(self, disk: str, vm: str, origin: str, mirror: Mirror | None = None) -> None:
        """Have checkpoints of the disk be versions of the image named after the VM.

        `origin` is the image that the VM booted from, which tells how to boot its checkpoints. Raises
        `Refused` when the VM was started again since.
        """
        if self.folder(disk).left:  # it would take the image from the new host
            raise UnknownObject(f"the disk {disk} has left this host")
        self.creator.prepare(self.folder(disk), mirror or self.mirror(disk), vm, origin)

    def prepare_checkpoint(self, disk: str, vm: str, origin: str) -> None:
        """Like `prepare`. It does not wait for an earlier checkpoint, as the VE's other guests are frozen."""
        if (earlier := self._marked.get(disk)) and not earlier[0].done():
            raise Refused(f"an earlier checkpoint of {vm} is still being uploaded", hint="try again later")
        self.prepare(disk, vm, origin)

    def save(self, disk: str, vm: str, origin: str, mirror: Mirror) -> None:
        """Prepare and commit a disk whose guest runs on."""
        with mirror.abortable(self._leaving.setdefault(disk, Event())):
            self.prepare(disk, vm, origin, mirror)
            self._saving.save(mirror, vm)

    def save_nvram(self, disk: str, vm: str, origin: str) -> None:
        if not self.folder(disk).left:
            self._nvram.save(disk, vm, partial(self.prepare, disk, vm, origin))

    def mark(self, disk: str, note: str = "") -> None:
        """Start a checkpoint of the disk. The guest may resume on return; `kept` waits for the upload."""
        mirror, marked = self.mirror(disk), Event()
        commit = self._commits.submit(mirror.commit, note, marked=marked.set)
        commit.add_done_callback(lambda _: marked.set())
        marked.wait()
        self._marked[disk] = commit, self._nvram.read(disk)

    def kept(self, disk: str) -> int:
        """Wait until the last checkpoint is in the store; its version of the image."""
        commit, nvram = self._marked.get(disk, (None, {}))
        if commit is None:
            raise OperationFailed(f"no checkpoint of disk {disk} is under way")
        try:
            self._nvram.keep(nvram, commit.result())
        finally:
            if self._marked.get(disk) == (commit, nvram):
                del self._marked[disk]
        return commit.result().number

    def transfers(self) -> dict[str, tuple[str, int, int]]:
        """Transfers in progress, by disk or VM: the step, bytes done and total bytes."""
        mirrors = {name: mirror_of(disk) for name, disk in [*self._disks.items()]}
        uploads = {name: upload for name, mirror in mirrors.items() if mirror and (upload := mirror.upload)}
        found = {name: ("storing its disk", *upload) for name, upload in uploads.items()}
        for vm, (mirror, total_bytes) in [*self._gathering.items()]:
            with suppress(ValueError):  # it has just been closed
                done_bytes = total_bytes - mirror.elsewhere_bytes
                found[vm] = "fetching its disk from its former host", done_bytes, total_bytes
        return found | self.images.transfers

    def elsewhere_bytes(self, disks: list[str]) -> int | None:
        """Bytes of these disks still to fetch from the migration source; None once they are complete.

        Raises `OperationFailed` while that copy fails.
        """
        mirrors = (mirror_of(self._disks.get(disk)) for disk in disks)
        left = []
        for mirror in (mirror for mirror in mirrors if mirror and not mirror.whole):
            if error := mirror.pull_error:
                raise OperationFailed(f"its last move has not ended: {cause_of(error)}")
            with suppress(ValueError):  # it has just been closed
                left.append(mirror.elsewhere_bytes)
        return sum(left) if left else None

    def names(self) -> list[str]:
        """The disks whose VMs are here, as far as is known here."""
        here = (self.folder(name) for name, disk in [*self._disks.items()] if mirror_of(disk))
        return sorted(folder.name for folder in here if not folder.left and not folder.ended)

    def precopy(self, disk: str, address: str, rate_bytes_s: float = 0.0) -> int | None:
        """Copy the disk to the host at `address`, ahead of its VM; see `Primary.precopy`."""
        self.check_writable()
        with self.locks.held(disk):
            primary = self.replication.mover(disk, self.mirror(disk))
        return primary.precopy(address, rate_bytes_s)

    def send(self, disk: str, address: str, meeting: str = "") -> None:
        """Have the host at `address` (host:port) serve the disk too, for a VM that will move there.

        Its memory will arrive at the socket called `meeting`.
        """
        self.check_writable()
        mirror = self.mirror(disk)
        folder, primary = self.folder(disk), self.replication.primaries.get(disk)
        replica = primary.announce(address) if primary else ""
        expected = Expected(
            self._address,
            mirror.size_bytes,
            self.exports.seed(disk),
            mirror.known_base,
            meeting,
            folder.read(REPLICATED),
            self._nvram.read(disk),
            folder.label,
            _policy(folder),
            replica,
            mirror.used() if replica else [],
        )
        if folder.beside(WITHDRAWN).exists():  # a read-only drive refuses to delete even what it lacks
            folder.unmark(WITHDRAWN)
        self._withdrawn.discard(disk)
        self._handovers.offer(folder)
        RemoteDisk(self.reach(address), disk).expect(expected)
        self._sent.add(disk)

    def keep(self, disk: str, address: str, meeting: str = "") -> None:
        """Cancel a migration. Unless the destination has taken the disk over, it no longer can."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            if folder.exists and not folder.left:
                self._withdrawn.add(disk)
                self._handovers.withdraw(folder)
                with suppress(OSError):
                    folder.write(WITHDRAWN, "")
        try:
            RemoteDisk(self.reach(address), disk).cancel(meeting)
        finally:
            with self.locks.held(disk):
                self.replication.stay(disk)

    def gone(self, disk: str) -> None:
        """Mark a migrated VM's disk as handed over, even if the destination has yet to take it over."""
        folder = self.folder(disk)
        if not folder.left:
            with self.locks.held(disk):
                if folder.exists and not folder.left and disk in self._sent:
                    self._handovers.record(folder)

    def take(self, disk: str) -> None:
        """Take over an incoming disk, because its VM now runs on this host."""
        arriving = self._disks.get(disk)
        if isinstance(arriving, IncomingDisk):
            arriving.take()

    def close(self) -> None:
        self.locks.close()
        self._commits.shutdown()
        for disk in [*self._disks]:
            with self.locks.held(disk), suppress(OperationFailed):  # it is opened as after a crash
                self._stop(disk)
        self.replication.close()
        self._hosts.close()

    def catch_up(self) -> None:
        """After a store outage, write the pending records and reopen the disks that needed the store."""
        for disk in [*self._disks.values()]:
            if (mirror := mirror_of(disk)) and not mirror.own:
                try:
                    mirror.settle()
                except UnknownObject as error:  # what others wait for is not held up by this
                    log.error("a disk cannot be kept: its image was removed: %s", error)
        for name in [*self._unread]:
            self._unread.discard(name)
            if name not in self._disks:
                with self.locks.held(name):
                    self._reopen(self.folder(name))
        self._retry_deletions()

    def sweep_soon(self) -> None:
        """Try again, in the background, to delete the fresh disks that have ended."""
        if self._unreported_deletions and (self._sweep is None or self._sweep.done()):
            self._sweep = self._commits.submit(self._retry_deletions)

    def bases(self) -> list[Version]:
        """The versions that disks here are based on."""
        mirrors = filter(None, map(mirror_of, [*self._disks.values()]))
        return [base for mirror in mirrors if (base := mirror.known_base)]

    def busy(self) -> bool:
        """Whether a guest waits for data."""
        return any(mirror.waited_for for mirror in map(mirror_of, [*self._disks.values()]) if mirror)

    # --- Other hosts ------------------------------------------------------------------------------------

    def expect(self, disk: str, expected: Expected) -> None:
        self.creator.check(expected.base)
        folder = self.folder(disk)
        if folder.exists:
            raise Refused("its disk is still being copied from there", hint="try again in a moment")
        with self.locks.held(disk):
            self.cancel(disk)  # left by an abandoned earlier attempt
            self._check_new(folder)
            there = RemoteDisk(self.reach(expected.source), disk)

            def take_over() -> Mirror:
                self.check_writable()  # before the source stops taking writes
                mirror, inherited = self._take_over(folder, there, expected.source, replica, expected.used)
                self._replicate(folder, mirror, inherited)
                return mirror

            shutil.rmtree(folder.path, ignore_errors=True)  # left by a try during which the drive failed
            folder.unmark(*MARKS)
            if expected.label:
                folder.write_label(expected.label)
            self._nvram.write(disk, expected.nvram)
            self._mark_replicated(folder, expected.owner, expected.policy)
            replica, file = "", None
            with suppress(NoObject):
                file = self.replication.secondaries.file(expected.replica) if expected.replica else None
                replica = expected.replica
            arriving = IncomingDisk(
                folder.path, expected.size_bytes, there.read, take_over, expected.meeting, file
            )
            self._serve(disk, arriving, expected.seed)

    def meeting(self, disk: str) -> str:
        """The socket name for the memory of an incoming VM. Raises `Refused` if its disk is not expected."""
        arriving = self._disks.get(disk)
        if not isinstance(arriving, IncomingDisk) or arriving.mirror or "/" in arriving.meeting:
            raise Refused(f"no VM with the disk {disk} is expected here")
        return arriving.meeting

    def cancel(self, disk: str, meeting: str = "") -> None:
        """Discard an incoming disk, unless it was taken over already or has another `meeting`."""

        def is_meant() -> bool:
            found = self._disks.get(disk)
            # The request may be a delayed one for an earlier attempt.
            return isinstance(found, IncomingDisk) and not found.mirror and meeting in ("", found.meeting)

        if is_meant():
            with self.locks.held(disk):
                if is_meant():
                    self._stop(disk)
                    shutil.rmtree(self._root / disk)
                    self._forget(self.folder(disk))

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes:
        mirror = self._opened(disk)
        try:
            return mirror.read_surely(offset, size_bytes)
        except OSError as error:
            raise OperationFailed(f"disk {disk} cannot be read: {error.strerror}") from error

    def freeze(self, disk: str, brief: bool = False, replica: str = "") -> Frozen:
        """Stop all writes so that another host, which may have `replica`, can take the disk over."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            if disk in self._withdrawn or folder.beside(WITHDRAWN).exists():
                raise Refused(f"the disk {disk} stays on its host: the migration was given up")
            mirror = self._opened(disk)
            self._leaving.setdefault(disk, Event()).set()  # its guest would wait for a save
            handover = mirror.freeze_unlisted()
            if disk not in self._frozen:
                self._frozen[disk] = self.replication.hand_over(disk, mirror, replica)
            replicas, known, lacking = self._frozen[disk]
            in_step = bool(replica) and replica == known
            handover = listing(handover, lacking) if in_step else mirror.freeze(brief=brief)
            self._handovers.record(folder)
            base, begun, node = mirror.known_base, folder.read(BEGUN), self.replication.node
            return Frozen(handover, mirror.epoch, base, mirror.own, begun, in_step, replicas, node)

    def release(self, disk: str, replica: str = "") -> None:
        """Delete a disk that the destination has copied completely, or keep it as `replica`.

        The source QEMU must exit first. It flushes its disk, and would long retry a missing one, blocking
        libvirt and its clients.
        """
        folder = self.folder(disk)
        if not folder.left:
            return
        self.exports.wait_left(disk, LEAVING_S)
        with suppress(Refused), self.locks.held(disk):  # refused: it has come back meanwhile
            if replica and folder.left and self._is_whole(folder):
                self._stop(disk)
                self.replication.secondaries.demote(folder.path, replica)
                self._forget(folder)
            else:
                self.drop(disk, left=True)

    def rename(self, former: str, disk: str, label: Label) -> Files:
        """Rename a stopped disk that another host will take over.

        Returns its UEFI variables and TPM state.
        """
        old, folder = self.folder(former), self.folder(disk)
        with self.locks.held(disk):
            if not folder.exists or old.exists:  # else it asks again
                self._check_new(folder)
                self.check_over(old)
                if not self._is_whole(old):
                    raise Refused(f"a part of the disk of {label.volume} is still on the host it came from")
                self._check_latest(old, disk, label.volume)
                try:
                    folder.write(ENDED, f"{label.volume}\n{label.origin}")
                    self._mark_replicated(folder, old.read(REPLICATED), _policy(old))
                    self._rename(old, folder, label)
                finally:
                    if not folder.exists:
                        self._forget(folder)
            return self._nvram.read(disk)

    def thaw(self, disk: str) -> None:
        """Undo `freeze` for a stopped disk that the other host failed to take over."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            if folder.ended and folder.left:
                self._stop(disk)
                (folder.path / LEFT).unlink()
                sync_folder(folder.path)
                self._frozen.pop(disk, None)
                self._leaving.pop(disk, None)

    def probe(self, replica: str, probe: Probe) -> None:
        if not (probe.disk and self.folder(probe.disk).exists):
            self.replication.secondaries.probe(replica, probe.over)

    def promote(self, replica: str, promotion: Promotion) -> None:
        """Promote a replica to a stopped disk of this host."""
        folder, label, base = self.folder(promotion.disk), promotion.label, promotion.base
        with self.locks.held(folder.name):
            if folder.exists:
                return
            self._check_new(folder)
            try:
                folder.write_label(label)
                folder.write(ENDED, owner := f"{label.volume}\n{label.origin}")
                folder.write(REPLICATED, owner)
                self.replication.secondaries.promote(replica, folder.path, base, base.epoch).close()
            except OSError as error:
                raise OperationFailed(f"its drive fails: {error.strerror}") from error
            finally:
                if not folder.exists:
                    self._forget(folder)

    # --- The rest of the service ------------------------------------------------------------------------

    def folder(self, disk: str) -> DiskFolder:
        return DiskFolder(self._root, disk, self._handovers.in_store)

    def resolve_handovers(self) -> None:
        """Find out whether the disks of interrupted migrations were handed over. Raises `StoreFailed`."""
        for disk in [*self._handovers.unknown]:
            self._handovers.resolve(self.folder(disk))

    def served(self, disk: str) -> Mirror | IncomingDisk | None:
        return self._disks.get(disk)

    def check_over(self, folder: DiskFolder) -> None:
        """Raise unless the disk is here, and takes no more writes."""
        if not folder.exists:
            raise UnknownObject(f"no disk {folder.name} is on this host")
        if not folder.ended and not folder.left:
            raise Refused(f"the disk {folder.name} is in use", hint="luc disk ls shows which VM has it")

    def at_rest(self, disk: str) -> Mirror:
        """Open a stopped or handed-over disk, and stop its replication. Its replica stays."""
        with self.locks.held(disk):
            mirror = self._opened(disk)
            self.replication.end(disk)
            return mirror

    @contextmanager
    def borrowed(self, disk: str) -> Iterator[Mirror]:
        """Keep a stopped disk open for reading."""
        with self.locks.held(disk):
            self.check_over(self.folder(disk))
            yield self.at_rest(disk)

    # --- Within -----------------------------------------------------------------------------------------

    def _set_aside(self, replica: str) -> None:
        """Turn a replica into a stopped disk without a VM, which then appears in this host's inventory."""
        folder, secondaries = self.folder(f"replica-{replica}"), self.replication.secondaries
        with self.locks.held(folder.name):
            try:
                base = secondaries.base(replica)
                folder.write_label(Label(NAMELESS))
                folder.write(ENDED, "")
                mirror = secondaries.promote(replica, folder.path, base, base.epoch, own=False)
            finally:
                if not folder.exists:
                    self._forget(folder)
            with closing(mirror), suppress(UnknownObject):  # the registry has lost its base, too
                mirror.settle()

    def _check_new(self, folder: DiskFolder) -> None:
        if folder.exists or folder.name in self._disks:
            raise AlreadyExists(f"there is a disk {folder.name} on this host already")

    def check_writable(self) -> None:
        """Raise `OperationFailed` if the drive is read-only, so that no migration from or to it begins."""
        try:
            tempfile.TemporaryFile(dir=self._root).close()
        except OSError as error:
            why = f"its disk cannot be handed over, as {self._root} takes no writes ({error.strerror})"
            raise OperationFailed(why, hint="luc doctor --all says what to do") from error

    def _recover_at_start(self, folder: DiskFolder) -> None:
        """At startup, recover a disk from the state that the previous process left."""
        if folder.read(OFFERED) and not folder.left:
            self._handovers.unknown.add(folder.name)
        if folder.label is None and (owner := folder.read(REPLICATED)):
            vm, _, origin = owner.partition("\n")
            with suppress(OSError):
                folder.write_label(Label(vm, origin))
        if folder.ended and folder.fresh and not folder.left:
            self._unreported_deletions.add(folder.name)
        elif not folder.exists:  # it never came, or is gone
            self._forget(folder)
        elif not folder.ended or folder.left or not self._is_whole(folder):
            self._reopen(folder)

    def _is_whole(self, folder: DiskFolder) -> bool:
        try:
            return not Base(folder.path, self._blobs).state.elsewhere
        except (LucError, OSError):
            return False

    def _revive(
        self, former: DiskFolder, folder: DiskFolder, label: Label, size_bytes: int, *, alone: bool
    ) -> Mirror:
        """Rename a stopped disk, and open it. After a failure it exists under one of the two names."""
        vm, stored = label.volume, True
        self.check_over(former)
        try:
            self._check_latest(former, folder.name, vm)
        except StoreAway:
            if not alone:
                raise
            stored = False
        self._rename(former, folder, label)
        try:
            if stored:
                # A replicated disk replaces the records of its replicas by itself.
                self._generations.begin(vm, folder.name, fresh=label.fresh, same=not alone)
                folder.unmark(BEGUN)
        except StoreAway:
            if not alone:
                raise
        return self._open_grown(folder, label, size_bytes)

    def _fetch(self, address: str, former: str, folder: DiskFolder, label: Label, size_bytes: int) -> Mirror:
        """Take over the stopped disk `former` of another host."""
        vm = label.volume
        self._generations.check(vm, folder.name)
        files = RemoteDisk(self.reach(address), former).rename(folder.name, label)
        folder.write_label(label)
        self._nvram.write(folder.name, files)
        replicated = bool(folder.read(REPLICATED))
        self._generations.begin(vm, folder.name, fresh=label.fresh, same=replicated)
        there = RemoteDisk(self.reach(address), folder.name)
        try:
            mirror, inherited = self._take_over(folder, there, address)
        except BaseException:
            if not folder.exists:
                with suppress(LucError):  # on failure, the source's copy goes to the trash
                    there.thaw()
            raise
        try:
            folder.unmark(BEGUN)
            if size_bytes <= mirror.size_bytes:
                self._replicate(folder, mirror, inherited)
                return mirror
            if replicated:
                write_state(folder.path, inherited)
        except BaseException:
            mirror.close()
            raise
        mirror.close()
        return self._open_grown(folder, label, size_bytes)

    def _take_over(
        self, folder: DiskFolder, there: RemoteDisk, address: str, replica: str = "", used: Sequence[int] = ()
    ) -> tuple[Mirror, State]:
        """Take over the disk `there`; return it and its replica state.

        Promotes a local replica if possible.
        """
        secondaries = self.replication.secondaries
        replica = replica if replica and secondaries.has(replica) else ""
        frozen = there.freeze(replica)
        folder.write(SOURCE, address)
        folder.write(SOURCE_HOST, frozen.node)
        self._follow(there, frozen.node, address)
        inherited, keep_as = self.replication.inherit(frozen, address, _policy(folder))
        there.keep_as = keep_as if folder.read(REPLICATED) else ""
        here = replica if frozen.in_step else ""
        if not folder.path.exists():  # else a guest has its file open
            here = next((it.id for it in frozen.replicas.replicas if it.node == self.replication.node), "")
        if here and secondaries.has(here):
            base, epoch, own = self.creator.succeed(folder, frozen)
            (folder.path / DISK).unlink(missing_ok=True)
            try:
                lacking = frozen.handover if frozen.in_step else None
                mirror = secondaries.promote(here, folder.path, base, epoch, own=own, lacking=lacking)
            except NoObject as error:
                raise OperationFailed("the copy of the disk on this host has gone") from error
            mirror.join(self._peers, there, used or frozen.handover.present)
            return mirror, inherited
        if replica:
            if not (folder.path / DISK).exists():
                (folder.path / DISK).hardlink_to(secondaries.file(replica))
            secondaries.drop(replica)  # its file goes on as that of the disk
        return self.creator.take_over(folder, frozen, there, self._settings), inherited

    def _check_latest(self, former: DiskFolder, disk: str, vm: str) -> None:
        """Raise unless the stopped disk `former` is current, and so may continue as `disk`."""
        writer = self._generations.check(vm, disk)
        # A host of an earlier release may have run the VM meanwhile, and no record shows that.
        if not token_of(writer) and not may_commit(former.name, writer, untold=former.untold):
            hint = "try again in a minute, when the older data is in the trash"
            raise Refused(f"{said(vm)} began again elsewhere: this host has older data", hint=hint)

    def _rename(self, former: DiskFolder, folder: DiskFolder, label: Label) -> None:
        """Close a stopped disk, and rename it."""
        vm = label.volume
        with self.locks.held(former.name):
            self.check_over(former)
            if former.left:
                raise Refused(f"another host has taken over the disk {former.name} of {vm}")
            if not self._is_whole(former):
                self._gather(vm, self._opened(former.name))  # its former host knows only its old name
            if former.read(SOURCE) and not self._is_whole(former):
                why = f"the disk of {vm} cannot be written on this host"
                raise OperationFailed(why, hint="luc doctor shows whether its drive is full")
            self._stop(former.name)
            self._release_source(former)
            folder.write_label(label)
            self._nvram.write(folder.name, self._nvram.read(former.name))
            folder.mark_untold(label)
            with self.renaming:
                former.path.rename(folder.path)
            folder.write_label(label)  # makes the rename durable
            self._forget(former)

    def _open_grown(self, folder: DiskFolder, label: Label, size_bytes: int) -> Mirror:
        if size_bytes > Base(folder.path, self._blobs).state.size_bytes:
            with closing(self._open(folder)) as mirror:
                self.creator.prepare(folder, mirror, label.volume, label.origin)
            Base(folder.path, self._blobs).grow(size_bytes)
        return self._open(folder)

    def _gather(self, vm: str, mirror: Mirror) -> None:
        self._gathering[vm] = mirror, mirror.elsewhere_bytes
        try:
            mirror.gather()
        finally:
            self._gathering.pop(vm, None)

    def _delete_if_fresh(self, folder: DiskFolder) -> None:
        """Delete a stopped fresh disk, now or when the store is reachable again."""
        if folder.fresh and folder.ended and not folder.left:
            try:
                with self.locks.held(folder.name):
                    self._delete(folder)
            except (LucError, OSError) as error:
                log.warning("the fresh disk %s is deleted later: %s", folder.name, error)
                self._unreported_deletions.add(folder.name)

    def _retry_deletions(self) -> None:
        for name in [*self._unreported_deletions]:
            self._unreported_deletions.discard(name)
            self._delete_if_fresh(self.folder(name))

    def _delete(self, folder: DiskFolder) -> None:
        label, left = folder.label, folder.left
        self._stop(folder.name)
        if folder.exists:
            # The former host may have the disk again, and still be needed by the next one.
            if not left and (folder.fresh or self._is_whole(folder)):
                self._release_source(folder)
            Mirror.delete(folder.path, self._blobs)
        if label and label.fresh and not left:
            self._generations.end(label.volume, folder.name)
        self._forget(folder)

    def _forget(self, folder: DiskFolder) -> None:
        """Remove what is left of a disk that has no mirror."""
        self._handovers.forget(folder)
        self._sent.discard(folder.name)
        self._withdrawn.discard(folder.name)
        self._frozen.pop(folder.name, None)
        self._leaving.pop(folder.name, None)
        shutil.rmtree(folder.path, ignore_errors=True)
        self.exports.forget(folder.name)
        self._nvram.delete(folder.name)
        folder.unmark(*MARKS)

    def _release_source(self, folder: DiskFolder) -> None:
        """Tell the host that a closed disk came from that nothing more is needed of it."""
        if source := folder.read(SOURCE):

            def release() -> None:
                with suppress(LucError):  # its own agent finds out, too
                    RemoteDisk(self.reach(source), folder.name).release()

            self._commits.submit(release)

    def _mark_replicated(self, folder: DiskFolder, owner: str, policy: Policy) -> None:
        if not owner:
            folder.unmark(REPLICATED, POLICY)
            return
        if policy != _policy(folder):
            folder.write(POLICY, msgspec.json.encode(policy).decode())
        if owner != folder.read(REPLICATED):
            folder.write(REPLICATED, owner)

    def _replicate(self, folder: DiskFolder, mirror: Mirror, inherited: State | None = None) -> None:
        """Start or stop a writable disk's replication, according to its marker."""
        if folder.ended or folder.left:
            return
        vm, _, origin = folder.read(REPLICATED).partition("\n")
        holder = Holder(self._generations, vm, folder.name, partial(self.prepare, folder.name, vm, origin))
        self.replication.replicate(folder.name, mirror, holder if vm else None, _policy(folder), inherited)

    def _open(self, folder: DiskFolder) -> Mirror:
        there = None
        if source := folder.read(SOURCE):
            state = Base(folder.path, self._blobs).state
            # A mirror releases its source. That host may have had the disk again, and be needed by the next.
            if state.elsewhere or not folder.left:
                there = RemoteDisk(self.reach(source), folder.name, state.chunk_bytes)
                self._follow(there, folder.read(SOURCE_HOST), source)
        return Mirror.open(folder.path, self._blobs, self._settings, there, self._peers)

    def _follow(self, there: RemoteDisk, node: str, address: str) -> None:
        there.locate = lambda: self.reach(self.replication.address_of(node, address))

    def _opened(self, disk: str) -> Mirror:
        """The mirror of a disk, which is served from here on if it was closed."""
        folder = self.folder(disk)
        if disk not in self._disks and folder.exists:
            with self.locks.held(disk):
                if disk not in self._disks and folder.exists:
                    self._handovers.resolve(folder)
                    mirror = self._open(folder)
                    if folder.left:
                        mirror.refuse_writes()
                    self._serve(disk, mirror)
        return self.mirror(disk)

    def _reopen(self, folder: DiskFolder) -> None:
        try:
            self._opened(folder.name)
        except (LucError, OSError) as error:
            log.error("the disk %s cannot be served: %s", folder.name, error)
            if isinstance(error, StoreAway | OSError):
                self._unread.add(folder.name)

    def _serve(self, name: str, disk: Mirror | IncomingDisk, seed: bytes = b"") -> None:
        if isinstance(disk, Mirror):
            try:
                self._replicate(self.folder(name), disk)
            except BaseException:
                with suppress(OSError):
                    disk.close()
                raise
        self._disks[name] = disk
        self.exports.add(name, disk, seed)

    def _stop(self, name: str) -> None:
        """Stop serving a disk. The caller holds its lock.

        Raises `OperationFailed` while a guest request hangs. The disk then stays served, so that its folder
        is not renamed, deleted or opened during a write.
        """
        disk = self._disks.pop(name, None)
        if disk is None:
            return
        try:
            self.exports.remove(name)
        except OperationFailed:
            self._disks[name] = disk
            self.exports.add(name, disk)
            raise
        self.replication.end(name)
        try:
            disk.close()
        except OSError as error:  # its guest got an error, and other disks are not held up
            log.error("not all of the disk %s could be kept: %s", name, error.strerror)

    def mirror(self, name: str) -> Mirror:
        mirror = mirror_of(self._disks.get(name))
        if mirror is None:
            raise UnknownObject(f"no disk {name} is on this host")
        return mirror


def _policy(folder: DiskFolder) -> Policy:
    try:
        return msgspec.json.decode(folder.read(POLICY), type=Policy)
    except msgspec.MsgspecError:
        return Policy()


def _is_ours(path: Path) -> bool:
    """Whether `path` is a disk's folder, marker file or cloud-init seed."""
    return path.is_dir() or path.suffix in (*MARKS, SEED)
