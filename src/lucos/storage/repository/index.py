"""A host's cache of all pack indexes, which backups use for deduplication.

An entry is used only if the target lists its pack with the same size. So the cache may safely be stale,
shared or deleted.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path

from lucos.common.errors import OperationFailed
from lucos.images.formats.qemu import Progress
from lucos.storage.repository.packs import Packs, Slots, has_slot, list_packs, rows_of, size_of, slots_of
from lucos.storage.repository.target import Damaged

BATCH_PACKS = 256
"""Packs in one transaction."""
BUSY_S = 600.0

_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA cache_size = -32768;
CREATE TABLE IF NOT EXISTS packs (number INTEGER PRIMARY KEY AUTOINCREMENT, name BLOB UNIQUE, size INTEGER);
CREATE TABLE IF NOT EXISTS indexes (pack INTEGER PRIMARY KEY, data BLOB);
CREATE TABLE IF NOT EXISTS chunks (id BLOB, pack INTEGER, slot INTEGER, PRIMARY KEY (id, pack)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS summaries (pack BLOB, slot INTEGER, data BLOB, PRIMARY KEY (pack, slot));
"""


@contextmanager
def open_index(packs: Packs, folder: Path | None) -> Iterator[Index]:
    """Open the index cache in `folder`, or a temporary one for None."""
    path = folder and folder / f"{packs.objects.id.encode().hex()[:32]}.db"
    try:
        if folder:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with closing(sqlite3.connect(path or "", timeout=BUSY_S, isolation_level="IMMEDIATE")) as db:
            db.executescript(_SCHEMA)
            yield Index(packs, db)
    except sqlite3.Error as error:
        if path and not isinstance(error, sqlite3.OperationalError):
            for suffix in ("", "-wal", "-shm"):
                with suppress(OSError):
                    Path(f"{path}{suffix}").unlink()
        text = f"this host's index of the target ({path or 'a temporary file'}) failed: {error}"
        raise OperationFailed(text, hint="check that its drive has free space, and try again") from None


class Index:
    """Locates chunks in the target's packs, after `refresh` or `add`. Not thread-safe."""

    def __init__(self, packs: Packs, db: sqlite3.Connection) -> None:
        self._packs = packs
        self._db = db
        self.sizes: dict[bytes, int] = {}
        """The bytes of each pack in the target."""
        self._slots: Slots = {}

    def refresh(self, progress: Progress) -> None:
        # In this order: what another process adds meanwhile is not taken for gone.
        known = dict(self._db.execute("SELECT name, size FROM packs"))
        self.sizes = list_packs(self._packs.objects)
        gone = iter(known.keys() - self.sizes.keys())
        while batch := [*islice(gone, BATCH_PACKS)]:
            with self._db:
                for pack in batch:
                    self._forget(pack)
        new = [pack for pack, size_bytes in self.sizes.items() if known.get(pack) != size_bytes]
        for at in range(0, len(new), BATCH_PACKS):
            progress("reading the target's indexes", 0, 0)
            batch = new[at : at + BATCH_PACKS]
            found = [*self._packs.objects.threads.map(self._read, batch)]
            with self._db:
                for pack, index in zip(batch, found, strict=True):
                    # A smaller one was thinned just now, and a larger one is cut off.
                    if index is not None and size_of(index) <= self.sizes[pack]:
                        self._insert(pack, index)

    def add(self, pack: bytes, index: bytes) -> None:
        with self._db:
            self._insert(pack, index)

    def find(self, ids: Collection[bytes], avoided: Slots) -> dict[bytes, tuple[bytes, int]]:
        """The pack and slot of each chunk that exists. Among duplicates, all hosts choose the same."""
        found: dict[bytes, tuple[bytes, int]] = {}
        marks = ",".join("?" * len(ids))
        query = (
            f"SELECT id, name, size, slot FROM chunks CROSS JOIN packs ON number = pack WHERE id IN ({marks})"
        )
        for chunk, pack, size_bytes, slot in self._db.execute(query, [*ids]).fetchall():
            if self.sizes.get(pack) == size_bytes and not has_slot(avoided, pack, slot):
                found[chunk] = min(found.get(chunk, (pack, slot)), (pack, slot))
        return found

    def of(self, pack: bytes) -> bytes | None:
        """The index of a pack, unless that is damaged."""
        query = "SELECT data FROM packs JOIN indexes ON pack = number WHERE name = ? AND size = ?"
        return next((data for (data,) in self._db.execute(query, (pack, self.sizes[pack])).fetchall()), None)

    def slots(self, pack: bytes) -> int:
        """A bit for each chunk of a pack; none if the pack is missing or its index is damaged."""
        if pack not in self._slots:
            self._slots[pack] = slots_of(self.of(pack) or b"") if pack in self.sizes else 0
        return self._slots[pack]

    def summary(self, pack: bytes, slot: int) -> bytes | None:
        """What `add_summaries` was given for a page."""
        query = "SELECT data FROM summaries WHERE pack = ? AND slot = ?"
        return next((data for (data,) in self._db.execute(query, (pack, slot)).fetchall()), None)

    def add_summaries(self, summaries: Mapping[tuple[bytes, int], bytes]) -> None:
        query = "INSERT OR REPLACE INTO summaries SELECT name, ?, ? FROM packs WHERE name = ?"
        if summaries:
            with self._db:
                self._db.executemany(query, [(slot, data, pack) for (pack, slot), data in summaries.items()])

    def _read(self, pack: bytes) -> bytes | None:
        try:
            return self._packs.index(pack)
        except Damaged:
            return None

    def _insert(self, pack: bytes, index: bytes) -> None:
        self._forget(pack)
        self.sizes[pack] = size_of(index)
        number = self._db.execute("INSERT INTO packs VALUES (NULL, ?, ?)", (pack, self.sizes[pack])).lastrowid
        self._db.execute("INSERT INTO indexes VALUES (?, ?)", (number, index))
        rows = ((row.id, number, row.slot) for row in rows_of(index))
        self._db.executemany("INSERT INTO chunks VALUES (?, ?, ?)", rows)

    def _forget(self, pack: bytes) -> None:
        self._db.execute("DELETE FROM summaries WHERE pack = ?", (pack,))
        for (number,) in self._db.execute(
            "DELETE FROM packs WHERE name = ? RETURNING number", (pack,)
        ).fetchall():
            [(index,)] = self._db.execute("DELETE FROM indexes WHERE pack = ? RETURNING data", (number,))
            rows = ((row.id, number) for row in rows_of(index))
            self._db.executemany("DELETE FROM chunks WHERE id = ? AND pack = ?", rows)
