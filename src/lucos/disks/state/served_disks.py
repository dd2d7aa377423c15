"""Opens, serves, renames, closes and deletes a host's disks, and recovers them at startup."""

from __future__ import annotations

import errno
import logging
import shutil
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Lock
from weakref import WeakValueDictionary

from msgspec.structs import replace

from lucos.common.atomic_files import sync_folder
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.common.retries import Attempts, retry
from lucos.common.thread_pool import ThreadPool
from lucos.disks.guest.creation import DiskCreator
from lucos.disks.guest.folders import DiskFolder, Label, disk_names
from lucos.disks.guest.generations import Generations, display_name
from lucos.disks.guest.locks import DiskLocks
from lucos.disks.guest.vm_images import VmImages
from lucos.disks.migration.disk_transfer import Hosts, RemoteDisk
from lucos.disks.migration.handovers import Handovers
from lucos.disks.migration.incoming_disk import IncomingDisk
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.mirrors.local.layers import MirrorLocked
from lucos.disks.mirrors.seals import recording
from lucos.disks.nbd.exports import Exports
from lucos.disks.nbd.server import NbdServer
from lucos.disks.pools.layout import is_shared, name_of
from lucos.disks.pools.switch import drop_stray, recover
from lucos.disks.pools.table import PoolTable
from lucos.disks.pools.watchdog import SILENT, PoolLocks
from lucos.disks.replicas.choice import Policy, wanted_peer
from lucos.disks.replicas.primary import Primary
from lucos.disks.replicas.records import Holder
from lucos.disks.replicas.state import State, forget_state
from lucos.disks.replication.roles import HostReplicas, Replication
from lucos.disks.scrub.comparison import repair_stopped
from lucos.disks.state.guest_disk import Departure, GuestDisk
from lucos.disks.state.hydration import Hydrator
from lucos.disks.state.ownership import NotOwned, Ownership
from lucos.disks.state.record import DiskRecord, DiskState
from lucos.images.blobs import Blobs
from lucos.images.peers import Peers
from lucos.images.stores import StoreAway
from lucos.images.stores.wire import Dialler
from lucos.model.vm.volume import NAMELESS, TRASH_SUFFIX, may_commit, token_of

COMMITS_MAX = 1024
"""Limit on concurrent commits. High, because a guest stays paused until its commit has started."""
EXIT_S = 2.0
"""How long a disk waits for a killed worker of the previous service. Then it is opened in the background."""

log = logging.getLogger(__name__)

Dial = Callable[[str], Dialler]


