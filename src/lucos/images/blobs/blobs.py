"""Blobs: large objects with versions, after BlobSeer (create, append, write, read, latest, clone)."""

from __future__ import annotations

import time
import uuid
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import AbstractContextManager, closing
from functools import partial
from itertools import islice
from typing import TypeVar

import msgspec

from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.common.thread_pool import ThreadPool
from lucos.images.blobs.chunks import (
    CHUNK_BYTES,
    CHUNK_BYTES_MAX,
    CHUNK_BYTES_MIN,
    ChunkRef,
    check_codec,
    digest,
    pack,
    zeros_digest,
)
from lucos.images.blobs.fetched import Fetched
from lucos.images.blobs.headers import Version, version_key
from lucos.images.blobs.intents import Intents
from lucos.images.blobs.pending import RESTORES
from lucos.images.blobs.providers import BlobSettings, Pace, Providers
from lucos.images.blobs.records import Records
from lucos.images.blobs.snapshot import Snapshot, byte_ranges
from lucos.images.blobs.tree import FANOUT, NOTHING
from lucos.images.blobs.version_formats import SmallVersions, WholeVersions, pack_small
from lucos.images.blobs.versions import Versions
from lucos.images.stores.base import ChunkStore, Data, StoreAway, StoreFailed, StoreFull, Transaction
from lucos.images.stores.outages import Started, retried

BATCH_BYTES = 8 * 1024 * 1024
BATCHES = 4
"""Limit on concurrent uploads of chunk batches."""
DRAFT_CHUNKS, DRAFT_LEAVES = 65_536, 4096
"""The number of changed chunks, or leaves, at which a draft is published. Either takes 20 MB."""
DRAFT_S = 300.0
"""A slow upload publishes a draft at this interval."""
DRAFTS = "drafts/"
"""Prefix of the records that keep the drafts of unfinished uploads, so that a retry finds their chunks."""

SPREAD = 1024
"""Limit on the items queued for the thread pool."""

SAVE = "to keep this disk, luc image serve it, copy it with qemu-img convert, and import the copy"

Item = TypeVar("Item")
Chunks = dict[int, ChunkRef | None]


