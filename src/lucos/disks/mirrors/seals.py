"""The seals of a mirror: local snapshots by redirect-on-write, and their bookmarks."""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Event, Lock, Thread
from time import monotonic

from msgspec.structs import replace

from lucos.common.atomic_files import write_durably
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.disks.mirrors.base import Base, write_state
from lucos.disks.mirrors.handover import unpack
from lucos.disks.mirrors.local.blocks import Blocks
from lucos.disks.mirrors.local.chain import (
    BOOKMARKS_MAX,
    LAYERS_MAX,
    MODIFIED,
    Entry,
    Seal,
    layer_file,
)
from lucos.disks.mirrors.local.clone import clone_layers
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.damage import HEAD, Damage, refusal
from lucos.disks.mirrors.local.merge import Merge, next_layer
from lucos.disks.mirrors.local.merge_pace import MergePace, is_nearly_full
from lucos.disks.mirrors.local.unflushed import Unflushed
from lucos.disks.mirrors.sealed_disk import SealedDisk
from lucos.disks.mirrors.write_gate import Gate
from lucos.images.blobs import Blobs
from lucos.model.vm.volume import SEALS_MAX

MERGE_S = 300.0
"""Interval at which an unfinished merge is retried, and overwritten blocks below a bookmark are freed."""
FULL_S = 10.0
"""That interval on a nearly full drive."""
BACKLOG_MAX = 6
"""With more layers to merge, a merge does not rest, or frequent checkpoints would reach `LAYERS_MAX`."""
WATCH_S = 1.0
"""Interval for measuring the free space while a temporary seal exists."""
HELD_SHARE = 1 / 4
"""On a nearly full drive, a temporary seal is evicted once it holds this share of the free space."""

log = logging.getLogger(__name__)


@contextmanager
def recording() -> Iterator[None]:
    """Convert a failure of the drive to `OperationFailed`."""
    try:
        yield
    except OSError as error:
        why = f"cannot read or record the disk: {error.strerror}"
        raise OperationFailed(why, hint="luc doctor shows whether it is full") from error


class _Interrupted(Exception):
    """A merge gives way to a clone."""


