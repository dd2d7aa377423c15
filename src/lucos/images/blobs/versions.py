"""Versions of blobs, published by atomically creating the next number.

The first writer to create a number wins. There are no locks, and a crashed writer leaves nothing to undo.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial

import msgspec

from lucos.common.errors import Refused, UnknownObject
from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.headers import HEADER_BYTES, Version
from lucos.images.blobs.intents import Intents
from lucos.images.blobs.pending import Pending, or_pending
from lucos.images.blobs.tree import FANOUT, Growth, Load, Tree, height
from lucos.images.blobs.version_formats import Shelf
from lucos.images.stores.base import Data, NoObject, StoreFailed
from lucos.images.stores.outages import retried, ride_out

NODES_CACHED = 1024
"""Nodes in memory, of 4.6 kB at most; enough for 32 GiB read in any order."""
TRIES_MAX = 1000
"""Limit on attempts to publish. Each failed attempt means that another writer published first."""
BACK_MAX = 64
"""How many versions back to search for replaced interim versions; checkpoints may lie between."""
COMPACTED_MAX = 1024
"""Limit on the leaves that a new version copies from earlier ones: 4.7 MB."""

log = logging.getLogger("lucos.images")


class Versions:
    """Reads and publishes versions."""

    def __init__(self, shelf: Shelf, intents: Intents) -> None:
        self.shelf = shelf
        self._intents = intents
        self._node = lru_cache(maxsize=NODES_CACHED)(self.load)
        self.pending: Pending | None = None

    def load(self, pointer: bytes, size_bytes: int) -> bytes:
        """The node at a pointer, past the cache."""
        stored = partial(self.shelf.node, pointer, size_bytes)
        if self.pending is None:
            return ride_out(stored)
        return ride_out(partial(or_pending, stored, partial(self.pending.node, pointer, size_bytes)))

    def get(self, blob: str, number: int) -> Version:
        """Raises `UnknownObject` for what was never published, or was dropped."""
        try:
            version = self.header(blob, number)
        except NoObject:
            raise UnknownObject(f"blob {blob} has no version {number}") from None
        if version.dropped:
            raise UnknownObject(f"version {number} of blob {blob} was dropped")
        return version

    def header(self, blob: str, number: int) -> Version:
        """A version's header, even if the version was dropped. Raises `NoObject`."""
        return self.shelf.header(blob, number)

    def mark(self, version: Version, *, dropped: bool) -> None:
        """Set or clear a version's `dropped` flag."""
        self.shelf.replace(msgspec.structs.replace(version, dropped=dropped))

    def latest(self, blob: str) -> Version:
        """The latest version of a blob."""
        number = self.shelf.latest(blob)
        if number == 0:
            raise UnknownObject(f"there is no blob {blob}")
        return self.get(blob, number)

    def first(self, blob: str) -> Version:
        """The earliest version that was not dropped."""
        try:
            return self.get(blob, 1)
        except UnknownObject:
            return self.log(blob)[-1]

    def log(self, blob: str) -> list[Version]:
        """All versions that were not dropped, the latest first."""
        found = [self.latest(blob)]
        if found[0].number > 1:
            numbers, headers = self.shelf.numbers(blob), self.shelf.headers(blob)
            for number in reversed(numbers):
                if number < found[0].number:
                    with suppress(NoObject):  # stripped meanwhile
                        found.append(headers.get(number) or self.header(blob, number))
        return [version for version in found if not version.dropped]

    def of_seals(self, blob: str) -> dict[str, Version]:
        """The first version that has the data of each uploaded seal."""
        return {it.own_seal: it for it in self.log(blob) if it.own_seal and not it.awaited_seal}

    def after_placeholders(self, base: Version) -> Version:
        """The version that a successor of `base` must follow."""
        latest = self.latest(base.blob)
        return latest if latest.repeats(base) else base

    def tree(self, version: Version) -> Tree:
        return Tree(version.root, height(version.chunks), self._node)

    def publish(
        self,
        base: Version,
        change: Callable[[Version], tuple[Version, dict[int, ChunkRef | None]]],
    ) -> Version:
        """Publish what `change` makes of the latest version, again for each version that came between.

        `change` gets the latest version and returns the next one's fields (`number`, `parent`, `root`,
        `time_s` and `writer` are filled in here) and its chunks that differ; it raises to give up. `base` is
        where to begin.
        """
        for _ in range(TRIES_MAX):
            fields, chunks = change(base)
            version = self.create(fields, base, chunks)
            if version is not None:
                return version
            base = self.latest(base.blob)
        raise Refused(f"blob {base.blob}: {TRIES_MAX} other versions came first")

    def create(
        self,
        fields: Version,
        base: Version,
        chunks: dict[int, ChunkRef | None],
        writer: bytes = b"",
        *,
        interim: bool = False,
        draft: Version | None = None,
        publish: Callable[[Version], bool] | None = None,
        load: Load | None = None,
        placeholder: str | msgspec.UnsetType = msgspec.UNSET,
    ) -> Version | None:
        """Create the version after `base` (or the first of another blob); None when its number is taken.

        A `draft` is `base` with more changes, which become this version's, too. `publish` writes the record
        of a version that changes nothing, in place of the shelf.
        """
        number = base.number + 1 if fields.blob == base.blob else 1

        def grow(copied: Iterable[int]) -> tuple[bytes, Data]:
            growth = Growth(fields.blob, number, HEADER_BYTES, load or self._node)
            return growth.update(
                self.tree(draft or base), height(fields.chunks), chunks, copied
            ), growth.nodes

        grown = None
        if interim and chunks and not draft:  # one that changes nothing is known by its root
            try:
                grown = grow(self._to_compact(base, chunks))
            except StoreFailed as error:  # of a part of the tree that this version may not need to read
                log.warning("the tree of blob %s is not compacted: %s", base.blob, error.message)
        root, nodes = grown or grow(())
        only_grows = fields.data_in == "pool" and fields.size_bytes > base.size_bytes
        version = msgspec.structs.replace(
            fields,
            number=number,
            parent=(base.blob, base.number) if base.number else None,
            root=root,
            nodes=digest(nodes),
            time_s=time.time(),
            writer=writer + uuid.uuid4().bytes,
            interim=interim,
            placeholder=placeholder,
            restore=(draft or base).restore,
            data_in=msgspec.UNSET if chunks and not only_grows else (draft or fields).data_in,
        )
        if publish:
            assert not nodes
            self._intents.check()
        return version if (publish(version) if publish else self._create(version, nodes)) else None

    def prune(self, base: Version, lost: Mapping[bytes, int]) -> Version | None:
        """Like `create`, with zeros for the `lost` nodes. Each pointer maps to the node's first chunk."""

        def load(pointer: bytes, size_bytes: int) -> bytes:
            return bytes(size_bytes) if pointer in lost else self._node(pointer, size_bytes)

        return self.create(base, base, dict.fromkeys(lost.values()), load=load)

    def succeed(self, blob: str, source: Version, note: str, after: int = 0) -> Version:
        """Publish the content of `source` as the next version of `blob`, under a new epoch."""
        for _ in range(TRIES_MAX):
            latest = self.latest(blob)
            if after not in (0, latest.number):
                raise Refused(f"blob {blob}: another version came first", hint="try again")
            version = msgspec.structs.replace(
                source,
                blob=blob,
                number=latest.number + 1,
                parent=(source.blob, source.number),
                epoch=latest.epoch + 1,
                nodes=digest(b""),
                time_s=time.time(),
                writer=uuid.uuid4().bytes,
                note=note,
                intent="",
                interim=False,
                placeholder=msgspec.UNSET,
            )
            if self._create(version, b""):
                return version
        raise Refused(f"blob {blob}: {TRIES_MAX} other versions came first")

    def replaced_by(self, version: Version) -> list[int]:
        """The preceding interim versions that `version` supersedes.

        The search stops at a revert, because no later version contains the data from before it.
        """
        found = []
        for _ in range(BACK_MAX):
            if not version.follows:
                break
            try:
                version = self.header(version.blob, version.number - 1)
            except NoObject:  # nobody can tell any more what it went on from
                break
            if version.interim:
                if version.dropped:
                    break
                found.append(version.number)
        return found

    def with_handovers(self, blob: str, number: int) -> list[int]:
        """A version, plus the adjacent ones that only record a takeover by a later epoch.

        Excludes version 1, from which a disk's space is measured, and the last version before a revert.
        Raises `UnknownObject`.
        """

        def took_over(number: int) -> bool:
            try:
                before, version, after = (
                    self.header(blob, min(number + step, latest)) for step in (-1, 0, 1)
                )
                return version.epoch > before.epoch and not version.by_mirror and after.follows
            except NoObject:  # nobody can tell any more
                return False

        latest, found = self.latest(blob).number, [number]
        for step in (-1, 1):
            at = number + step
            while 1 < at <= latest and took_over(at):
                found.append(at)
                at += step
        return found

    def _to_compact(self, base: Version, changed: Iterable[int]) -> list[int]:
        """Choose leaves for the next version to copy, so that old versions can be freed. One chunk per leaf.

        A version keeps all its nodes while any is in use. So every 2nd version copies the live leaves of the
        one before, every 4th those of the 3 before, and so on. A tree then spans few versions.
        """
        number, written = base.number + 1, {index // FANOUT for index in changed}

        def left() -> Iterator[tuple[int, int]]:
            leaves = self.tree(base).leaves_after(base.blob, number & (number - 1))
            return (leaf for leaf in leaves if leaf[1] // FANOUT not in written)

        # Whole versions, as a part frees nothing; first those of which least is left.
        freed, available = set(), COMPACTED_MAX
        for holder, size in reversed(Counter(holder for holder, _ in left()).most_common()):
            if (available := available - size) >= 0:
                freed.add(holder)
        return [first for holder, first in left() if holder in freed] if freed else []

    @retried
    def _create(self, version: Version, nodes: Data) -> bool:
        self._intents.check()
        failure: StoreFailed | None = None
        try:
            if self.shelf.create(version, nodes):
                return True
        except StoreFailed as error:
            failure = error
        # An answer may have been lost on its way, here or within the adapter: then the object is ours.
        try:
            if self.get(version.blob, version.number).writer == version.writer:
                return True
        except UnknownObject:
            pass
        if failure is not None:
            raise failure
        return False