class Blobs:
    """The blobs of a set of providers. Calls block, and are safe across threads and processes.

    Garbage collection deletes a blob without a name or a pin, unless `keeping` still protects it.
    """

    def __init__(
        self,
        providers: Sequence[ChunkStore],
        settings: BlobSettings | None = None,
        records: ChunkStore | None = None,
        node: str = "",
    ) -> None:
        """Names and versions are published at the first provider, or in a separate store, `records`.

        With `records`, any provider may be lost. `node` is this host's name in the cluster, which its pins
        and intents carry.
        """
        self.node = node
        self.freed: Callable[[], None] = lambda: None
        """Called after a version, name or mirror was deleted, to schedule garbage collection."""
        self.fetched: Fetched | None = None
        """This host's cache, which only mirrors read: checks of the store must not see it."""
        self.providers = Providers(providers, settings or BlobSettings())
        self.records = Records(self.providers, records)
        self.intents = Intents(self.records.home, node)
        small = self.records.apart
        shelf = SmallVersions(self.records, self.providers) if small else WholeVersions(self.records)
        self.versions = Versions(shelf, self.intents)
        self.threads = ThreadPool(self.providers.settings.threads, thread_name_prefix="chunks")

    def create(
        self,
        size_bytes: int = 0,
        *,
        chunk_bytes: int = CHUNK_BYTES,
        codec: str = "none",
        chunks: Iterable[tuple[int, Data]] = (),
        note: str = "",
    ) -> str:
        """A new blob; its version 1 has these whole chunks (by index), and zeros elsewhere."""
        if not CHUNK_BYTES_MIN <= chunk_bytes <= CHUNK_BYTES_MAX or chunk_bytes & (chunk_bytes - 1):
            raise InputError(f"chunks of {chunk_bytes} bytes: a power of two from 4 KiB to 16 MiB is needed")
        if size_bytes < 0:
            raise InputError(f"a blob cannot have {size_bytes} bytes")
        check_codec(codec)
        blob = uuid.uuid4().hex[:16]
        nothing = Version(
            blob=blob, number=0, size_bytes=size_bytes, chunk_bytes=chunk_bytes, codec=codec, root=NOTHING
        )
        return self._first(blob, nothing, note, chunks).blob

    def clone(self, blob: str, number: int | None = None, note: str = "") -> str:
        """A new blob whose version 1 is the given one (the latest without `number`). Copies nothing."""
        with self.intents.held():
            return self.branch(self._version(blob, number), note).blob

    def branch(self, source: Version, note: str = "") -> Version:
        """Like `clone`, for a version that was read within the same `keeping`. Returns the new version."""
        return self._first(uuid.uuid4().hex[:16], source, note)

    def branch_with(self, source: Version, note: str, change: Transaction, holder: str) -> Version | None:
        """`branch` and `change` in one transaction. Returns None, having done nothing, if that is refused.

        With a `holder`, the transaction also pins the version, and ends the caller's `keeping`.
        """

        def publish(version: Version) -> bool:
            new = {version_key(version.blob, 1): pack_small(version), **change.new}
            if not holder:
                return self.records.transact(Transaction(new, change.absent))
            new[pin_key(holder, version.blob, 1)] = self.node.encode()
            return self.intents.end_with(
                lambda own: self.records.transact(Transaction(new, change.absent, own))
            )

        with self.intents.held() as intent:
            fields = msgspec.structs.replace(
                source, blob=uuid.uuid4().hex[:16], epoch=0, note=note, intent=intent
            )
            return self.versions.create(fields, source, {}, publish=publish) if self.records.apart else None

    def protecting(self) -> AbstractContextManager[str]:
        """Within this context, protect this thread's new, unnamed blobs from garbage collection."""
        return self.intents.held()

    def latest(self, blob: str) -> Version:
        return self.versions.latest(blob)

    def open(self, blob: str, number: int | None = None) -> Snapshot:
        """A version to read, the latest without `number`."""
        return self.snapshot(self._version(blob, number))

    def snapshot(self, version: Version) -> Snapshot:
        """A readable snapshot of a version whose header is already known."""
        return Snapshot(
            version, self.versions.tree(version), self.providers, self.threads, self.versions.pending
        )

    def awaits_restore(self, *, failed: bool = True) -> bool:
        """Whether a restore is copying data into the store. With `failed`, also one that awaits a retry."""
        pending = self.versions.pending
        return pending.fills_store(failed=failed) if pending else bool(self.records.keys(RESTORES))

    def is_in_backup(self, version: Version) -> bool:
        """Whether a restore keeps the version's data out of the store."""
        pending = self.versions.pending
        return pending is not None and pending.destination(version) != "store"

    def read(self, blob: str, number: int, offset: int, size_bytes: int) -> bytes:
        """A range of a version; shorter where it ends."""
        return self.open(blob, number).read(offset, size_bytes)

    def write(self, blob: str, offset: int, data: Data) -> int:
        """Publish the latest version with `data` at `offset`; its number. Others may write meanwhile."""
        if offset < 0:
            raise InputError(f"offset {offset} is before the beginning")
        return self._overlay(blob, offset, data)

    def append(self, blob: str, data: Data) -> int:
        """Publish the latest version with `data` at its end, wherever that is by then; its number."""
        return self._overlay(blob, None, data)

    def commit(
        self,
        blob: str,
        chunks: Iterable[tuple[int, Data]],
        *,
        base: int,
        epoch: int = 0,
        size_bytes: int | None = None,
        note: str = "",
        writer: bytes = b"",
        interim: bool = False,
        seal: str | msgspec.UnsetType = msgspec.UNSET,
        rebuilt: Version | None = None,
    ) -> Version:
        """Publish version `base` with these whole chunks (by index) changed.

        Raises `Refused` when `base` is not the latest or a later epoch has the blob. Chunks are taken from
        the iterable as they go up; their memory must not change before this returns. `size_bytes` lets the
        blob grow. `Version.writer` will begin with `writer`: by it a caller that never heard the answer knows
        the version again. The tree of `rebuilt` replaces that of `base`: see `lost_nodes`.
        """
        with self.intents.held():
            before = self.versions.latest(blob)
            if before.placeholder is not msgspec.UNSET and before.repeats(self.versions.get(blob, base)):
                base = before.number
            _check(before, base, epoch)
            size = before.size_bytes if size_bytes is None else size_bytes
            if size < before.size_bytes:
                raise InputError(f"blob {blob} has {before.size_bytes} bytes and cannot shrink to {size}")
            after = msgspec.structs.replace(before, size_bytes=size, epoch=epoch, note=note, seal=seal)
            # An upload completes a base, even if none of its chunks turns out to differ.
            if size_bytes is None and (before.data_in == "backup" or chunks != ()):
                after = msgspec.structs.replace(after, data_in=msgspec.UNSET)
            draft, rest = self._drafted(after, rebuilt or before, chunks)
            draft = draft or rebuilt
            create = partial(self.versions.create, interim=interim, draft=draft)
            while (version := create(after, before, rest, writer)) is None:
                latest = self.versions.latest(blob)
                if latest == before or not latest.repeats(before):
                    _check(latest, base, epoch)
                    raise Refused(f"blob {blob}: another version came first")
                before = latest
            return version

    def enlarge(self, version: Version, size_bytes: int, writer: bytes = b"") -> Version:
        """Publish a version extended with zeros to `size_bytes`. Errors and `writer` are as in `commit`."""
        last, rest = divmod(version.size_bytes, version.chunk_bytes)
        chunks = []
        if rest and version.root != NOTHING:  # hosts pass chunks on at their full length
            begin = last * version.chunk_bytes
            data = self.snapshot(version).read(begin, rest)
            chunks = [(last, data.ljust(min(version.chunk_bytes, size_bytes - begin), b"\0"))]
        return self.commit(
            version.blob,
            chunks,
            base=version.number,
            epoch=version.epoch,
            size_bytes=size_bytes,
            note=f"{size_bytes >> 20} MiB instead of {version.size_bytes >> 20}",
            writer=writer,
            seal=version.seal,
        )

    def fence(self, blob: str, epoch: int) -> Version:
        """Refuse commits of earlier epochs from here on. Raises `Refused` when a later one has the blob."""

        def change(latest: Version) -> tuple[Version, Chunks]:
            if latest.epoch > epoch:
                raise _taken(latest, epoch)
            return msgspec.structs.replace(latest, epoch=epoch, note=""), {}

        if (latest := self.versions.latest(blob)).epoch == epoch:
            return latest
        with self.intents.held():  # else the next number may be free again, as its version was collected
            latest = self.versions.latest(blob)
            return latest if latest.epoch == epoch else self.versions.publish(latest, change)

    def pin(self, holder: str, blob: str, number: int) -> Version:
        """Keep a blob, and this version of it, until `holder` unpins it.

        A blob that was just made has to be pinned within `keeping`.
        """
        key = pin_key(holder, blob, number)
        with self.intents.held():
            self.versions.get(blob, number)
            self.records.put(key, self.node.encode())
            try:
                # `drop` looks for pins after it dropped a version: one of both sees the other.
                return self.versions.get(blob, number)
            except UnknownObject:
                self.records.delete([key])
                raise

    def pin_unnamed(self, holder: str, version: Version) -> None:
        """Like `pin`, within the `keeping` that made the blob. No other writer knows it, so none drops it."""
        self.records.put(pin_key(holder, version.blob, version.number), self.node.encode())

    def unpin(self, holder: str, blob: str, number: int) -> None:
        self.records.delete([pin_key(holder, blob, number)])

    def drop(self, blob: str, number: int) -> None:
        """Remove a version, but not the latest, a tagged or a pinned one. Its number is not used again."""
        version = self.versions.get(blob, number)
        if version.number == self.latest(blob).number:
            raise Refused(
                f"version {number} of blob {blob} is the latest, which stays",
                hint="luc image rm NAME removes an image with all its versions",
            )
        if tags := [tag for tag, tagged in self.tags(blob).items() if tagged == number]:
            raise Refused(f"version {number} of blob {blob} has the tag {tags[0]}")
        self.versions.mark(version, dropped=True)
        pins = self.records.list(f"pins/{blob}/{number:08d}/")
        if pins:
            self.versions.mark(version, dropped=False)
            raise Refused(f"version {number} of blob {blob} is in use by {pins[0].key.rpartition('/')[2]}")
        self.freed()

    def tags(self, blob: str) -> dict[str, int]:
        """Tag -> number of its version."""
        tags = self.records.objects(f"tags/{blob}/")
        return {key.rpartition("/")[2]: int(number) for key, number in tags.items()}

    def succeed(self, blob: str, source: Version, note: str = "", after: int = 0) -> Version:
        """Publish the content of `source` as the next version of `blob`, fencing its earlier writers.

        If `after` is given, raises `Refused` unless that version is the latest.
        """
        with self.intents.held():
            return self.versions.succeed(blob, source, note, after)

    def log(self, blob: str) -> list[Version]:
        """All versions, the latest first."""
        return self.versions.log(blob)

    def diff(self, a: Snapshot, b: Snapshot) -> Iterator[tuple[int, int]]:
        """(offset, size) in bytes of what differs, by whole chunks. Past its end a version is zeros."""
        if a.chunk_bytes != b.chunk_bytes:
            raise InputError(f"chunks of {a.chunk_bytes} and {b.chunk_bytes} bytes cannot be compared")
        return byte_ranges(a.tree.differences(b.tree), a.chunk_bytes, max(a.size_bytes, b.size_bytes))

    def changed_bytes(self, a: Snapshot, b: Snapshot) -> int:
        """The size of `diff`. All of `b` counts if the store has lost a part of either tree."""
        try:
            return sum(size_bytes for _, size_bytes in self.diff(a, b))
        except StoreAway:
            raise
        except StoreFailed:
            return b.size_bytes

    def spread(self, work: Callable[[Item], object], items: Iterable[Item]) -> None:
        """Run `work` on the items in the thread pool. Must not be called from a pool thread."""
        source = iter(items)
        while batch := list(islice(source, SPREAD)):
            futures = [self.threads.submit(work, item) for item in batch]
            try:
                for future in futures:
                    future.result()
            finally:  # after a failure, too, nothing goes on behind the caller's back
                wait([future for future in futures if not future.cancel()])

    def close(self) -> None:
        """End threads and the providers' connections."""
        self.threads.shutdown()
        self.providers.close()
        if self.versions.pending:
            self.versions.pending.close()
        if self.records.apart:
            self.records.home.close()

    def _version(self, blob: str, number: int | None) -> Version:
        return self.versions.latest(blob) if number is None else self.versions.get(blob, number)

    def _first(
        self, blob: str, source: Version, note: str, chunks: Iterable[tuple[int, Data]] = ()
    ) -> Version:
        """Publish version 1 of a new blob: what `source` has, with `chunks` changed."""
        with self.intents.held() as intent:
            fields = msgspec.structs.replace(source, blob=blob, epoch=0, note=note, intent=intent)
            draft, rest = self._drafted(fields, source, chunks)
            if (version := self.versions.create(fields, source, rest, draft=draft)) is None:
                raise Refused(f"there is a blob {blob} already")  # 64 random bits met twice
        return version

    def _overlay(self, blob: str, offset: int | None, data: Data) -> int:
        view = memoryview(data).cast("B")
        kept: Chunks = {}

        def change(latest: Version) -> tuple[Version, Chunks]:
            begin = latest.size_bytes if offset is None else offset
            size_bytes = max(latest.size_bytes, begin + len(view))
            after = msgspec.structs.replace(latest, size_bytes=size_bytes, note="")
            # Whole chunks went up at the first try; only where this write ends within a chunk, others matter.
            first, size = begin // latest.chunk_bytes, latest.chunk_bytes
            chunks: Chunks = {}
            missing: list[tuple[int, Data]] = []
            for index in range(first, -(-(begin + len(view)) // size)):
                at = index * size - begin
                if at >= 0 and at + size <= len(view):
                    if at in kept:
                        chunks[index] = kept[at]
                    else:
                        missing.append((index, view[at : at + size]))
                else:
                    missing.append((index, self._merged(latest, index, view, at, size_bytes)))
            new = {index: ref for batch in self._upload(after, missing) for index, ref in batch.items()}
            kept.update({index * size - begin: ref for index, ref in new.items()})
            return after, chunks | new

        with self.intents.held():
            return self.versions.publish(self.versions.latest(blob), change).number

    def _merged(self, version: Version, index: int, view: memoryview, at: int, size_bytes: int) -> Data:
        """Chunk `index` of a version, with `view` laid over it from -`at` on."""
        size = version.chunk_bytes
        chunk = bytearray(min(size, size_bytes - index * size))
        old = self.snapshot(version).read(index * size, size) if index < version.chunks else b""
        chunk[: len(old)] = old
        piece = view[max(at, 0) : at + size]
        begin = max(-at, 0)
        chunk[begin : begin + len(piece)] = piece
        return chunk

    def _drafted(
        self, version: Version, base: Version, chunks: Iterable[tuple[int, Data]]
    ) -> tuple[Version | None, Chunks]:
        """Upload a version's chunks in bounded memory. Returns the last draft, if any, and the other chunks.

        Drafts are versions of an unnamed blob. As with a clone's source, garbage collection keeps only their
        referenced nodes.
        """
        draft = None
        rest: Chunks = {}
        leaves: set[int] = set()
        with self.intents.held() as intent, closing(self._upload(version, chunks)) as batches:
            fields = msgspec.structs.replace(version, blob=uuid.uuid4().hex[:16], note="", intent=intent)
            home, key, due_s = self.records.home, DRAFTS + fields.blob, time.monotonic() + DRAFT_S
            try:
                for batch in batches:
                    self.intents.renew()
                    if len(rest) >= DRAFT_CHUNKS or len(leaves) >= DRAFT_LEAVES or time.monotonic() > due_s:
                        if not (draft := self.versions.create(fields, draft or base, rest)):
                            raise Refused(f"there is a blob {fields.blob} already")
                        retried(home.put)([(key, str(time.time()).encode())])
                        rest, leaves, due_s = {}, set(), time.monotonic() + DRAFT_S
                    rest |= batch
                    leaves.update(index // FANOUT for index in batch)
            except StoreFull:
                home.delete([key])
                raise
            if draft:
                retried(home.delete)([key])
        return draft, rest

    def _upload(self, version: Version, chunks: Iterable[tuple[int, Data]]) -> Generator[Chunks]:
        """Upload a version's chunks in parallel, consuming the iterable only as fast as the upload."""
        codec = check_codec(version.codec)
        pace = Pace(BATCH_BYTES // version.chunk_bytes)
        waiting: deque[Started[Chunks]] = deque()
        source = iter(chunks)
        try:
            while pieces := list(islice(source, pace.chunks)):
                for index, data in pieces:
                    _check_chunk(version, index, data)
                if len(waiting) == BATCHES:
                    yield waiting.popleft().result()
                small = not waiting and len(pieces) == 1 < pace.chunks  # the whole write is one chunk
                waiting.append(Started(self.threads, partial(self._keep, pieces, codec, small, pace)))
            while waiting:
                yield waiting.popleft().result()
        except StoreFull:
            self.freed()  # no version refers to the chunks that did fit
            raise
        finally:
            # Also after a failure, as the caller may reuse its buffers on return.
            wait([each.future for each in waiting if not each.future.cancel()])

    def _keep(self, pieces: list[tuple[int, Data]], codec: int, small: bool, pace: Pace) -> Chunks:
        chunks: Chunks = {}
        indexes, packed = [], []
        for index, data in pieces:
            name = digest(data)
            if name == zeros_digest(len(data)):
                chunks[index] = None
                continue
            used, stored = pack(data, codec)
            indexes.append(index)
            packed.append((ChunkRef(name, used), stored))
        return chunks | dict(zip(indexes, self.providers.store(packed, small=small, pace=pace), strict=True))


def pin_key(holder: str, blob: str, number: int) -> str:
    return f"pins/{blob}/{number:08d}/{holder}"


def _taken(latest: Version, epoch: int) -> Refused:
    text = f"another host has taken this disk over (blob {latest.blob}: epoch {latest.epoch}, not {epoch})"
    return Refused(text, hint="luc ps shows where its VM runs")


def _check(latest: Version, base: int, epoch: int) -> None:
    if latest.epoch > epoch:
        raise _taken(latest, epoch)
    if latest.number != base:
        raise Refused(
            f"others have published version {latest.number} since this disk began with {base}",
            hint=SAVE,
        )


def _check_chunk(version: Version, index: int, data: Data) -> None:
    size_bytes = min(version.chunk_bytes, version.size_bytes - index * version.chunk_bytes)
    if index < 0 or size_bytes <= 0 or memoryview(data).nbytes != size_bytes:
        raise InputError(f"blob {version.blob}: {len(data)} bytes cannot be chunk {index}")
