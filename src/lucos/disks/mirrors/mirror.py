"""A mirror: the disk of a guest, made of a version in the store and of what was fetched and modified here."""

from __future__ import annotations

import errno
import logging
import os
import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, islice, takewhile
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Self

import msgspec

from lucos.actors.boot import boot_id
from lucos.common.errors import AlreadyExists, InputError, LucError, OperationFailed, Refused
from lucos.disks.mirrors import boot_profile
from lucos.disks.mirrors.base import FILE, UNSURE, Base, MirrorState, note_stray_pins, write_state
from lucos.disks.mirrors.commit_instant import Instant
from lucos.disks.mirrors.fetcher import RETRY_S, Plan
from lucos.disks.mirrors.handover import LISTED_MAX, Handover, Source, pack
from lucos.disks.mirrors.lazy_disk import LazyDisk
from lucos.disks.mirrors.local.activity_log import HOT
from lucos.disks.mirrors.local.chain import CHAIN, Seal
from lucos.disks.mirrors.local.copy import DISK, LocalCopy
from lucos.disks.mirrors.local.layers import lock_mirror, open_lock
from lucos.disks.mirrors.local.masks import CLEAN, DIRTY, ELSEWHERE, FROZEN, LOST, TAKEN, WHOLE
from lucos.disks.mirrors.lost_base import REBUILT, REBUILT_NOTE, Overwritten, rebuild_base
from lucos.disks.mirrors.pins import note_holder, pins_held
from lucos.disks.mirrors.revert import Revert
from lucos.disks.mirrors.seal_transfer import SealSource, SealTransfer
from lucos.disks.mirrors.seals import Seals, recording
from lucos.disks.mirrors.transfer import PAUSE_S, Transfer
from lucos.images.blobs import Blobs, Snapshot, Version
from lucos.images.blobs.chunks import check_codec, digest, zeros_digest
from lucos.images.blobs.chunks import pack as pack_chunk
from lucos.images.blobs.fetched import Changes
from lucos.images.blobs.maintenance.lost_nodes import has_lost_nodes
from lucos.images.peers import Peers
from lucos.images.stores.base import Data, StoreFailed
from lucos.images.stores.outages import patiently, retried

_RESTORE = "luc checkpoint restore goes back to a checkpoint of its VE"
_CHECKED_CHUNKS = 64

log = logging.getLogger(__name__)


class MirrorSettings(msgspec.Struct, frozen=True):
    """`fill_bytes_s` is the rate at which missing chunks are fetched in the background; 0 disables that.

    With `learn`, a new mirror prefetches by its image's boot profile, and updates the profile. `copy_bytes_s`
    limits the copy from a migration source; 0 for no limit. Without `merge`, see `Seals.begin_merging`.
    """

    fill_bytes_s: int = 0
    learn: bool = True
    copy_bytes_s: float = 0.0
    merge: bool = True


DEFAULTS = MirrorSettings()