class Seals:
    """Calls raise `LucError`. Between `resume` and `pause`, a thread merges the layers of dropped seals.

    Another thread evicts temporary seals, whose space any disk or replica on the drive may need.
    """

    def __init__(
        self, local: LocalCopy, unflushed: Unflushed, visitors: Gate, base: Base, blobs: Blobs
    ) -> None:
        self._local, self._layers = local, local.layers
        self._unflushed, self._visitors = unflushed, visitors
        self._base, self._blobs = base, blobs
        self._merging, self._cloning = Lock(), Lock()
        self._merger: Thread | None = None
        self._watcher: Thread | None = None
        self._wake, self._awaited, self._pausing = Event(), Event(), Event()
        self._next_pass = Event()  # set when the next pass of the merger has ended
        self._paused = self._may_merge = True

    @property
    def lasting(self) -> frozenset[str]:
        return self._layers.chain.lasting

    @property
    def expected(self) -> frozenset[str]:
        """The seals that a replica must keep."""
        chain = self._layers.chain
        return chain.lasting | chain.incoming

    def receive(self) -> None:
        """Seal the complete layers of those incoming seals that have their bitmap."""
        layers, entries = self._layers, [*self._layers.chain.entries]
        numbers = layers.chain.incoming_bitmaps.items()
        bitmaps = {seal: it for seal, it in numbers if layer_file(layers.folder, MODIFIED, it).exists()}
        seals = {at: it.seal for at, it in enumerate(entries) if it.seal and it.seal.id in bitmaps}
        for base in {(it.base.blob, it.base.number) for it in seals.values() if self._base.state.own}:
            with suppress(UnknownObject):  # that costs a seal, and must not cost the disk
                self._blobs.pin(self._base.state.id, *base)
        with self._changing():
            for at, seal in seals.items():
                entries[at] = replace(entries[at], bitmap=bitmaps[seal.id])
            layers.save(replace(layers.chain, entries=tuple(entries), next_chunk=None).with_damage({}))

    def add(
        self,
        seal: Seal,
        modified: Callable[[], bytes],
        sealed: Callable[[Seal, bytes], object] | None = None,
        damage: Damage | None = None,
    ) -> None:
        """See `Mirror.seal`. `modified` returns the bitmap. The base must not change meanwhile.

        `damage` has the marks that arrive with a copy. They prevail, as the disk may have been reverted.
        """
        layers = self._layers
        with self._changing():
            if layers.chain.position(seal.id) is not None:
                layers.sync()
                return
            self._check_depth()
            if self._base.state.logged != "layered":
                layers.save(layers.chain)
                write_state(layers.folder, replace(self._base.state, logged="layered"))
                self._base.state.logged = "layered"
            with next_layer(self._local, self._unflushed) as layer:
                write_durably(layer_file(layers.folder, MODIFIED, layer.number), bitmap := modified())
                inherited = layers.chain.damage.get(HEAD, {})
                damage = {it: (damage or {}).get(it, inherited) for it in (seal.id, HEAD)}
                layers.push(layer, Entry(layers.top.number, seal, layer.number), damage)
                if sealed:
                    sealed(seal, bitmap)
            self._merge_soon()

    def open(self, seal: str, *, accept_damage: bool = False) -> SealedDisk:
        """`accept_damage` is for reverts, and for copies that take the marks along."""
        with self._changing():
            entry = self._entry(seal)
            assert entry.seal is not None
            path = layer_file(self._layers.folder, MODIFIED, entry.bitmap)
            try:
                modified = unpack(path.read_bytes(), entry.seal.base.chunks)
            except ValueError as error:
                raise OperationFailed(f"{path}: {error}") from None
        base, fetched = self._blobs.snapshot(entry.seal.base), self._blobs.fetched
        base = fetched.over(self._base.state.id, base) if fetched else base
        return SealedDisk(self._local, self._visitors, entry, base, modified, accept_damage=accept_damage)

    def clone(self, seal: str, folder: Path) -> None:
        """Fill the empty `folder` of a new mirror, whose base has the data of the seal's base."""
        with self._cloning, self._merging, recording():
            try:
                sealed = self.open(seal)
                if sealed.marks:
                    raise refusal()
                clone_layers(self._local, sealed.stack(), folder)
                write_durably(folder / "states", sealed.modified)
            finally:
                with self._layers.lock:
                    self._merge_soon()

    def drop(self, seal: str) -> None:
        """Delete a seal, if it exists. Its space is freed in the background."""
        with self._changing():
            self._save(self._layers.chain.without(seal).entries)

    def keep_only(self, seals: Collection[str]) -> None:
        """Delete all other seals, and all bookmarks."""
        with self._changing():
            self._save(
                replace(it, bookmarks=()) if it.seal and it.seal.id in seals else Entry(it.number)
                for it in self._layers.chain.entries
            )

    def bookmark(self, seal: str, name: str) -> None:
        """Move a bookmark to a seal, so that `changed` works after its drop. The oldest gives way."""
        with self._changing():
            marked, entries = self._entry(seal), self._layers.chain.entries
            kept = [each for it in entries for each in it.bookmarks if each != name][1 - BOOKMARKS_MAX :]
            self._save(
                replace(
                    it,
                    bookmarks=(*filter(kept.__contains__, it.bookmarks), *([name] if it is marked else [])),
                )
                for it in entries
            )

    def changed(self, since: str, upto: str) -> Blocks | None:
        """The blocks written, discarded or fetched between two seals; None if that is unknown."""
        with self._layers.lock:
            chain, stack = self._layers.view
            first, last = chain.position(since, bookmarked=True), chain.position(upto)
            if first is None or last is None or first > last:
                return None
            sizes = {it.seal.base.size_bytes for it in chain.entries[first : last + 1] if it.seal}
            return self._layers.union(stack[first + 1 : last + 1]) if len(sizes) == 1 else None

    def merge(self) -> None:
        """Free the space of dropped seals at full speed, on the drive and in the store."""
        self._awaited.set()
        try:
            self._merge()
        finally:
            self._awaited.clear()

    def reclaim(self) -> bool:
        """Free what can be freed, for a write that found the drive full. Returns whether to repeat it."""
        self._evict()
        with self._layers.lock:
            if not self._has_work():
                return False
            ended = self._next_pass
            self._merge_soon()
        ended.wait(FULL_S)  # a long pass frees the overwritten blocks first
        return True

    def _evict(self) -> None:
        layers = self._layers
        if not (layers.chain.temporary and is_nearly_full(layers.folder)):
            return
        with suppress(LucError), self._changing():  # the watcher tries again
            limit_bytes = HELD_SHARE * shutil.disk_usage(layers.folder).free
            for seal in layers.chain.temporary:
                if self._may_merge and self._holds_more(seal, limit_bytes):
                    evicted = (*layers.chain.evicted, seal)[-BOOKMARKS_MAX:]
                    layers.save(replace(layers.chain.without(seal), evicted=evicted))
                    log.warning("%s: the drive is nearly full, so a backup loses its seal", layers.folder)
                    self._merge_soon()

    def _holds_more(self, seal: str, limit_bytes: float) -> bool:
        """Counts the seal's blocks that were overwritten since, and that no checkpoint needs."""
        (chain, stack), union = self._layers.view, self._layers.union
        ends = {it.seal.id: end for end, it in enumerate(chain.entries, 1) if it.seal and it.bitmap}
        at, bounds = ends[seal], [0, len(stack), *(ends[it] for it in chain.lasting)]
        below = stack[max(it for it in bounds if it < at) : at]
        above = stack[at : min(it for it in bounds if it > at)]
        if sum(os.fstat(it.fd).st_blocks for it in above) * 512 <= limit_bytes:  # cheaper than the masks
            return False
        blocks = union(below).count() + union(above).count() - union(below + above).count()
        return blocks * self._local.block_bytes > limit_bytes

    def _merge(self) -> None:
        with self._merging, recording(), suppress(_Interrupted):
            self._check_running()
            with suppress(LucError, OSError):  # also first, as the merge may fail or take hours
                self._unpin()
            if not self._base.state.elsewhere:  # else only the top layer tells which chunks have arrived
                pace = MergePace(self._layers.folder, self._check_merge, self._is_urgent)
                with closing(pace):
                    Merge(self._local, self._unflushed, pace).run()
            self._layers.sweep()
            with (layers := self._layers).lock:
                if layers.chain.linked and not any(map(layers.is_shared, layers.stack)):
                    layers.save(replace(layers.chain, linked=False))
            self._unpin()

    def resume(self) -> None:
        with self._layers.lock:
            self._paused = False
            self._pausing.clear()
            self._merge_soon()

    def begin_merging(self) -> None:
        self._may_merge = True
        self.resume()

    def end_merging(self) -> None:
        """Merge no more in the background. The seals stay readable."""
        self._may_merge = False
        self.pause()
        self.resume()

    def pause(self) -> None:
        """Stop merging, and wait for the current step."""
        with self._layers.lock:
            self._paused, threads = True, (self._merger, self._watcher)
            self._wake.set()
            self._pausing.set()
        for thread in filter(None, threads):
            thread.join()
        with self._merging:
            pass

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._layers.lock, recording():
            self._check_running()
            yield

    def _check_running(self) -> None:
        if self._paused:
            raise OperationFailed("the disk was closed meanwhile", hint="try again")

    def _check_merge(self) -> None:
        self._check_running()
        if self._cloning.locked():
            raise _Interrupted

    def _check_depth(self) -> None:
        chain = self._layers.chain
        if len(chain.seals) >= SEALS_MAX:
            why = f"the disk has {SEALS_MAX} checkpoints on its host, which is the limit"
            raise Refused(why, hint="luc checkpoint rm deletes one")
        if len(chain.entries) >= LAYERS_MAX - 1:  # a merge needs one more
            why = "the disk is still merging the layers of deleted checkpoints"
            raise Refused(why, hint="try again later; luc doctor shows whether its drive is full")

    def _entry(self, seal: str) -> Entry:
        if seal in self._layers.chain.evicted:
            why = "its drive is nearly full, so the backup's snapshot was deleted to keep the VMs running"
            raise OperationFailed(why, hint="luc pool ls shows the free space; free some, then try again")
        if (at := self._layers.chain.position(seal)) is None:
            raise UnknownObject(f"the disk {self._layers.folder.name} has no seal {seal}")
        return self._layers.chain.entries[at]

    def _save(self, entries: Iterable[Entry]) -> None:
        before = self._layers.chain
        if (after := before.with_entries(entries)) != before:
            self._layers.save(after)
            self._merge_soon()

    def _unpin(self) -> None:
        layers = self._layers
        if not (released := layers.chain.released):
            return
        # The base before the seals: only the current base can get a new seal. `Base.move` unpins that one.
        state = self._base.state
        unused = released - {(state.blob, state.number)} - layers.chain.bases
        if state.own and unused:
            layers.sync()
            for base in unused:
                self._blobs.unpin(state.id, *base)
            self._blobs.freed()
        with layers.lock:
            state = self._base.state
            done = unused | {(state.blob, state.number)} | layers.chain.bases
            layers.save(replace(layers.chain, released=layers.chain.released - done))

    def _is_urgent(self) -> bool:
        backlog = sum(not entry.is_boundary for entry in self._layers.chain.entries[:-1])
        return self._awaited.is_set() or backlog > BACKLOG_MAX

    def _has_work(self) -> bool:
        chain = self._layers.chain
        return (
            self._may_merge
            and not self._paused
            and bool(chain.released or chain.linked or len(chain.seals) < len(chain.entries) - 1)
        )

    def _merge_soon(self) -> None:
        """The caller holds the lock of the layers."""
        self._wake.set()
        if self._merger is None and self._has_work():
            self._merger = Thread(target=self._run, name="merge", daemon=True)
            self._merger.start()
        if self._watcher is None and self._layers.chain.temporary:
            self._watcher = Thread(target=self._watch, name="seal-space", daemon=True)
            self._watcher.start()

    def _watch(self) -> None:
        while True:
            self._pausing.wait(WATCH_S)
            with self._layers.lock:
                if self._paused or not self._layers.chain.temporary:
                    self._watcher = None
                    return
            self._evict()

    def _wait(self) -> None:
        due_s = monotonic() + MERGE_S
        while not self._wake.wait(FULL_S) and monotonic() < due_s and not is_nearly_full(self._layers.folder):
            pass
        self._wake.clear()

    def _run(self) -> None:
        failure = ""
        while True:
            with self._layers.lock:
                if not self._has_work():
                    self._next_pass.set()
                    self._merger, self._next_pass = None, Event()
                    return
            self._wait()
            with self._layers.lock:
                ended, self._next_pass = self._next_pass, Event()
            try:
                self._merge()
            except LucError as error:
                if not self._paused and error.message != failure:
                    failure = error.message
                    log.warning("%s: deleted checkpoints still take space: %s", self._layers.folder, error)
            ended.set()
