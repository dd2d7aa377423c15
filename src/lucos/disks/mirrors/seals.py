"""The seals of a mirror: local snapshots by redirect-on-write, and their bookmarks."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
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
    SEALS_MAX,
    Entry,
    Seal,
    layer_file,
)
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.merge import Merge, next_layer
from lucos.disks.mirrors.local.merge_pace import MergePace, is_nearly_full
from lucos.disks.mirrors.local.unflushed import Unflushed
from lucos.disks.mirrors.sealed_disk import SealedDisk
from lucos.disks.mirrors.write_gate import Gate
from lucos.images.blobs import Blobs

MERGE_S = 300.0
"""Interval at which an unfinished merge is retried, and overwritten blocks below a bookmark are freed."""
FULL_S = 10.0
"""That interval on a nearly full drive."""
BACKLOG_MAX = 6
"""With more layers to merge, a merge does not rest, or frequent checkpoints would reach `LAYERS_MAX`."""

log = logging.getLogger(__name__)


@contextmanager
def recording() -> Iterator[None]:
    """Convert a failure of the drive to `OperationFailed`."""
    try:
        yield
    except OSError as error:
        why = f"cannot read or record the disk: {error.strerror}"
        raise OperationFailed(why, hint="luc doctor shows whether it is full") from error


class Seals:
    """Calls raise `LucError`. Between `resume` and `pause`, a thread merges the layers of dropped seals."""

    def __init__(
        self, local: LocalCopy, unflushed: Unflushed, visitors: Gate, base: Base, blobs: Blobs
    ) -> None:
        self._local, self._layers = local, local.layers
        self._unflushed, self._visitors = unflushed, visitors
        self._base, self._blobs = base, blobs
        self._merging = Lock()
        self._merger: Thread | None = None
        self._wake, self._awaited = Event(), Event()
        self._paused = self._may_merge = True

    @property
    def lasting(self) -> frozenset[str]:
        return self._layers.chain.lasting

    def add(
        self, seal: Seal, modified: Callable[[], bytes], sealed: Callable[[Seal, bytes], object] | None = None
    ) -> None:
        """See `Mirror.seal`. `modified` returns the bitmap. The base must not change meanwhile."""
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
                layers.push(layer, Entry(layers.top.number, seal, layer.number))
                if sealed:
                    sealed(seal, bitmap)
            self._merge_soon()

    def open(self, seal: str) -> SealedDisk:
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
        return SealedDisk(self._local, self._visitors, entry.bitmap, base, modified)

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

    def _merge(self) -> None:
        with self._merging, recording():
            self._check_running()
            with suppress(LucError, OSError):  # also first, as the merge may fail or take hours
                self._unpin()
            if not self._base.state.elsewhere:  # else only the top layer tells which chunks have arrived
                pace = MergePace(self._layers.folder, self._check_running, self._is_urgent)
                with closing(pace):
                    Merge(self._local, self._unflushed, pace).run()
            self._layers.sweep()
            self._unpin()

    def resume(self) -> None:
        with self._layers.lock:
            self._paused = False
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
            self._paused, merger = True, self._merger
            self._wake.set()
        if merger:
            merger.join()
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

    def _check_depth(self) -> None:
        chain = self._layers.chain
        if len(chain.seals) >= SEALS_MAX:
            why = f"the disk has {SEALS_MAX} checkpoints on its host, which is the limit"
            raise Refused(why, hint="luc checkpoint rm deletes one")
        if len(chain.entries) >= LAYERS_MAX - 1:  # a merge needs one more
            why = "the disk is still merging the layers of deleted checkpoints"
            raise Refused(why, hint="try again later; luc doctor shows whether its drive is full")

    def _entry(self, seal: str) -> Entry:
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
            and bool(chain.released or len(chain.seals) < len(chain.entries) - 1)
        )

    def _merge_soon(self) -> None:
        """The caller holds the lock of the layers."""
        self._wake.set()
        if self._merger is None and self._has_work():
            self._merger = Thread(target=self._run, name="merge", daemon=True)
            self._merger.start()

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
                    self._merger = None
                    return
            self._wait()
            try:
                self._merge()
            except LucError as error:
                if not self._paused and error.message != failure:
                    failure = error.message
                    log.warning("%s: deleted checkpoints still take space: %s", self._layers.folder, error)
