"""Writes the streams of one backup. It reads and sends only chunks that the target lacks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby

import msgspec

from lucos.backups.repository.index import Index
from lucos.backups.repository.manifests import Stream
from lucos.backups.repository.notes import Location
from lucos.backups.repository.packs import SLOTS, Packs, Slots, assemble, new_pack, pack_key
from lucos.backups.repository.pages import ZEROS, Entry, entries_of
from lucos.images.blobs import CHUNK_BYTES, ChunkRef, Snapshot
from lucos.images.blobs.chunks import CODECS, ENTRY_BYTES, digest, pack
from lucos.images.blobs.tree import FANOUT, NOTHING, Tree, children
from lucos.images.stores.base import Data

PACK_BYTES = 16 << 20
"""The target size of a pack, before compression."""
UPLOADS = 4

Read = Callable[[int], Data]
"""Gives the chunk at a position of a page."""


@dataclass
class _Open:
    """A pack whose chunks have their slots, and are read when it is full."""

    name: bytes
    chunks: list[tuple[bytes, Read, int]] = field(default_factory=list)
    size_bytes: int = 0


class Writer:
    """Writes chunks into packs. Never deduplicates against `avoided` chunks. Not thread-safe."""

    def __init__(self, packs: Packs, index: Index, avoided: Slots, session: str) -> None:
        self._session = session
        self._packs = packs
        self._index = index
        self._avoided = avoided
        # Pages have packs of their own, so that a whole tree takes few requests.
        self._open = {page: _Open(new_pack(session)) for page in (False, True)}
        self._unsent: dict[bytes, tuple[bytes, int]] = {}
        self._threads = ThreadPoolExecutor(UPLOADS, thread_name_prefix="backup-uploads")
        self._uploads: deque[tuple[_Open, Future[tuple[bytes, int, int]]]] = deque()
        self.read_bytes = self.sent_bytes = 0

    def disk(self, snapshot: Snapshot, progress: Callable[[int], None] = lambda _: None) -> Stream:
        """`progress` gets the offset that is reached."""

        def read(first: int, leaf: Sequence[bytes], at: int) -> Data:
            buffer = memoryview(bytearray(snapshot.chunk_bytes))
            return buffer[: snapshot.read_ref(first + at, ChunkRef.unpack(leaf[at]), buffer)]

        def leaves() -> Iterator[tuple[int, dict[int, bytes], Read]]:
            nothing = bytes(ENTRY_BYTES)
            for number, leaf in _leaves(snapshot.tree, snapshot.tree.root, snapshot.tree.level, 0):
                progress(number * FANOUT * snapshot.chunk_bytes)
                hashes = {at: ref[:32] for at, ref in enumerate(leaf) if ref != nothing}
                yield number, hashes, partial(read, number * FANOUT, leaf)

        return self._stream(snapshot.size_bytes, snapshot.chunk_bytes, leaves())

    def document(self, data: bytes) -> Stream:
        view = memoryview(data)
        chunks = [view[at : at + CHUNK_BYTES] for at in range(0, len(view), CHUNK_BYTES)]
        batches = (chunks[first : first + FANOUT] for first in range(0, len(chunks), FANOUT))
        leaves = (
            (number, dict(enumerate(map(digest, batch))), batch.__getitem__)
            for number, batch in enumerate(batches)
        )
        return self._stream(len(data), CHUNK_BYTES, leaves)

    def copy(self, hashed: bytes, fetch: Callable[[bytes], bytes | None], *, page: bool) -> Location | None:
        """Another copy of a damaged chunk: one that the target has, or a new one from `fetch`."""
        chunk = self._packs.objects.keys.id_of(hashed, page=page)
        if found := self._index.find([chunk], self._avoided):
            return found[chunk]
        if page or (data := fetch(hashed)) is None:  # only this target has its pages
            return None
        return entries_of(self._place({0: hashed}, lambda _: data, len(data), page=False)[0])[0][1:]

    def flush(self) -> None:
        """Upload the open packs, and wait for all uploads."""
        for page in self._open:
            self._send(page=page)
        while self._uploads:
            self._await_upload()

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)

    def _stream(
        self, size_bytes: int, chunk_bytes: int, leaves: Iterable[tuple[int, dict[int, bytes], Read]]
    ) -> Stream:
        stream = Stream(size_bytes=size_bytes, chunk_bytes=chunk_bytes, data_bytes=0, root=ZEROS)
        data_bytes = 0

        def lowest() -> Iterator[tuple[int, bytes]]:
            nonlocal data_bytes
            for number, hashes, read in leaves:
                if hashes:
                    end = (number * FANOUT + max(hashes) + 1) * chunk_bytes
                    data_bytes += len(hashes) * chunk_bytes - max(0, end - size_bytes)
                    yield number, self._page(self._place(hashes, read, chunk_bytes, page=False))

        def above(pages: Iterable[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
            for number, batch in groupby(pages, lambda page: page[0] // FANOUT):
                yield number, self._page({at % FANOUT: entry for at, entry in batch})

        pages = lowest()
        for _ in range(stream.level):
            pages = above(pages)
        root = dict(pages).get(0, ZEROS)
        return msgspec.structs.replace(stream, data_bytes=data_bytes, root=root)

    def _page(self, entries: dict[int, bytes]) -> bytes:
        page = b"".join([entries.get(at, ZEROS) for at in range(FANOUT)])
        return self._place({0: digest(page)}, lambda _: page, len(page), page=True)[0]

    def _place(
        self, hashes: dict[int, bytes], read: Read, chunk_bytes: int, *, page: bool
    ) -> dict[int, bytes]:
        """The entries of the chunks with these hashes."""
        id_of = self._packs.objects.keys.id_of
        ids = [id_of(each, page=page) for each in hashes.values()]
        places = self._index.find(ids, self._avoided)
        places |= {chunk: self._unsent[chunk] for chunk in ids if chunk in self._unsent}
        entries = {}
        for (at, hashed), chunk in zip(hashes.items(), ids, strict=True):
            if chunk not in places:
                filling = self._open[page]
                places[chunk] = self._unsent[chunk] = filling.name, len(filling.chunks)
                filling.chunks.append((chunk, read, at))
                filling.size_bytes += chunk_bytes
                if filling.size_bytes >= PACK_BYTES or len(filling.chunks) == SLOTS:
                    self._send(page=page)
            entries[at] = Entry(hashed, *places[chunk]).packed()
        return entries

    def _send(self, *, page: bool) -> None:
        full, self._open[page] = self._open[page], _Open(new_pack(self._session))
        if full.chunks:
            # One more waits, so that no thread is idle while this one writes the index.
            if len(self._uploads) > UPLOADS:
                self._await_upload()
            self._uploads.append((full, self._threads.submit(self._upload, full, page=page)))

    def _await_upload(self) -> None:
        sent, upload = self._uploads.popleft()
        index, read_bytes, sent_bytes = upload.result()
        self._index.add(sent.name, index)
        self.read_bytes += read_bytes
        self.sent_bytes += sent_bytes
        for chunk, *_ in sent.chunks:
            del self._unsent[chunk]

    def _upload(self, full: _Open, *, page: bool) -> tuple[bytes, int, int]:
        cipher, chunks, read_bytes = self._packs.cipher(full.name), [], 0
        for slot, (chunk, read, at) in enumerate(full.chunks):
            plain = read(at)
            read_bytes += 0 if page else len(plain)
            codec, packed = pack(plain, CODECS["zstd"])
            chunks.append((chunk, slot, codec, cipher.encrypt(packed, chunk)))
        index, data = assemble(cipher, chunks)
        chunks.clear()
        self._packs.objects.add(pack_key(full.name), data, spare=True)
        return index, read_bytes, len(data)


def _leaves(tree: Tree, pointer: bytes, level: int, number: int) -> Iterator[tuple[int, list[bytes]]]:
    if pointer != NOTHING and level == 0:
        yield number, children(tree.load, pointer, 0)
    elif pointer != NOTHING:
        for at, child in enumerate(children(tree.load, pointer, level)):
            yield from _leaves(tree, child, level - 1, number * FANOUT + at)