class Mirror(LazyDisk):
    """A `Disk` in a folder of its own, which one process at a time has open.

    What is missing comes from the base version; what is modified stays here until `commit` publishes it.
    """

    def __init__(
        self, folder: Path, blobs: Blobs, settings: MirrorSettings, source: Source | None, peers: Peers | None
    ) -> None:
        """Use `create` or `open`."""
        self._folder = folder
        self._blobs = blobs
        self._base = Base(folder, blobs)
        self._source = source
        self._peers = peers
        self._changing = Lock()
        self._copying = Lock()
        self._copy_bytes_s = settings.copy_bytes_s
        self._abort = Event()
        self.upload: tuple[int, int] | None = None  # of the commit under way: bytes sent, and in all
        self.waiting = ""  # see `outages.Tell`
        self.pull_error: OSError | LucError | None = None  # why nothing comes from `source` now
        self._watch: boot_profile.Watch | None = None
        state = self._base.state
        super().__init__(LocalCopy(folder, state.size_bytes, state.chunk_bytes))
        try:
            self._resume()
        except BaseException:
            self._local.close()
            raise
        self.seals = Seals(self._local, self._unflushed, self._visitors, self._base, blobs)
        if not settings.merge:
            self.seals.end_merging()
        self.seals.resume()
        self._puller = Thread(target=self._pull, args=(source,), name="pull", daemon=True)
        if source is not None:
            self._puller.start()
        self._offering = Thread(target=self._offer, name="offer", daemon=True)
        if settings.fill_bytes_s:
            self._fetcher.plan(Plan(self._missing_chunks(), settings.fill_bytes_s))

    @classmethod
    def open(
        cls,
        folder: Path,
        blobs: Blobs,
        settings: MirrorSettings = DEFAULTS,
        source: Source | None = None,
        peers: Peers | None = None,
    ) -> Self:
        """Open the mirror in `folder`, recovering from a crash if necessary.

        `source` is the migration source, if it still has chunks of the disk. With `peers`, hosts read chunks
        from each other instead of the store.
        """
        mirror = cls(folder, blobs, settings, source, peers)
        if peers is not None:
            mirror._offering.start()
        return mirror

    @classmethod
    def create(
        cls,
        folder: Path,
        blobs: Blobs,
        snapshot: Snapshot,
        settings: MirrorSettings = DEFAULTS,
        *,
        epoch: int = 0,
        handover: Handover | None = None,
        source: Source | None = None,
        peers: Peers | None = None,
        own: bool = True,
        unnamed: bool = False,
        pinned_as: str = "",
        fill: Callable[[Path], None] | None = None,
    ) -> Self:
        """Create a mirror of a version, which is pinned against garbage collection until `delete`.

        Without `own`, the store is not contacted, and the mirror has no blob of its own: see `settle`. With
        `handover`, it continues another host's frozen mirror. `snapshot` then has the content of that
        mirror's base, and modified chunks come from `source`. For `unnamed`, see `Blobs.pin_unnamed`.
        `pinned_as` is the mirror's id, if the caller has made the pin. `fill` adds layers.
        """
        if not snapshot.size_bytes:
            raise InputError(f"blob {snapshot.blob} is empty: no disk can be made of it")
        if handover and (handover.size_bytes, handover.chunk_bytes) != (
            snapshot.size_bytes,
            snapshot.chunk_bytes,
        ):
            raise InputError(f"version {snapshot.number} of blob {snapshot.blob} is not what was handed over")
        if (folder / FILE).exists():
            raise AlreadyExists(f"there is a mirror in {folder} already")
        folder.mkdir(parents=True, exist_ok=True)
        for path in folder.iterdir():
            # Left by an unfinished mirror. Without these files, the disk file's content is ignored.
            if path.name != DISK or path.stat().st_nlink > 1:  # a clone may read it
                path.unlink()
        if fill:
            fill(folder)
        state = MirrorState(
            id=pinned_as or uuid.uuid4().hex[:16],
            blob=snapshot.blob,
            number=snapshot.number,
            size_bytes=snapshot.size_bytes,
            chunk_bytes=snapshot.chunk_bytes,
            epoch=epoch,
            elsewhere=handover.modified if handover else [],
            elsewhere_bitmap=handover.bitmap if handover else b"",
            version=snapshot.version,
            own=own,
        )
        if unnamed and not pinned_as:
            blobs.pin_unnamed(state.id, snapshot.version)
        elif own and not pinned_as:
            blobs.pin(state.id, state.blob, state.number)
        write_state(folder, state)
        mirror = cls(folder, blobs, settings, source, peers)
        if handover is not None:
            mirror._fetcher.plan(Plan(iter(handover.present)))
        elif settings.learn:
            mirror._learn(snapshot.version)
        return mirror

    @staticmethod
    def delete(folder: Path, blobs: Blobs) -> None:
        """Remove a mirror, with all that was not committed. Raises `Refused` when somebody has it open."""
        pins = pins_held(folder, blobs)
        with ExitStack() as files:
            files.callback(os.close, locked := open_lock(folder))
            lock_mirror(locked, folder)
            if pins:
                blobs.records.delete(pins)
            (folder / FILE).unlink()  # first, so that nobody takes the rest for a mirror
        shutil.rmtree(folder)  # NFS cannot delete a folder with an open file
        if pins:
            with suppress(StoreFailed):  # `renew_pins` may have come between
                blobs.records.delete(pins)
            blobs.freed()

    @staticmethod
    def disown(folder: Path, blobs: Blobs, size_bytes: int) -> None:
        """Release a closed mirror's pins, and grow it to at least `size_bytes`."""
        state = Base(folder, blobs).state
        if pins := pins_held(folder, blobs):
            blobs.records.delete(pins)
            blobs.freed()
        if state.own or state.size_bytes < size_bytes:
            state.own, state.size_bytes = False, max(state.size_bytes, size_bytes)
            write_state(folder, state)

    @property
    def id(self) -> str:
        return self._base.state.id

    @property
    def local(self) -> LocalCopy:
        """The local copy, for replication and migration."""
        return self._local

    @contextmanager
    def steady(self) -> Iterator[bool]:
        """Yield True and block commits, or yield False if a commit is running."""
        free = self._changing.acquire(blocking=False)
        try:
            yield free
        finally:
            if free:
                self._changing.release()

    @property
    def modified_bytes(self) -> int:
        """How much was modified since the last commit, in whole chunks."""
        return self._masks.count(DIRTY) * self._local.chunk_bytes

    def gather(self) -> None:
        """Wait for what was modified on the host this disk came from: a commit needs it all."""
        with self._changing:
            self._bring_modified()
            if not self.whole:
                with suppress(OSError):  # `_pull` tries again
                    self._note_whole()

    def commit(
        self,
        note: str = "",
        epoch: int | None = None,
        marked: Callable[[], object] | None = None,
        *,
        interim: bool = False,
    ) -> Version:
        """Publish a crash-consistent version while the guest keeps writing. Returns the base if unchanged.

        `marked` is called right after the version's instant, and forces a version even without changes.
        `epoch` is the lease under which the disk is held; it defaults to the mirror's last. Raises `Refused`
        if a later epoch holds the disk, or another writer changed the blob. A failure changes nothing, so the
        call can be retried.
        """
        with self._changing:
            self._bring_modified()
            if not self.own:
                self._clone()
            self._base.catch_up()
            self._unflushed.require_whole()
            unchanged = marked is None and next(self._masks.having(DIRTY), None) is None
            unchanged &= not self.base.data_in
            if unchanged and (interim or not has_lost_nodes(self._blobs, self.base)):
                return self.base
            epoch = self.epoch if epoch is None else epoch
            with self._blobs.protecting():
                try:
                    return self._publish(note, epoch, marked, interim)
                except Overwritten as error:
                    if marked is None:
                        return self._publish(note, epoch, None, interim, error.rebuilt)
                    self._publish(REBUILT_NOTE, epoch, None, True, error.rebuilt)
                    raise OperationFailed(REBUILT, hint="try again") from None

    def seal(
        self, seal: str, *, temporary: bool = False, sealed: Callable[[Seal, bytes], object] | None = None
    ) -> None:
        """Durably keep the disk as it is now, without copying data. Idempotent. Raises `LucError`.

        `sealed` gets the seal and the bitmap of its modified chunks, before the next write.
        """
        with self._changing:
            self._check_open()
            if not self.own:
                self._clone()
            with recording():
                if not self.whole:
                    self._bring_modified()
                    self._note_whole()
                self._unflushed.require_whole()
                self.seals.add(Seal(seal, self.base, temporary), self._modified_bitmap, sealed)

    def plan_revert(self, seal: str) -> Revert:
        """Changes nothing. Raises `LucError`."""
        self.gather()
        with self._changing, recording():
            # A revert that is on record must end, so `refuse_damaged` comes before that record.
            return Revert(self, self._local, self._base.snapshot(), self.seals.open(seal, accept_damage=True))

    def revert(self, seal: str, progress: Callable[[int, int], object] = lambda *_: None) -> None:
        """Durably give the disk a seal's content, with zeros where it has grown since. All seals stay.

        No guest may write. After a `LucError` or a crash the disk is inconsistent, until a call succeeds.
        `progress` gets the bytes done, and in all.
        """

        def report(done_bytes: int, all_bytes: int) -> None:
            self._check_wanted()
            progress(done_bytes, all_bytes)

        with recording():
            self.plan_revert(seal).run(report)

    def _modified_bitmap(self) -> bytes:
        return pack(self._states[:].ljust(self.base.chunks, b"\0"))  # the blob may have grown

    def refill_store(self) -> None:
        """Store the chunks of the base of which only this mirror has a readable copy.

        A commit sends only modified chunks, but the store may have lost others since.
        """
        with patiently(self._note_waiting):
            self._refill_store()

    def _refill_store(self) -> None:
        if self._blobs.is_in_backup(self.base):
            return
        providers, base, clean = self._blobs.providers, self._base.snapshot(), self._masks.kept_clean()
        while batch := [*islice(clean, _CHECKED_CHUNKS)]:
            self._check_wanted()
            refs = {chunk: ref for chunk in batch if (ref := base.refs(chunk, 1)[0])}
            copies, lost = providers.count_copies([ref.key for ref in refs.values()]), []
            for chunk, ref in refs.items():
                if not copies[ref.key]:
                    data = self.read_surely(chunk * base.chunk_bytes, self._local.size(chunk))
                    if digest(data) == ref.hash:
                        lost.append((ref, pack_chunk(data, ref.codec)[1]))
            if lost:
                providers.store(lost)

    @contextmanager
    def abortable(self, abort: Event) -> Iterator[None]:
        """Within this context, `gather` and `commit` fail once `abort` is set."""
        self._abort = abort
        try:
            yield
        finally:
            self._abort = Event()

    def clone(self) -> str:
        """Base the mirror on a clone of its blob, with all that was modified here; the clone's id."""
        with self._changing:
            return self._clone()

    def settle(self) -> None:
        """Give the mirror its own blob after a store outage. Required before the first commit."""
        if self.own:  # without waiting for a commit, which may take hours
            return
        with self._changing:
            if not self.own and not self._closing.is_set():
                self._clone()

    @property
    def own(self) -> bool:
        """Whether the mirror has its own blob."""
        return self._base.state.own

    @property
    def whole(self) -> bool:
        """Whether all chunks modified on the migration source are durable on this host."""
        return not self._base.state.elsewhere

    @property
    def elsewhere_bytes(self) -> int:
        """Bytes still to fetch from the migration source, in whole chunks."""
        return self._masks.count(ELSEWHERE) * self._local.chunk_bytes

    @property
    def unsaved_bytes(self) -> int:
        """Bytes not yet in the store, including those on the migration source or in a running commit."""
        return min((self._local.chunks - self._masks.count(CLEAN)) * self._local.chunk_bytes, self.size_bytes)

    @property
    def waited_for(self) -> bool:
        """Whether its guest waits for data."""
        return self._fetcher.waited_for

    @property
    def base(self) -> Version:
        """The version that the disk was when it was made or last committed. Raises `LucError`."""
        return self._base.snapshot().version

    @property
    def known_base(self) -> Version | None:
        """The base version, if it is known without asking the store."""
        return self._base.state.version

    @property
    def epoch(self) -> int:
        """The fencing epoch under which the disk is held."""
        return self._base.state.epoch

    def rebase(self, version: Version | Callable[[Version], Version], *, latest: bool = False) -> None:
        """Rebase onto a version that differs only in modified blocks, and take its epoch.

        A callable is given the base; with `latest`, after `Base.catch_up`.
        """
        with self._changing:
            if latest:
                self._check_open()
                self._base.catch_up()
            if (successor := version(self.base) if callable(version) else version) != self.base:
                self._base.move(successor, successor.epoch)

    def wrote(self, version: Version) -> bool:
        return version.writer[:8].hex() == self._base.state.id

    def freeze(self, *, brief: bool = False) -> Handover:
        """Stop writes, which fail with ESHUTDOWN from here on, so that another host can take the disk over.

        The mirror can be read as before; `read_chunk` serves the other host. A `brief` handover has a bitmap
        where the list would be long.
        """
        with self._changing:
            self._bring_modified()
            self._gate.end()
            state, flags = self._base.state, self._masks.flags(DIRTY, LOST)
            recent = self._masks.recent(4 * LISTED_MAX)
            others = chain(self._masks.having(DIRTY), self._masks.having(LOST))
            listed = dict.fromkeys(
                chain(filter(flags.__getitem__, recent), islice(others, LISTED_MAX if brief else None))
            )
            modified = [*islice(listed, LISTED_MAX if brief else None)]
            return Handover(
                blob=state.blob,
                number=state.number,
                size_bytes=state.size_bytes,
                chunk_bytes=state.chunk_bytes,
                modified=modified,
                present=self.used(recent),
                bitmap=pack(flags) if len(modified) < flags.count(1) else b"",
            )

    def freeze_unlisted(self) -> Handover:
        """Like `freeze` in constant time, without chunk lists, for a host that has all the data."""
        with self._changing:
            self._bring_modified()
            self._gate.end()
            state = self._base.state
            sizes = {"size_bytes": state.size_bytes, "chunk_bytes": state.chunk_bytes}
            return Handover(
                blob=state.blob, number=state.number, modified=[], present=[], bitmap=b"", **sizes
            )

    def flush_at_rest(self) -> None:
        """Stop merging, and flush a frozen disk's own files, so that they can be cloned. Raises `OSError`."""
        self.seals.end_merging()
        self._unflushed.flush()

    def refuse_writes(self) -> None:
        """Make all further writes fail with ESHUTDOWN."""
        self._gate.end()

    def used(self, recent: list[int] | None = None) -> list[int]:
        """Chunks of the base that the guest has used, the latest first."""
        recent = self._masks.recent(4 * LISTED_MAX) if recent is None else recent
        found = (chunk for chunk in recent if self._states[chunk] == CLEAN and self._blocks[chunk] == WHOLE)
        return [*islice(found, LISTED_MAX)]

    def known_hashes(self, first: int, count_max: int) -> list[bytes | None]:
        """The hashes of the chunks from `first` on, without reading them; None for a modified chunk."""
        with self.kept_open():
            # The states first: a commit moves the base before it marks chunks as clean.
            states = self._states[first : first + count_max]
        refs = self._readable_base().refs(first, len(states))
        return [
            None if state != CLEAN else ref.hash if ref else zeros_digest(self._local.size(chunk))
            for chunk, (state, ref) in enumerate(zip(states, refs, strict=True), first)
        ]

    def thaw(self) -> None:
        """Take writes again: the other host did not take the disk over."""
        self._gate.reopen()

    def read_chunk(self, index: int, into: memoryview) -> int:
        """A whole chunk into the beginning of `into`; how many bytes it has. Raises `OSError`."""
        size, offset = self._local.size(index), index * self._local.chunk_bytes
        into[:size] = self.read_surely(offset, size)
        return size

    def release(self) -> None:
        """The other host has all it needs: the mirror may be deleted."""

    def close(self) -> None:
        """Flush the disk and unlock its folder. A running commit fails."""
        self._closing.set()
        for thread in (self._puller, self._offering):
            if thread.ident:
                thread.join()
        self._visitors.end()
        self.seals.pause()
        self.block_map.close()
        self._eviction.close()
        self._fetcher.close()
        if self._watch is not None:
            self._watch.end()
        if self._peers is not None:
            self._peers.leave(self)
        with self._changing:
            try:
                self._unflushed.flush()
                self._base.state.boot = "" if self._masks.sync() else UNSURE
                if self._layers.is_flat:
                    self._base.state.logged = True
                self._base.save()
            finally:
                self._local.close()

    def _publish(
        self,
        note: str,
        epoch: int,
        marked: Callable[[], object] | None,
        interim: bool,
        rebuilt: Version | None = None,
    ) -> Version:
        state, failures = self._base.state, self._unflushed.failures
        self._instant = Instant(self._folder, self._local, retried(self._fetcher.demand), self._read_original)
        patience, self.waiting = ExitStack(), ""
        try:
            with self._gate.closed():
                self._masks.replace({DIRTY: FROZEN})
            if marked is not None:
                marked()
            # Only now, as the guest was paused. A background save is repeated anyway.
            patience.enter_context(patiently(None if interim else self._note_waiting))
            if not self._layers.is_flat:  # after a crash, the masks must list all that the version changed
                self._unflushed.flush()
            if not rebuilt and has_lost_nodes(self._blobs, self.base, self._instant.leaves(), only=interim):
                base = self._readable_base()
                rebuilt = rebuild_base(
                    self._blobs, base, self, self._local, self._instant, self._check_wanted
                )
            self._instant.check_fits(self._blobs.providers, check_codec(self.base.codec))
            self.upload = 0, sum(1 for _ in self._masks.having(FROZEN)) * self._local.chunk_bytes
            changes = Changes(self.base.root)
            version = self._blobs.commit(
                state.blob,
                self._while_sound(changes.noting(self._instant.chunks()), failures),
                base=state.number,
                epoch=epoch,
                note=note,
                writer=bytes.fromhex(state.id),
                interim=interim,
                rebuilt=rebuilt,
            )
            if self._blobs.fetched:
                self._blobs.fetched.note_commit(state.id, version.root, changes)
            self._base.move(version, epoch)
        except BaseException as error:
            with self._gate.closed():
                self._masks.replace({FROZEN: DIRTY, TAKEN: DIRTY})
            if isinstance(error, OSError):
                why = f"cannot read or record the disk: {error.strerror}"
                raise OperationFailed(why, hint="luc doctor shows whether it is full") from error
            raise
        finally:
            patience.close()
            self.upload = None
            self._instant.close()
        with self._gate.closed():
            self._masks.replace({TAKEN: CLEAN})
            with suppress(OSError):  # the file then merely overstates the dirty chunks
                self._masks.save_states()
        return version

    def _clone(self) -> str:
        with self._blobs.protecting():
            version = self._blobs.branch(self._base.stored())
            if version.size_bytes < self.size_bytes:  # a replica keeps its base when its disk grows
                version = self._blobs.enlarge(version, self.size_bytes)
            self._base.move(version)
            return version.blob

    def _while_sound(self, chunks: Iterator[tuple[int, Data]], failures: int) -> Iterator[tuple[int, Data]]:
        for chunk in chunks:
            self._check_wanted()
            yield self._base.whole(*chunk)
            sent_bytes, all_bytes = self.upload or (0, 0)
            self.upload = sent_bytes + self._local.chunk_bytes, all_bytes
        self._unflushed.require_whole(failures)

    def _note_waiting(self, waiting: str) -> None:
        self.waiting = waiting
        if waiting:
            self._check_wanted()

    def _check_open(self) -> None:
        if self._closing.is_set():
            raise OperationFailed(
                "the disk was closed, as its VM or the disk service restarts", hint="try again"
            )

    def _check_wanted(self) -> None:
        self._check_open()
        if self._abort.is_set():
            raise OperationFailed("the upload of the disk was aborted")

    def _note_whole(self) -> None:
        self._unflushed.flush()
        self._check_copied()  # a flush that fails once succeeds without what was fetched
        if not self._masks.sync():  # after a crash, only the states will tell that these chunks are modified
            self._activity.heat(0, self._local.chunks - 1)
        if self._seal_source():
            self.seals.receive()
        after = msgspec.structs.replace(self._base.state, elsewhere=[], elsewhere_bitmap=b"")
        write_state(self._folder, after)
        self._base.state = after

    def _original(self, chunk: int, into: memoryview) -> bool:
        if self._states[chunk] == ELSEWHERE:
            if self._source is None:
                raise OperationFailed("it was modified on a host that is gone", hint=_RESTORE)
            if self._source.read_chunk(chunk, into) != len(into):
                raise OperationFailed("the host on which it was modified sent something else", hint=_RESTORE)
            return True
        base = self._readable_base()
        if base.refs(chunk, 1)[0] is None:
            return False
        if self._peers is None:
            base.read_chunk(chunk, into)
        else:
            self._peers.read_chunk(self, base, chunk, into)
        return True

    def _read_original(self, chunk: int, into: memoryview) -> None:
        self._readable_base().read_chunk(chunk, into)

    def read_base(self, version: Version, chunk: int) -> bytearray:
        """A chunk of the disk's or a seal's base, padded with zeros. Raises `LucError`."""
        data = bytearray(self._local.chunk_bytes)
        if chunk < version.chunks:
            self._readable_base(version).read_chunk(chunk, memoryview(data))
        return data

    def _readable_base(self, version: Version | None = None) -> Snapshot:
        base = self._blobs.snapshot(version) if version else self._base.snapshot()
        fetched = self._blobs.fetched
        return fetched.over(self._base.state.id, base) if fetched else base

    def _zeros(self, first: int, count: int) -> list[bool]:
        try:
            return [ref is None for ref in self._readable_base().refs(first, count)]
        except (LucError, OSError):  # data is always a right answer
            return [False] * count

    def _offer(self) -> None:
        """Advertise the local chunks to other hosts. Needs the store, which may be unreachable."""
        assert self._peers is not None
        try:
            base = self._base.snapshot()
        except (LucError, OSError) as error:
            log.warning("local chunks are not offered to other hosts: %s", error)
            return
        here = takewhile(lambda _: not self._closing.is_set(), self._masks.kept_clean())
        self._peers.offer(self, base, here)

    def _before_change(self, chunk: int) -> None:
        if self._peers is not None:
            self._peers.preserve(self, chunk)

    def _reclaim(self) -> bool:
        return self.seals.reclaim()

    def _noticed(self, chunk: int) -> None:
        if self._watch is not None:
            self._watch.note(chunk)

    def _resume(self) -> None:
        """Recover from an unclean shutdown."""
        self._base = Base(self._folder, self._blobs)  # another process may have changed it until now
        state, boot = self._base.state, boot_id()
        if state.logged == "layered" and not (self._folder / CHAIN).exists():
            raise OperationFailed(f"{self._folder / CHAIN} is missing")
        self._layers.sweep()
        if state.boot:
            note_stray_pins(self._folder)
        # Void states are rebuilt below, and a crash may lose them again in any region.
        logged = state.logged and self._activity.found and state.boot != UNSURE and not self._masks.void
        if state.boot and not logged:
            self._activity.heat(0, self._local.chunks - 1)
        if state.boot:
            self._activity.crashed()
        if state.boot not in ("", boot):
            self._masks.recover([*self._activity.having(HOT)] if logged else None)
            # Before anything is read: what a commit published is newer than what a lost write leaves of it.
            with suppress(Refused):  # the next commit tells who else wrote
                self._base.catch_up()
        elif state.boot:
            self._unflushed.distrust()
        self._local.resume(state.elsewhere_flags())
        state = self._base.state
        state.boot, state.logged = boot, True if self._layers.is_flat else "layered"
        state.layer_bytes = self._local.size_bytes
        note_holder(self._folder, state.id)
        self._base.save()

    def _learn(self, version: Version) -> None:
        if not any(version.root):  # all zeros
            return
        known = boot_profile.load(self._blobs, version)
        self._expected = frozenset(known.chunks)
        self._fetcher.plan(Plan(chunk for chunk in known.chunks if 0 <= chunk < self._local.chunks))
        if known.boots < boot_profile.BOOTS_MAX:
            self._watch = boot_profile.Watch(self._blobs, version)

    def _bring_modified(self) -> None:
        """Wait for what was modified on the host this disk came from."""
        if self.whole or (next(self._masks.having(ELSEWHERE), None) is None and not self._seal_source()):
            return
        while not self._copying.acquire(timeout=PAUSE_S):  # `_pull` is at it
            self._check_wanted()
        try:
            self._copy(self._check_wanted)
            if self._seal_source():  # a handover passes only complete seals on
                self._note_whole()
        except (OSError, LucError) as error:
            self._check_wanted()
            hint = "try again when that host answers"
            raise OperationFailed("a part of the disk is still on its former host", hint=hint) from error
        finally:
            self._copying.release()

    def _copy(self, check: Callable[[], None]) -> None:
        """Copy the modified chunks from the migration source. The caller holds `_copying`."""
        if source := self._seal_source():
            SealTransfer(self._local, source, self._copy_bytes_s, check).run(
                self._base.state.elsewhere_flags()
            )
        if self._source is not None:
            transfer = Transfer(self._local, self._source, self._copy_bytes_s, self._unflushed.flush, check)
            transfer.run(self._base.state.elsewhere)
        self._check_copied()

    def _seal_source(self) -> SealSource | None:
        return self._source if self._layers.chain.incoming and isinstance(self._source, SealSource) else None

    def _check_copied(self) -> None:
        if next(self._masks.having(ELSEWHERE), None) is not None:
            raise OSError(errno.EIO, "this host's drive lost a part of the copy, or its source is gone")

    def _pull(self, source: Source) -> None:
        """Fetch all chunks modified on the migration source, then release the source."""

        def going_on() -> None:
            self.pull_error = None
            self._check_open()

        while not self._closing.is_set():
            try:
                if not self.whole:
                    with self._copying:
                        self._copy(going_on)
                    self.pull_error = None
                    self._unflushed.flush()
                    with self._changing:
                        self._note_whole()
                source.release()
                self.pull_error = None
                return
            except (OSError, LucError) as error:
                if not self._closing.is_set():
                    log.warning("modified chunks are still on the host the disk came from: %s", error)
                    self.pull_error = error
                self._closing.wait(RETRY_S)
