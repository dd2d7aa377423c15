"""Relates pieces to the chunks of the image store, so that each can repair the other.

No pack index has this relation, so it is found in the pages of all backups, and only after damage.
"""

from __future__ import annotations

import functools
import sqlite3
from collections.abc import Callable, Container
from contextlib import suppress

from lucos.images.stores.base import StoreFailed
from lucos.storage.repository.manifests import Backup, Stream, read_manifests
from lucos.storage.repository.packs import Slots
from lucos.storage.repository.pages import SPLIT, Entry, Pages
from lucos.storage.repository.target import Damaged

Fetch = Callable[[bytes], bytes | None]
"""Gives the data that has a hash."""


def with_pieces(fetch: Fetch, pages: Pages, wanted: Container[bytes]) -> Fetch:
    """Extend `fetch` to the `wanted` pieces, which it cuts out of their chunks."""

    @functools.cache
    def homes() -> dict[bytes, dict[bytes, slice]]:
        found: dict[bytes, dict[bytes, slice]] = {}
        seen: Slots = {}
        for disk, pieces in _split_disks(pages):
            for index, piece in pages.chunks(pieces, lambda *_: None, seen):
                with suppress(Damaged):
                    if piece.hash in wanted and (chunk := pages.find(disk, index // disk.split_in)):
                        at = index % disk.split_in * pieces.chunk_bytes
                        found.setdefault(piece.hash, {})[chunk.hash] = slice(at, at + pieces.chunk_bytes)
        return found

    def cut_out(hashed: bytes) -> bytes | None:
        chunks = homes().get(hashed, {})
        return next((data[part] for chunk, part in chunks.items() if (data := fetch(chunk))), None)

    return lambda hashed: fetch(hashed) or cut_out(hashed)


class SplitChunks:
    """Reads split chunks by their hashes. The first read lists them all in a temporary file."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self._db = sqlite3.connect("")

    def close(self) -> None:
        self._db.close()

    def read(self, hashed: bytes) -> bytes | None:
        try:
            disks = self._disks
            places = self._db.execute("SELECT disk, at FROM chunks WHERE hash = ?", (hashed[:8],)).fetchall()
        except sqlite3.Error as error:
            raise StoreFailed(f"cannot list the target's chunks in a temporary file: {error}") from None
        for disk, index in places:
            (data,) = self._pages.read_chunks(disks[disk], [(index, Entry(hashed, *SPLIT))])
            if isinstance(data, bytes):
                return data
        return None

    @functools.cached_property
    def _disks(self) -> list[Stream]:
        disks = [disk for disk, _ in _split_disks(self._pages)]
        seen: Slots = {}
        rows = (
            (entry.hash[:8], number, index)
            for number, disk in enumerate(disks)
            for index, entry in self._pages.chunks(disk, lambda *_: None, seen)
            if entry.is_split
        )
        self._db.execute("CREATE TABLE chunks (hash BLOB PRIMARY KEY, disk, at) WITHOUT ROWID")
        self._db.executemany("INSERT OR IGNORE INTO chunks VALUES (?, ?, ?)", rows)
        return disks


def _split_disks(pages: Pages) -> list[tuple[Stream, Stream]]:
    """The disks that have pieces, with those. Newest first, as later backups avoid known damage."""
    backups = [each for each in read_manifests(pages.packs.objects).values() if isinstance(each, Backup)]
    backups.sort(key=lambda backup: -backup.time_s)
    return [(disk, disk.pieces) for backup in backups for disk in backup.disks.values() if disk.pieces]
