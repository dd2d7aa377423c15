"""Writes the chunks and pages of one backup into packs. It sends only those that the target lacks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TypeVar

from lucos.images.blobs.chunks import CODECS, digest, pack
from lucos.images.blobs.tree import FANOUT
from lucos.images.stores.base import Data
from lucos.images.stores.outages import TransferThreads
from lucos.storage.repository.index import Index
from lucos.storage.repository.notes import Location
from lucos.storage.repository.packs import SLOTS, Slots, assemble, new_pack, pack_key
from lucos.storage.repository.pages import ZEROS, Entry, Pages

PACK_BYTES = 16 << 20
"""The target size of a pack, before compression."""
UPLOADS = 4
READERS = 8

Key = TypeVar("Key")


@dataclass
class _Open:
    """A pack that is being filled: the id and data for each slot."""

    name: bytes
    chunks: list[tuple[bytes, bytes]] = field(default_factory=list)
    size_bytes: int = 0


class Writer:
    """Writes chunks into packs. Never deduplicates against `avoided` chunks. Not thread-safe."""

    def __init__(self, pages: Pages, index: Index, avoided: Slots, session: str) -> None:
        self._session = session
        self._packs = pages.packs
        self.pages, self.index, self.avoided = pages, index, avoided
        self.readers = TransferThreads(READERS, thread_name_prefix="backup-reads")
        # Pages have packs of their own, so that a whole tree takes few requests.
        self._open = {page: _Open(new_pack(session)) for page in (False, True)}
        self._unsent: dict[bytes, tuple[bytes, int]] = {}
        self._threads = TransferThreads(UPLOADS, thread_name_prefix="backup-uploads")
        self._uploads: deque[tuple[_Open, Future[tuple[bytes, int, int]]]] = deque()
        self.read_bytes = self.sent_bytes = 0

    def find(self, hashes: Mapping[Key, bytes], *, page: bool = False) -> dict[Key, Entry]:
        """The entries of those chunks that the target has, or gets from this writer."""
        ids = {key: self._packs.objects.keys.id_of(each, page=page) for key, each in hashes.items()}
        places = self._places([*ids.values()])
        return {key: Entry(hashes[key], *places[chunk]) for key, chunk in ids.items() if chunk in places}

    def store(self, chunks: Mapping[Key, tuple[bytes, Data]], *, page: bool = False) -> dict[Key, Entry]:
        """The entries of these chunks, each given with its hash."""
        ids = [self._packs.objects.keys.id_of(hashed, page=page) for hashed, _ in chunks.values()]
        places, entries = self._places(ids), {}
        for (key, (hashed, data)), chunk in zip(chunks.items(), ids, strict=True):
            if chunk not in places:
                filling = self._open[page]
                places[chunk] = self._unsent[chunk] = filling.name, len(filling.chunks)
                filling.chunks.append((chunk, bytes(data)))  # a view would keep a larger buffer alive
                filling.size_bytes += len(data)
                if filling.size_bytes >= PACK_BYTES or len(filling.chunks) == SLOTS:
                    self._send(page=page)
            entries[key] = Entry(hashed, *places[chunk])
        return entries

    def page(self, entries: Mapping[int, Entry]) -> Entry:
        page = b"".join([entries[at].packed() if at in entries else ZEROS for at in range(FANOUT)])
        return self.store({0: (digest(page), page)}, page=True)[0]

    def copy(self, hashed: bytes, fetch: Callable[[bytes], bytes | None], *, page: bool) -> Location | None:
        """Another copy of a damaged chunk: one that the target has, or a new one from `fetch`."""
        if found := self.find({0: hashed}, page=page):
            return found[0][1:]
        if page or (data := fetch(hashed)) is None:  # only this target has its pages
            return None
        return self.store({0: (hashed, data)})[0][1:]

    def flush(self) -> None:
        """Upload the open packs, and wait for all uploads."""
        for page in self._open:
            self._send(page=page)
        while self._uploads:
            self._await_upload()

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)
        self.readers.shutdown(cancel_futures=True)

    def _places(self, ids: list[bytes]) -> dict[bytes, Location]:
        unsent = {chunk: self._unsent[chunk] for chunk in ids if chunk in self._unsent}
        return self.index.find(ids, self.avoided) | unsent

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
        self.index.add(sent.name, index)
        self.read_bytes += read_bytes
        self.sent_bytes += sent_bytes
        for chunk, *_ in sent.chunks:
            del self._unsent[chunk]

    def _upload(self, full: _Open, *, page: bool) -> tuple[bytes, int, int]:
        cipher, chunks, read_bytes = self._packs.cipher(full.name), [], 0
        for slot, (chunk, plain) in enumerate(full.chunks):
            full.chunks[slot] = chunk, b""
            read_bytes += 0 if page else len(plain)
            codec, packed = pack(plain, CODECS["zstd"])
            chunks.append((chunk, slot, codec, cipher.encrypt(packed, chunk)))
        index, data = assemble(cipher, chunks)
        chunks.clear()
        self._packs.objects.add(pack_key(full.name), data, spare=True)
        return index, read_bytes, len(data)
