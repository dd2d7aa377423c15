"""Finds the versions, tree nodes and chunks that images refer to."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import suppress
from itertools import repeat

from lucos.images.blobs.blobs import DRAFTS, Blobs
from lucos.images.blobs.catalogue import Catalogue, unpack_name
from lucos.images.blobs.chunks import ENTRY_BYTES, ChunkRef
from lucos.images.blobs.headers import Version, version_key
from lucos.images.blobs.intents import intents_in
from lucos.images.blobs.pins import REMOVED, pins_of
from lucos.images.blobs.tree import NOTHING, NodeSet, Tree, children, height, place
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed, keys_in, objects_in

_NO_CHUNK = bytes(ENTRY_BYTES)


class Traversal:
    """An incremental traversal: each `walk` visits only new tree nodes. It stores no chunk keys.

    A blob is live if it belongs to a named image, has a pinned version, or its creator's intent is active.
    """

    def __init__(self, blobs: Blobs, *, skip_broken: bool = False) -> None:
        """`skip_broken` ignores unreadable objects. Callers that delete must not use it."""
        self._blobs = blobs
        self._skip_broken = skip_broken
        self.found: dict[str, list[int]] = {}
        """The numbers of all versions that were there when `live` was found, by blob."""
        self.live: set[str] = set()
        self.versions: set[tuple[str, int]] = set()
        """The live versions."""
        self.dropped: set[tuple[str, int]] = set()
        """Versions of live blobs that were dropped."""
        self.records: set[str] = set()
        """Keys of versions that are live or hold nodes that live ones refer to."""
        self._nodes = NodeSet()
        self._final: set[tuple[str, int]] = set()
        """The visited versions, except placeholders, which may be filled before the next walk."""
        self._needed: set[str] = set()
        """The live blobs, except those that only a removed host pins, which may be partly lost."""

    def walk(self, *, compare: bool = False) -> Iterator[set[bytes]]:
        """Find what is live now, and yield the chunks that it refers to as packed `ChunkRef`s, leaf by leaf.

        A chunk may come many times. With `compare`, not again for a version that has it in the same leaf as
        the one before; that takes twice as many reads.
        """
        pinned = self.find_live()
        self.dropped = set()
        for blob in self.live:
            before = None
            for number, header in self._unvisited(blob):
                try:
                    version = header(number)
                    if version.dropped and (blob, number) not in pinned:
                        self.dropped.add((blob, number))
                        continue
                    self.versions.add((blob, number))
                    if not version.awaited_seal:
                        self._final.add((blob, number))
                    yield from self.visit(version, before)
                    before = version if compare else None
                except (NoObject, StoreFailed) as error:
                    if self._skip_broken:
                        continue
                    if blob in self._needed or isinstance(error, StoreAway):
                        raise self._unreadable(blob, number, error) from error
                    self._nodes = (
                        NodeSet()
                    )  # other versions may share those that were not walked to their end

    def _unvisited(self, blob: str) -> Iterator[tuple[int, Callable[[int], Version]]]:
        """The unvisited version numbers of a blob, each with a function that reads its header."""
        found = self.found.get(blob, [])
        numbers = [number for number in found if (blob, number) not in self._final]
        while numbers:
            header = self.headers(blob, numbers)
            yield from ((number, header) for number in numbers)
            if (blob, found[-1]) not in self.dropped:
                break
            # It was the latest when it was listed: its data is in versions that came since.
            now = self._blobs.versions.shelf.at_home(blob).get(blob, [])
            numbers = [number for number in now if number > found[-1]]
            found += numbers

    def headers(self, blob: str, numbers: Sized) -> Callable[[int], Version]:
        """A function like `header` that reads these versions' headers with few requests."""
        versions, known = self._blobs.versions, {}
        if len(numbers) > 1:
            with suppress(StoreFailed):  # said with the version that it concerns
                known = versions.shelf.headers(blob)
        return lambda number: known.get(number) or versions.header(blob, number)

    def find_live(self) -> set[tuple[str, int]]:
        """Set `found` and `live`; the versions that are pinned."""
        # Ask only the home: a stale copy would get live data deleted.
        home = self._blobs.records.home
        # Order matters: a creator records an intent first, and names its blob before the intent ends.
        self.found = self._blobs.versions.shelf.at_home()
        writing = {
            name for name, intent in intents_in(home).items() if intent.alive(self._blobs.node) is not False
        }
        pinned: set[tuple[str, int]] = set()
        self._needed = set()
        # Twice: a name or pin may be replaced by a new one that comes before it in a list begun already.
        for _ in range(2):
            pins = [entry.key.split("/") for entry in home.list("pins/")]
            pinned |= {(blob, int(number)) for _, blob, number, _ in pins}
            self._needed |= {blob for _, blob, _, holder in pins if not holder.endswith(REMOVED)}
            for key, data in objects_in(home, "names/").items():
                image = unpack_name(key, data)
                self._needed |= {image.blob, *image.parts.values()}
        for blob, numbers in self.found.items():
            if blob not in self._needed and self._maker(blob, numbers[0]) in writing:
                self._needed.add(blob)
        drafts = {key.removeprefix(DRAFTS) for key in keys_in(home, DRAFTS)} & self.found.keys()
        self.live = self._needed | drafts | {blob for blob, _ in pinned}
        return pinned

    def _unreadable(self, blob: str, number: int, error: NoObject | StoreFailed) -> StoreFailed:
        """The error for an unreadable version, naming its user and how to delete it."""
        if isinstance(error, StoreAway):
            return StoreAway(error.message, hint=error.hint or "luc host ls shows which hosts are alive")
        names = [
            each.name for each in Catalogue(self._blobs).all() if blob in (each.blob, *each.parts.values())
        ]
        hosts = sorted({*pins_of(self._blobs, blob).values()} - {""})
        if names:
            what = f"the image {names[0]}@{number}"
            cure = f"luc image verify lists the damage, and luc image rm {names[0]} gives the image up"
        elif hosts:
            what = f"version {number} of blob {blob}, which a disk on {hosts[0]} needs,"
            cure = f"if {hosts[0]} is permanently lost: luc host rm {hosts[0]}, then luc image gc --orphans"
        else:
            what = f"version {number} of blob {blob}, which a disk on an unknown host needs,"
            cure = "if that host was removed: luc image gc --orphans"
        why = error.message if isinstance(error, StoreFailed) else f"{error} is missing"
        return StoreFailed(f"{what} cannot be read: {why}", hint=f"bring back hosts that keep images; {cure}")

    def _maker(self, blob: str, number: int) -> str:
        try:
            return self._blobs.versions.header(blob, number).intent
        except NoObject:
            return ""

    def visit(self, version: Version, before: Version | None = None) -> Iterator[set[bytes]]:
        """As `walk`, for one version, which is compared with the one `before`."""
        self.records.add(version_key(version.blob, version.number))
        tree = self._blobs.versions.tree(version)
        comparable = before is not None and height(before.chunks) == tree.level
        waiting = [(tree.root, before.root if before and comparable else NOTHING, tree.level)]
        while waiting:
            pointer, other, level = waiting.pop()
            if pointer == NOTHING or pointer in self._nodes:
                continue
            try:
                if not self._nodes.has_beside(pointer):
                    yield self._hold(pointer)
                inside = children(tree.load, pointer, level)
            except StoreFailed:
                if self._skip_broken:
                    continue
                raise
            known = self._visited(tree, other, level)
            self._nodes.add(pointer)
            if level:
                waiting += zip(inside, known or repeat(NOTHING), repeat(level - 1), strict=False)
            else:
                yield {*inside} - {*known, _NO_CHUNK}

    def _hold(self, pointer: bytes) -> set[bytes]:
        """Mark the version that holds a node as needed. Returns the chunk with its nodes, if any."""
        home = place(pointer)
        self.records.add(version_key(home.blob, home.number))
        key = self._blobs.versions.shelf.chunk(home.blob, home.number)
        return {ChunkRef.of(key).pack()} if key else set()

    def _visited(self, tree: Tree, pointer: bytes, level: int) -> list[bytes]:
        """What a node holds, if it was visited."""
        if pointer != NOTHING and pointer in self._nodes:
            with suppress(StoreFailed):
                return children(tree.load, pointer, level)
        return []


class Reach(Traversal):
    """A traversal that also stores all chunk keys, at about 165 bytes each."""

    def __init__(self, blobs: Blobs, *, skip_broken: bool = False) -> None:
        super().__init__(blobs, skip_broken=skip_broken)
        self.chunks: set[str] = set()

    def grow(self) -> None:
        """Find what is live now, and all it refers to."""
        self._keep(self.walk())

    def add(self, version: Version) -> None:
        """Add all records and chunks that a version refers to."""
        self._keep(self.visit(version))

    def _keep(self, leaves: Iterable[set[bytes]]) -> None:
        self.chunks.update(ChunkRef.unpack(entry).key for entries in leaves for entry in entries)
