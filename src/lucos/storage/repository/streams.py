"""Turns a disk or a document into trees of pages. It reads only the chunks that the target may lack."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from lucos.images.blobs.chunks import digest, zeros_digest
from lucos.images.blobs.tree import FANOUT, height
from lucos.images.stores.base import Data
from lucos.storage.repository.contents import Content
from lucos.storage.repository.manifests import Disk, Stream
from lucos.storage.repository.pages import BATCH_BYTES, SPLIT, ZEROS, Entry
from lucos.storage.repository.parent import Chunk, Parent, fingerprint
from lucos.storage.repository.writer import Writer

PIECE_BYTES = 64 << 10
PIECES_MAX = 16
"""Larger chunks are stored whole. This bounds the pages in memory."""


class _Read(NamedTuple):
    hash: bytes
    data: Data
    pieces: dict[int, tuple[bytes, Data]]


class _Tree:
    """Writes the pages above leaves that come in order."""

    def __init__(self, writer: Writer, size_bytes: int, chunk_bytes: int) -> None:
        self._writer, self._size_bytes, self._chunk_bytes = writer, size_bytes, chunk_bytes
        self._open: list[dict[int, Entry]] = [{} for _ in range(height(-(-size_bytes // chunk_bytes)) + 1)]
        self._data_bytes = 0

    def add(self, leaf: int, entries: Mapping[int, Entry]) -> None:
        if entries:
            self.add_page(leaf, self._writer.page(entries), len(entries), max(entries))

    def add_page(self, leaf: int, page: Entry, count: int, last: int) -> None:
        end = (leaf * FANOUT + last + 1) * self._chunk_bytes
        self._data_bytes += count * self._chunk_bytes - max(0, end - self._size_bytes)
        self._put(0, leaf, page)

    def finish(self) -> Stream:
        for level in range(len(self._open) - 1):
            self._close(level)
        root = self._open[-1][0].packed() if self._open[-1] else ZEROS
        return Stream(
            size_bytes=self._size_bytes, chunk_bytes=self._chunk_bytes, data_bytes=self._data_bytes, root=root
        )

    def _put(self, level: int, number: int, page: Entry) -> None:
        if next(iter(self._open[level]), number) // FANOUT != number // FANOUT:
            self._close(level)
        self._open[level][number] = page

    def _close(self, level: int) -> None:
        pages, self._open[level] = self._open[level], {}
        if pages:
            above = self._writer.page({number % FANOUT: page for number, page in pages.items()})
            self._put(level + 1, min(pages) // FANOUT, above)


class StreamWriter:
    """With `piece_bytes`, new chunks are stored in pieces, so that a small change costs one piece.

    A chunk that the target has whole stays whole until it changes.
    """

    def __init__(
        self, writer: Writer, content: Content, piece_bytes: int = 0, parent: Disk | None = None
    ) -> None:
        self._writer, self._content = writer, content
        count, rest = divmod(content.chunk_bytes, piece_bytes or content.chunk_bytes)
        self._split_in = 1 if rest or count > PIECES_MAX else count
        self._piece_bytes = content.chunk_bytes // self._split_in
        self._chunks = _Tree(writer, content.size_bytes, content.chunk_bytes)
        self._pieces = _Tree(writer, content.size_bytes, self._piece_bytes)
        self._parent: Parent | None = None
        self._changed: bytes | None = None
        if parent and parent.chunk_bytes == content.chunk_bytes and parent.split_in in (1, self._split_in):
            self._parent = Parent(writer.pages, parent, writer.index, writer.avoided)
            self._changed = content.changed(parent.seal if parent.size_bytes == content.size_bytes else "")

    def run(self, progress: Callable[[int], None] = lambda _: None) -> Stream:
        """`progress` gets the offset that is reached."""
        leaf_bytes = FANOUT * self._content.chunk_bytes
        leaves = range(-(-self._content.size_bytes // leaf_bytes))
        for branch in (leaves[first : first + FANOUT] for first in leaves[::FANOUT]):
            if self._parent:
                self._parent.load(branch)
            changed = {leaf: found for leaf in branch if (found := self._hashes_if_changed(leaf)) is not None}
            if self._parent:
                self._parent.prefetch(changed)
            for leaf in branch:
                if leaf not in changed and self._take_leaf(leaf):
                    continue
                if hashes := changed[leaf] if leaf in changed else self._content.hashes(leaf):
                    progress(leaf * leaf_bytes)
                    self._write_leaf(leaf, hashes, progress)
        pieces = self._pieces.finish()
        return replace(self._chunks.finish(), pieces=pieces if pieces.data_bytes else None)

    def _is_unchanged(self, first: int, count: int) -> bool:
        return self._changed is not None and {*self._changed[first : first + count]} == {0}

    def _hashes_if_changed(self, leaf: int) -> dict[int, bytes | None] | None:
        pages = self._parent.pages(leaf) if self._parent else []
        if pages and self._is_unchanged(leaf * FANOUT, FANOUT):
            return None
        hashes = self._content.hashes(leaf)
        return None if pages and pages[0] and pages[0][1].fingerprint == fingerprint(hashes) else hashes

    def _take_leaf(self, leaf: int) -> bool:
        pages = self._parent.pages(leaf) if self._parent else []
        for at, page in enumerate(pages, -1):
            if page:
                tree, number = (self._chunks, leaf) if at < 0 else (self._pieces, leaf * self._split_in + at)
                tree.add_page(number, page[0], page[1].count, page[1].last)
        return bool(pages)

    def _write_leaf(
        self, leaf: int, hashes: Mapping[int, bytes | None], progress: Callable[[int], None]
    ) -> None:
        first, before = leaf * FANOUT, self._parent.chunks(leaf) if self._parent else {}
        chunks = {at: chunk for at, chunk in before.items() if self._is_unchanged(first + at, 1)}
        chunks |= self._existing({at: it for at, it in hashes.items() if it and at not in chunks}, before)
        unknown = [at for at in hashes if at not in chunks]
        count = max(1, BATCH_BYTES // self._content.chunk_bytes)
        for batch in (unknown[at : at + count] for at in range(0, len(unknown), count)):
            if batch[0] != unknown[0]:
                progress((first + batch[0]) * self._content.chunk_bytes)
            found = self._writer.readers.map(self._read, [first + at for at in batch])
            read = {at: each for at, each in zip(batch, found, strict=True) if each}
            chunks |= self._existing({at: each.hash for at, each in read.items()}, before)
            chunks |= self._store({at: each for at, each in read.items() if at not in chunks})
        self._chunks.add(leaf, {at: chunk.entry for at, chunk in chunks.items()})
        pages: dict[int, dict[int, Entry]] = defaultdict(dict)
        for at, chunk in chunks.items():
            for piece, entry in chunk.pieces.items():
                number, position = divmod((first + at) * self._split_in + piece, FANOUT)
                pages[number][position] = entry
        for number in sorted(pages):
            self._pieces.add(number, pages[number])

    def _existing(self, hashes: Mapping[int, bytes], before: Mapping[int, Chunk]) -> dict[int, Chunk]:
        same = {at: before[at] for at, it in hashes.items() if at in before and before[at].entry.hash == it}
        whole = self._writer.find({at: it for at, it in hashes.items() if at not in same})
        return same | {at: Chunk(entry, {}) for at, entry in whole.items()}

    def _store(self, read: Mapping[int, _Read]) -> dict[int, Chunk]:
        whole = self._writer.store({at: each[:2] for at, each in read.items() if not each.pieces})
        chunks = {at: Chunk(whole.get(at) or Entry(each.hash, *SPLIT), {}) for at, each in read.items()}
        pieces = {(at, piece): it for at, each in read.items() for piece, it in each.pieces.items()}
        for (at, piece), entry in self._writer.store(pieces).items():
            chunks[at].pieces[piece] = entry
        return chunks

    def _read(self, index: int) -> _Read | None:
        """None for zeros."""
        data, size = memoryview(self._content.read(index)), self._piece_bytes
        if (hashed := digest(data)) == zeros_digest(len(data)):
            return None
        pieces: dict[int, tuple[bytes, Data]] = {}
        if self._split_in > 1 and len(data) == self._content.chunk_bytes:
            for at in range(self._split_in):
                if (own := digest(piece := data[at * size : (at + 1) * size])) != zeros_digest(size):
                    pieces[at] = own, piece
        return _Read(hashed, data, pieces)
