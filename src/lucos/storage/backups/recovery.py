"""Finds a good copy of a damaged chunk, in the image store or on a backup target."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from functools import cached_property

from lucos.common.errors import Refused, UnknownObject
from lucos.images.blobs import Blobs, ChunkRef
from lucos.images.blobs.chunks import CHUNK_BYTES_MAX, CODECS, digest, pack
from lucos.images.stores.base import Data, StoreFailed
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.repository.index import Index, open_index
from lucos.storage.repository.notes import damaged_slots, read_notes
from lucos.storage.repository.packs import Slots
from lucos.storage.repository.pages import Entry, Pages
from lucos.storage.repository.pieces import SplitChunks
from lucos.storage.repository.repository import Repository, quiet

log = logging.getLogger("lucos.images")


class Recovery:
    """Finds intact copies of chunks, trying the store before the backup targets. Not thread-safe."""

    def __init__(self, blobs: Blobs, targets: KnownTargets) -> None:
        self._providers = blobs.providers
        self._targets = targets
        self._buffer = memoryview(bytearray(CHUNK_BYTES_MAX))
        self._stack = ExitStack()

    def close(self) -> None:
        self._stack.close()

    def plain(self, hashed: bytes, *, backups: bool = True) -> bytes | None:
        """The data with this hash."""
        for codec in CODECS.values():
            with suppress(StoreFailed):
                size_bytes = self._providers.read_into(ChunkRef(hashed, codec), self._buffer)
                return bytes(self._buffer[:size_bytes])
        return self._from_backups(hashed) if backups else None

    def packed(self, key: str, backups: bool = True) -> Data | None:
        """An intact copy of a chunk, compressed as its key requires; None if there is none."""
        ref = ChunkRef.of(key)
        if (plain := self.plain(ref.hash, backups=backups)) is None:
            return None
        codec, data = pack(plain, ref.codec)
        return data if codec == ref.codec else None

    def restore(self, keys: Iterable[str]) -> None:
        """Put lost objects back into the store, as far as they are chunks that have a good copy."""
        for key in keys:
            if key.startswith("chunks/") and (data := self.packed(key)) is not None:
                self._providers.store([(ChunkRef.of(key), data)])

    def _from_backups(self, hashed: bytes) -> bytes | None:
        for source in [*self._sources]:
            pages, index, damaged, split = source
            ids = [pages.packs.objects.keys.id_of(hashed, page=False)]
            try:
                # A pack with one bad sector is noted as a whole, so it is worth a try.
                for location in (index.find(ids, damaged) or index.find(ids, {})).values():
                    (data,) = pages.read([Entry(hashed, *location)])
                    if isinstance(data, bytes) and digest(data) == hashed:
                        return data
                if joined := split.read(hashed):
                    return joined
            except StoreFailed as error:
                log.warning("the repair continues without a target: %s", error.message)
                self._sources.remove(source)
        return None

    @cached_property
    def _sources(self) -> list[tuple[Pages, Index, Slots, SplitChunks]]:
        found = []
        for target in self._targets.all():
            try:
                pages = self._stack.enter_context(Repository.open(target)).pages
                index = self._stack.enter_context(open_index(pages.packs, self._targets.indexes))
                index.refresh(quiet)
                split = self._stack.enter_context(closing(SplitChunks(pages)))
                found.append((pages, index, damaged_slots(read_notes(pages.packs.objects)), split))
            except (StoreFailed, UnknownObject, Refused) as error:
                log.warning("the repair continues without a target: %s", error.message)
        return found