class ServedDisks:
    """The disks that this process owns, by names that are never reused. Thread-safe."""

    def __init__(
        self,
        folder: Path,
        blobs: Blobs,
        server: NbdServer,
        address: str,
        dial: Dial,
        peers: Peers | None,
        copy_bytes_s: float,
        *,
        owned: Ownership | None = None,
        pools: PoolTable | None = None,
        replicas: HostReplicas | None = None,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.root = folder
        self.owned = owned or Ownership(others=True)
        self.pools = pools or PoolTable(folder)
        self.blobs = blobs
        self.generations = Generations(blobs)
        self.handovers = Handovers(blobs)
        self._hosts = Hosts(dial)
        self.reach = self._hosts.reach
        self.replication = Replication(
            folder,
            blobs,
            self._hosts,
            address,
            peers,
            copy_bytes_s,
            self._move_to_trash,
            self.pools,
            replicas,
        )
        self.images = VmImages(blobs, self.generations)
        self.nvram = self.images.nvram
        self.creator = DiskCreator(blobs, self.generations, peers, self.replication.recovery.recover)
        self.exports = Exports(folder, server)
        self.address = address
        self.mirror_settings = MirrorSettings(copy_bytes_s=copy_bytes_s)
        self.peers = peers
        self.locks = DiskLocks()
        self.renaming = PoolLocks()
        """Held while a disk is renamed."""
        self._known: dict[str, GuestDisk] = {}
        self._referenced = WeakValueDictionary[str, GuestDisk]()
        """Gives all threads the same object for a name, even before the disk exists."""
        self._lookup = Lock()
        self._background = ThreadPool(COMMITS_MAX, "commit")
        self._sweep: Future[None] | None = None
        for name in filter(self.owned.__contains__, disk_names(folder)):
            self._recover_at_start(self._known.setdefault(name, self.folder(name)))
        self.sweep_soon()
        self._hydrator = Hydrator(blobs, self.all, self._writable)

    def close(self) -> None:
        self._hydrator.close()
        self.locks.close()
        self._background.shutdown()
        for disk in [each.name for each in self.all() if each.served]:
            with self.locks.held(disk), suppress(OperationFailed):  # it is opened as after a crash
                self.stop(disk)
        self.replication.close()
        self._hosts.close()

    def folder(self, disk: str) -> GuestDisk:
        """The disk of that name, which need not exist. Raises `NotOwned`."""
        with self._lookup:
            if disk not in self.owned:
                raise NotOwned(disk)
            return self._referenced.get(disk) or self._referenced.setdefault(disk, GuestDisk(self.root, disk))

    def adopt(self, disk: str, reopen: bool = False) -> None:
        """Own a disk that no other process owns any more."""
        if disk in self.owned:
            return
        self.owned.change(disk, owned=True)
        if (folder := self.folder(disk)).has_files:
            self._recover_at_start(self._known.setdefault(disk, folder))
            if reopen and folder.exists:
                self.reopen(folder)

    def disown(self, disk: str) -> bool:
        """Close a disk and leave it to another process. Returns whether it was open."""
        with self.locks.held(disk):
            folder = self.folder(disk)
            folder.persist()
            was_open = folder.served is not None
            self.stop(disk)
            with self._lookup:
                folder.disowned = True
                self.owned.change(disk, owned=False)
                self._known.pop(disk, None)
                self._referenced.pop(disk, None)
            return was_open

    def is_resting(self, disk: str) -> bool:
        """Whether a disk is deleted, or is stopped with no work that closing it would abort. No I/O."""
        if (folder := self._known.get(disk)) is None:
            return True
        mirror, primary = folder.mirror, self.replication.primaries.get(disk)
        if folder.known_state not in (DiskState.STOPPED, DiskState.STOPPED_WITHDRAWN) or folder.checkpoint:
            return False
        return not (primary and (primary.risk or primary.seals_under_way)) and (
            mirror.whole and not mirror.local.layers.chain.linked if mirror else not folder.served
        )

    def all(self) -> list[GuestDisk]:
        return [*self._known.values()]

    def mirrors(self) -> list[Mirror]:
        return [mirror for disk in self.all() if (mirror := disk.mirror)]

    def served(self, disk: str) -> Mirror | IncomingDisk | None:
        return self.folder(disk).served

    def mirror(self, name: str) -> Mirror:
        mirror = self.folder(name).mirror
        if mirror is None:
            raise UnknownObject(f"no disk {name} is on this host")
        return mirror

    def is_whole(self, folder: GuestDisk) -> bool:
        try:
            return not Base(folder.path, self.blobs).state.elsewhere
        except (LucError, OSError):
            return False

    def check_new(self, folder: GuestDisk) -> None:
        if folder.exists or folder.served:
            raise AlreadyExists(f"there is a disk {folder.name} on this host already")

    def check_over(self, folder: DiskFolder) -> None:
        """Raise unless the disk is here, and takes no more writes."""
        if not folder.exists:
            raise UnknownObject(f"no disk {folder.name} is on this host")
        if not folder.ended and not folder.left:
            raise Refused(f"the disk {folder.name} is in use", hint="luc disk ls shows which VM has it")

    def check_answers(self, folder: DiskFolder) -> None:
        """Raise instead of blocking on a hung pool."""
        if (key := folder.record.pool) and self.pools.hangs(key):
            raise OperationFailed(f"the pool {name_of(key)} {SILENT}", hint="luc pool ls shows the pools")

    def check_writable(self, folder: GuestDisk) -> None:
        """Raise `LucError` if the disk's drive is read-only, so that no migration from or to it begins."""
        self.pools.check(folder.record.pool)
        try:
            for root in {self.root, folder.path.parent}:
                tempfile.TemporaryFile(dir=root).close()
        except OSError as error:
            why = f"its disk cannot be handed over, as {root} takes no writes ({error.strerror})"
            raise OperationFailed(why, hint="luc doctor --all says what to do") from error

    def check_latest(self, former: GuestDisk, disk: str, vm: str) -> None:
        """Raise unless the stopped disk `former` is current, and so may continue as `disk`."""
        writer = self.generations.check(vm, disk)
        # A host of an earlier release may have run the VM meanwhile, and no record shows that.
        if not token_of(writer) and not may_commit(former.name, writer, untold=former.untold):
            hint = "try again in a minute, when the older data is in the trash"
            raise Refused(f"{display_name(vm)} began again elsewhere: this host has older data", hint=hint)

    @contextmanager
    def creating(self, folder: GuestDisk, record: DiskRecord) -> Iterator[None]:
        """Write a new disk's record, and delete it again unless the block creates or serves the disk."""
        with self.locks.held(folder.name):
            self.check_new(folder)
            self._known[folder.name], folder.retry = folder, None
            try:
                folder.create(record)
                self.pools.check(record.pool)
                yield
            finally:
                self.forget_if_gone(folder)

    def forget_if_gone(self, folder: GuestDisk) -> None:
        with self.locks.held(folder.name):
            if not (folder.exists or folder.served or folder.retry):
                self.forget(folder)

    def open(self, folder: GuestDisk) -> Mirror:
        self.pools.check(folder.record.pool)
        recover(folder, self.blobs, in_use=not (folder.ended or folder.left))
        there = None
        if source := folder.record.source:
            state = Base(folder.path, self.blobs).state
            # A mirror releases its source. That host may have had the disk again, and be needed by the next.
            if state.elsewhere or not folder.left:
                there = RemoteDisk(self.reach(source), folder.name, state.chunk_bytes)
                self.follow(there, folder)
        return Mirror.open(folder.path, self.blobs, self.mirror_settings, there, self.peers)

    def follow(self, there: RemoteDisk, folder: GuestDisk) -> None:
        node, address = folder.record.source_host, folder.record.source
        there.seals = partial(_seals_received, folder)
        there.locate = lambda: self.reach(self.replication.address_of(node, address))

    def opened(self, disk: str) -> Mirror:
        """The mirror of a disk, which is served from here on if it was closed."""
        folder = self.folder(disk)
        if not folder.served and folder.exists:
            with self.locks.held(disk):
                if not folder.served and folder.exists:
                    self.handovers.resolve(folder)
                    mirror = self.open(folder)
                    if folder.left:
                        mirror.refuse_writes()
                    self.serve(disk, mirror)
        return self.mirror(disk)

    def serve(self, name: str, disk: Mirror | IncomingDisk, seed: bytes = b"") -> None:
        folder = self._known[name] = self.folder(name)
        if isinstance(disk, Mirror):
            if folder.ended and folder.record.owner and not disk.local.repair:
                disk.local.repair = partial(repair_stopped, folder, disk, self.replication)
            try:
                self.apply_replication(folder, disk)
            except BaseException:
                with suppress(OSError):
                    disk.close()
                raise
        folder.served = disk
        self.exports.add(name, disk, seed)

    def apply_replication(self, folder: GuestDisk, mirror: Mirror, inherited: State | None = None) -> None:
        """Start or stop a writable disk's replication, according to its record."""
        if folder.ended or folder.left:
            return
        vm, _, origin = folder.record.owner.partition("\n")
        holder = Holder(self.generations, vm, folder.name, partial(self.prepare, folder.name, vm, origin))
        self.replication.replicate(
            folder.name, mirror, holder if vm else None, folder.record.policy, inherited
        )
        if inherited and not vm and (left := [it for it in inherited.replicas if it.awaited]):
            self._update(folder, mirror, State((replace(left[0], asynchronous=True),), closed=True))

    def _update(
        self, folder: GuestDisk, mirror: Mirror, inherited: State | None = None, host: str = ""
    ) -> None:
        disk, finished = folder.name, partial(self._end_update_soon, folder.name)
        policy = replace(folder.record.policy, host=host)
        self.replication.update(disk, mirror, self._holder(disk), policy, finished, inherited)

    def replicate_stopped(self, disk: str) -> Primary | None:
        """Resume a stopped disk's replication, unless another disk has become the volume's writer."""
        record = self.folder(disk).record
        if not record.owner or self.generations.writer(record.volume) != disk:
            if disk in self.replication.primaries:
                self.stop(disk)
            return None
        self.replication.replicate(disk, self.opened(disk), self._holder(disk), record.policy)
        return self.replication.primaries[disk]

    def _holder(self, disk: str) -> Holder:
        record = self.folder(disk).record
        return Holder(
            self.generations, record.volume, disk, partial(self.prepare, disk, record.volume, record.origin)
        )

    def _writable(self, folder: GuestDisk) -> Mirror | None:
        """The mirror of a volume's current disk, if it takes writes and its replica gets them."""
        name, record = folder.name, folder.record
        if folder.left or name in self.locks.uploads():
            return None
        if folder.ended:
            if self.generations.writer(record.volume) != name:
                return None
            with self.locks.held(name):
                # An unclaimed disk may be on offer to another host.
                if self.locks.closed or folder.left or folder.record.unclaimed:
                    return None
                if not self.opened(name).is_writable:
                    self.stop(name)
                self.replicate_stopped(name)
        mirror, primary = folder.mirror, self.replication.primaries.get(name)
        if not (mirror and mirror.whole) or (folder.record.owner and not primary):
            return None
        self.prepare(name, record.volume, record.origin, mirror)
        return mirror

    def repair(self, disk: str, other_site: bool = False, host: str = "", image: str = "") -> None:
        """See `actors.disks.RepairDisk`."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            if image:
                self._replicate_trashed(folder, image, host)
                return
            if not (folder.record.owner or folder.left):
                mirror = self._prepare_copy(folder)
                if not (folder.ended or is_shared(folder.record.pool)):
                    self._update(folder, mirror, host=host)
                    return
                self._make_replicated(folder, mirror)
                if not (folder.ended or host):
                    return
            elif folder.untold and folder.ended and not folder.left:  # renamed for a takeover that failed
                self.generations.claim(folder.record.volume, disk, untold=True, fresh=False, same=True)
                folder.update(unclaimed="")
            if host:
                self._replicate_to(folder, host)
                return
            self.check_over(folder)
            if other_site:
                folder.update(policy=replace(folder.record.policy, other_site=True))
            if folder.left or not self.replicate_stopped(disk):
                raise Refused(f"the disk {disk} is no longer that of {folder.record.volume}")

    def _make_replicated(self, folder: GuestDisk, mirror: Mirror) -> None:
        primary = self.replication.primaries.get(folder.name)
        if primary and primary.is_migrating and not folder.ended:  # its next host would not know
            raise OperationFailed("it is migrating")
        self.replication.detach(folder.name)
        folder.update(owner=f"{folder.record.volume}\n{folder.record.origin}")
        self.apply_replication(folder, mirror)

    def _replicate_to(self, folder: GuestDisk, host: str) -> None:
        if not folder.exists or folder.left or not folder.record.owner:
            raise Refused(f"no replicated disk {folder.name} is on this host")
        self.generations.require(folder.record.volume, folder.name)
        policy = replace(folder.record.policy, host=host)
        peer = wanted_peer(self.replication.nearest(), self.replication.site, policy)
        folder.update(policy=policy)
        if folder.ended:
            self.replicate_stopped(folder.name)
        else:
            self.apply_replication(folder, self.mirror(folder.name))
        if primary := self.replication.primaries.get(folder.name):
            primary.replicate_to(peer)

    def _replicate_trashed(self, folder: GuestDisk, image: str, host: str) -> None:
        disk, policy = folder.name, Policy(pool=folder.record.policy.pool, host=host)
        if folder.left or not (folder.ended and folder.exists and image.endswith(TRASH_SUFFIX)):
            raise Refused(f"the disk {disk} is not in the trash of this host")
        peer = wanted_peer(self.replication.nearest(), self.replication.site, policy)
        if self.generations.writer(image) != disk:
            self.stop(disk)
            with recording():
                forget_state(folder.path)
            self.generations.forget(image)
            self.generations.begin(image, disk)
        mirror = self.opened(disk)
        if disk not in self.replication.primaries:
            self.creator.set_aside(mirror, image, folder.label or Label(image))
            if files := self.nvram.read(disk):
                self.nvram.adopt(files, mirror.base)
        self.replication.replicate(
            disk, mirror, Holder(self.generations, image, disk, lambda _: None), policy
        )
        self.replication.primaries[disk].replicate_to(peer)

    def _prepare_copy(self, folder: GuestDisk) -> Mirror:
        disk, volume = folder.name, folder.record.volume
        if not self.replication.nearest():
            kind = Unreachable if self.blobs.records.apart else Refused  # an external store is a second copy
            raise kind("no other host answers")
        mirror = self.opened(disk)
        self.creator.claim(folder, volume)
        self.creator.leave_replica_behind(folder, volume)
        self.nvram.save(disk, volume, partial(self._holder(disk).prepare, mirror))
        with recording():
            self.replication.adopt(volume, mirror)
        return mirror

    def _end_update_soon(self, disk: str) -> None:
        """Called by the primary's thread, which the end waits for."""
        primary = self.replication.primaries.get(disk)

        def end() -> None:
            with self.locks.held(disk):
                if primary and self.replication.primaries.get(disk) is primary and not primary.is_migrating:
                    self.replication.end_update(disk)

        if primary:
            with suppress(RuntimeError):  # the service is closing
                self._background.submit(end)

    def prepare(self, disk: str, vm: str, origin: str, mirror: Mirror | None = None) -> None:
        """Have checkpoints of the disk be versions of the image named after the VM.

        `origin` is the image that the VM booted from, which tells how to boot its checkpoints. Raises
        `Refused` when the VM was started again since.
        """
        if self.folder(disk).left:  # it would take the image from the new host
            raise UnknownObject(f"the disk {disk} has left this host")
        self.creator.prepare(self.folder(disk), mirror or self.mirror(disk), vm, origin)

    def stop(self, name: str) -> None:
        """Stop serving a disk. The caller holds its lock.

        Raises `OperationFailed` while a guest request hangs. The disk then stays served, so that its folder
        is not renamed, deleted or opened during a write.
        """
        folder = self.folder(name)
        if folder.served:
            self.check_answers(folder)
        disk, folder.served = folder.served, None
        if disk is None:
            return
        try:
            self.exports.remove(name)
        except OperationFailed:
            folder.served = disk
            self.exports.add(name, disk)
            raise
        self.replication.end(name)
        try:
            disk.close()
        except OSError as error:  # its guest got an error, and other disks are not held up
            log.error("not all of the disk %s could be kept: %s", name, error.strerror)
            if is_shared(folder.record.pool) and error.errno not in (errno.ENOSPC, errno.EDQUOT):
                folder.update(pool_was_lost=True, best_effort=True)

    def rename(self, former: GuestDisk, folder: GuestDisk, label: Label) -> None:
        """Close a stopped disk, and rename it."""
        self.check_answers(former)
        vm = label.volume
        with self.locks.held(former.name):
            self.check_over(former)
            if former.left:
                raise Refused(f"another host has taken over the disk {former.name} of {vm}")
            self.pools.check(former.record.pool)
            if not self.is_whole(former):
                self._gather(vm, former)  # its former host knows only its old name
            if former.record.source and not self.is_whole(former):
                why = f"the disk of {vm} cannot be written on this host"
                raise OperationFailed(why, hint="luc doctor shows whether its drive is full")
            self.stop(former.name)
            self.release_source(former)
            self.nvram.write(folder.name, self.nvram.read(former.name))
            folder.mark_untold(label)
            recover(former, self.blobs)
            folder.update(pool=former.record.pool)
            with self.renaming[folder.record.pool]:
                former.path.rename(folder.path)
            sync_folder(folder.path.parent)
            self.forget(former)

    def _gather(self, vm: str, folder: GuestDisk) -> None:
        mirror = self.opened(folder.name)
        folder.awaited_by = vm, mirror.elsewhere_bytes
        try:
            mirror.gather()
        finally:
            folder.awaited_by = None

    def end(self, disk: str, vm: str = "", image: str = "") -> None:
        """Record that the VM, booted from `image`, has stopped. Only a `fresh` disk is deleted."""
        folder = self.folder(disk)
        self.discard_incoming(disk)  # if it never came
        if not folder.exists:
            return
        if not folder.ended:
            folder.apply("stop", label_hint="" if folder.label else f"{vm}\n{image}")
        self._delete_if_fresh(folder)

    def shut(self, disk: str) -> None:
        """Mark a disk as stopped and abort its upload. Stop serving it unless it is still being copied."""
        folder = self.folder(disk)
        with self.locks.held(disk):
            if folder.exists:
                self.end(disk)
            mirror = folder.mirror
            if mirror and mirror.whole and not folder.left:
                self.stop(disk)
                self.release_source(folder)
                if folder.is_linked:
                    self.reopen(folder)

    def drop(self, disk: str, left: bool = False, *, copied: frozenset[str] = frozenset()) -> None:
        """Delete a stopped, handed-over or incoming disk; with `left`, only a handed-over disk.

        It must have no lasting seals, except those `copied` to another host.
        """
        folder = self.folder(disk)

        def check() -> None:
            if left and not folder.left and (folder.exists or folder.served):
                raise Refused(f"no other host has taken over the disk {disk}")
            if any(not (seal.temporary or seal.id in copied) for seal in folder.seals.values()):
                hint = "its host uploads them; luc checkpoint rm deletes one"
                raise Refused(f"the disk {disk} has checkpoints", hint=hint)

        self.check_answers(folder)
        check()  # before its upload is aborted
        with self.locks.held(disk):
            check()
            self.discard_incoming(disk)
            if folder.exists:
                self.check_over(folder)
                self.delete(folder)

    def discard_incoming(self, disk: str, meeting: str = "") -> None:
        """Discard an incoming disk, unless it was taken over already or has another `meeting`."""

        def is_meant() -> bool:
            found = self.served(disk)
            # The request may be a delayed one for an earlier attempt.
            return isinstance(found, IncomingDisk) and not found.mirror and meeting in ("", found.meeting)

        if is_meant():
            with self.locks.held(disk):
                if is_meant():
                    self.stop(disk)
                    shutil.rmtree(self.folder(disk).path, ignore_errors=bool(self.folder(disk).record.pool))
                    self.forget(self.folder(disk))

    def delete(self, folder: GuestDisk) -> None:
        label, left = folder.label, folder.left
        self.stop(folder.name)
        if folder.exists and not self.pools.is_removed(folder.record.pool):
            self.pools.check(folder.record.pool)
            drop_stray(folder)
            # The former host may have the disk again, and still be needed by the next one.
            if not left and (folder.fresh or self.is_whole(folder)):
                self.release_source(folder)
            Mirror.delete(folder.path, self.blobs)
        if label and label.fresh and not left:
            self.generations.end(label.volume, folder.name)
        self.forget(folder)

    def forget(self, folder: GuestDisk) -> None:
        """Remove what is left of a disk that has no mirror."""
        self.handovers.forget(folder)
        folder.departure, folder.retry = Departure(), None
        shutil.rmtree(folder.path, ignore_errors=True)
        self.exports.forget(folder.name)
        self.nvram.delete(folder.name)
        folder.delete_record()
        if folder.checkpoint is None:  # else its result is still to be fetched
            self._known.pop(folder.name, None)

    def release_source(self, folder: GuestDisk) -> None:
        """Tell the host that a closed disk came from that nothing more is needed of it."""
        if source := folder.record.source:
            seals = _seals_received(folder)

            def release() -> None:
                with suppress(LucError):  # its own agent finds out, too
                    there = RemoteDisk(self.reach(source), folder.name)
                    there.seals = lambda: seals
                    there.release()

            self._background.submit(release)

    def _delete_if_fresh(self, folder: GuestDisk) -> None:
        """Delete a stopped fresh disk, now or when the store is reachable again."""
        if folder.fresh and folder.ended and not folder.left:
            try:
                self.check_answers(folder)
                with self.locks.held(folder.name):
                    self.delete(folder)
            except (LucError, OSError) as error:
                log.warning("the fresh disk %s is deleted later: %s", folder.name, error)
                folder.retry = "delete"

    def _move_to_trash(self, replica: str) -> None:
        """Turn a replica into a stopped disk without a VM, which then appears in this host's inventory."""
        folder, secondaries = self.folder(f"replica-{replica}"), self.replication.secondaries
        with self.locks.held(folder.name):
            record = secondaries.in_place(replica, Label(NAMELESS).record(state=DiskState.STOPPED))
            with self.creating(folder, record):
                base = secondaries.base(replica)
                mirror = secondaries.promote(replica, folder.path, base, base.epoch, own=False)
            with closing(mirror), suppress(UnknownObject):  # the registry has lost its base, too
                mirror.settle()

    def _recover_at_start(self, folder: GuestDisk) -> None:
        """At startup, recover a disk from the state that the previous process left."""
        folder.departure.in_doubt = bool(folder.record.offer) and not folder.left
        if self.pools.problem(folder.record.pool):
            folder.update(pool_was_lost=True, best_effort=True)
        else:
            with suppress(OSError):  # it is done before the disk is opened
                drop_stray(folder)
        if folder.ended and folder.fresh and not folder.left:
            folder.retry = "delete"
        elif not folder.exists:  # it never came, or is gone
            with suppress(OSError):  # a read-only drive
                self.forget(folder)
        elif not folder.ended or folder.left or not self.is_whole(folder) or folder.is_linked:
            self.reopen(folder)

    def reopen(self, folder: GuestDisk) -> None:
        folder.retry = "open" if self.pools.problem(folder.record.pool) else None
        if folder.retry:
            return
        try:
            retry(partial(self.opened, folder.name), MirrorLocked, Attempts(0.02, EXIT_S))
        except (LucError, OSError) as error:
            log.error("the disk %s cannot be served: %s", folder.name, error)
            if isinstance(error, StoreAway | OSError | MirrorLocked):
                folder.retry = "open"

    def resolve_handovers(self) -> None:
        """Find out whether the disks of interrupted migrations were handed over. Raises `StoreFailed`."""
        for folder in self.all():
            self.handovers.resolve(folder)

    def catch_up(self) -> None:
        """After a store outage, write the pending records and reopen the disks that needed the store."""
        for folder in self.all():
            with suppress(OSError):  # the drive is still full or read-only
                folder.persist()
        for mirror in self.mirrors():
            if not mirror.own:
                try:
                    mirror.settle()
                except UnknownObject as error:  # what others wait for is not held up by this
                    log.error("a disk cannot be kept: its image was removed: %s", error)
        for folder in self.all():
            if folder.retry == "open":
                self.reopen(folder)
        self._retry_deletions()

    def sweep_soon(self) -> None:
        """Try again, in the background, to delete the fresh disks that have ended."""
        due = any(folder.retry == "delete" for folder in self.all())
        if due and (self._sweep is None or self._sweep.done()):
            self._sweep = self._background.submit(self._retry_deletions)

    def _retry_deletions(self) -> None:
        for folder in self.all():
            if folder.retry == "delete":
                folder.retry = None
                self._delete_if_fresh(folder)


def _seals_received(folder: GuestDisk) -> frozenset[str]:
    with suppress(LucError, OSError):  # then the source keeps its seals
        return folder.record.source_seals & read_chain(folder.path).lasting
    return frozenset()
