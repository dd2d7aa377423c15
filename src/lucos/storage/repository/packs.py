"""Packs: many encrypted chunks in one object, behind an index of them.

A chunk keeps its pack and its slot for life. A prune takes chunks out of a pack, which changes only offsets.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from lucos.images.blobs.chunks import CHUNK_BYTES_MAX, unpack
from lucos.images.stores.base import Data, NoObject
from lucos.storage.repository.keys import ID_BYTES, Cipher
from lucos.storage.repository.target import Damaged, Objects

DATA = "data/"
NAME_BYTES = 16
"""Length of a pack's name: random bytes, then the id of the session that wrote it."""
SLOTS = 1024
"""Chunks in a pack at most."""
ALL_SLOTS = (1 << SLOTS) - 1
INDEXES_CACHED = 256
GAP_BYTES = 128 << 10
"""Chunks that lie closer together are read with one request."""

_ROW = struct.Struct(f">{ID_BYTES}sHBI")
_LENGTH = struct.Struct(">I")
_INDEX = b"index"
_OVERHEAD_BYTES = _LENGTH.size + 28
_FIRST_BYTES = _OVERHEAD_BYTES + SLOTS * _ROW.size
_WHOLE_BYTES = 1 << 30
"""More than any pack has. A read that names a size gets a longer timeout from S3."""
_NAME = re.compile(r"([0-9a-f]{2})/(\1[0-9a-f]{30})")

Slots = dict[bytes, int]
"""A set of chunks: for each pack a bit for each slot."""


class Wanted(NamedTuple):
    id: bytes
    pack: bytes
    slot: int


class Row(NamedTuple):
    """A chunk in the index of its pack."""

    id: bytes
    slot: int
    codec: int
    offset: int
    size_bytes: int


def pack_key(pack: bytes) -> str:
    return f"{DATA}{pack[:1].hex()}/{pack.hex()}"


def new_pack(session: str) -> bytes:
    return os.urandom(NAME_BYTES - len(session) // 2) + bytes.fromhex(session)


def session_of(pack: bytes) -> str:
    return pack[-6:].hex()


def list_packs(objects: Objects) -> dict[bytes, int]:
    """The size of each pack in bytes."""
    found = ((_NAME.fullmatch(name), size_bytes) for name, size_bytes in objects.sizes(DATA).items())
    return {bytes.fromhex(match[2]): size_bytes for match, size_bytes in found if match}


def has_slot(slots: Slots, pack: bytes, slot: int) -> bool:
    return bool(slots.get(pack, 0) >> slot & 1)


def add_slots(slots: Slots, more: Slots) -> None:
    for pack, bits in more.items():
        slots[pack] = slots.get(pack, 0) | bits


def slots_as_text(slots: Slots) -> dict[str, str]:
    return {pack.hex(): f"{bits:x}" for pack, bits in slots.items()}


def slots_from_text(text: dict[str, str]) -> Slots:
    return {bytes.fromhex(pack): int(bits, 16) for pack, bits in text.items()}


def rows_of(index: bytes) -> Iterator[Row]:
    offset = _OVERHEAD_BYTES + len(index)
    for chunk, slot, codec, size_bytes in _ROW.iter_unpack(index):
        yield Row(chunk, slot, codec, offset, size_bytes)
        offset += size_bytes


def slots_of(index: bytes) -> int:
    """A bit for each slot that the pack with this index has."""
    count = len(index) // _ROW.size
    if not count or _ROW.unpack(index[-_ROW.size :])[1] == count - 1:  # slots ascend, so none is missing
        return (1 << count) - 1
    return sum(1 << int(row[1]) for row in _ROW.iter_unpack(index))


def size_of(index: bytes) -> int:
    """How many bytes the pack with this index has."""
    return _OVERHEAD_BYTES + len(index) + sum(int(row[-1]) for row in _ROW.iter_unpack(index))


def assemble(cipher: Cipher, chunks: Sequence[tuple[bytes, int, int, Sequence[Data]]]) -> tuple[bytes, bytes]:
    """The index and the whole of a pack. Each chunk has its id, slot, codec and encrypted pieces."""
    index = b"".join(_ROW.pack(*head, sum(map(len, pieces))) for *head, pieces in chunks)
    body = (piece for *_, pieces in chunks for piece in pieces)
    return index, b"".join([_LENGTH.pack(len(index)), *cipher.encrypt(index, _INDEX), *body])


class Packs:
    """Reads chunks, from any thread."""

    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self._known = lru_cache(maxsize=INDEXES_CACHED)(lambda _pack: dict[int, Row]())

    def index(self, pack: bytes) -> bytes:
        """Read a pack's current index from the target. Raises `Damaged`."""
        try:
            data = self._get(pack, 0, _FIRST_BYTES)
        except Damaged:  # the bad sector may lie behind the index
            data = self._get(pack, 0, _OVERHEAD_BYTES + int.from_bytes(self._get(pack, 0, _LENGTH.size)))
        return self._index(pack, data)

    def read(self, wanted: Sequence[Wanted]) -> list[bytes | Damaged]:
        """The plain bytes of each chunk, or what is wrong with it."""
        by_pack: dict[bytes, dict[Wanted, None]] = {}
        for each in wanted:
            by_pack.setdefault(each.pack, {})[each] = None
        batches = [*by_pack.items()]
        others = [self.objects.threads.submit(self._read, *batch) for batch in batches[1:]]
        try:
            found = self._read(*batches[0]) if batches else {}
        finally:
            wait(others)
        for other in others:
            found |= other.result()
        return [found[each] for each in wanted]

    def whole(self, pack: bytes) -> tuple[list[Row], memoryview]:
        """Read a whole pack in one request. Raises `Damaged`."""
        data = self._get(pack, 0, _WHOLE_BYTES)
        return [*rows_of(self._index(pack, data))], memoryview(data)

    def thin(self, pack: bytes, slots: int) -> int:
        """Repack a pack without these slots. Returns the bytes freed."""
        rows, data = self.whole(pack)
        kept = [
            (row.id, row.slot, row.codec, [data[row.offset : row.offset + row.size_bytes]])
            for row in rows
            if not slots >> row.slot & 1
        ]
        if len(kept) == len(rows):
            return 0
        _, thinned = assemble(self.cipher(pack), kept)
        self.objects.replace(pack_key(pack), thinned)
        return len(data) - len(thinned)

    def cipher(self, pack: bytes) -> Cipher:
        return self.objects.keys.cipher(pack_key(pack))

    def plain(self, pack: bytes, cipher: Cipher, row: Row, data: Data) -> bytes | Damaged:
        try:
            packed = cipher.decrypt(data, row.id)
            return unpack(packed, row.codec, CHUNK_BYTES_MAX) if row.codec else packed
        except ValueError as error:
            return self.damaged(pack, f"chunk {row.slot}: {error}")

    def damaged(self, pack: bytes, why: object) -> Damaged:
        return self.objects.damaged(pack_key(pack), why)

    def _read(self, pack: bytes, wanted: Iterable[Wanted]) -> dict[Wanted, bytes | Damaged]:
        found: dict[Wanted, bytes | Damaged] = {}
        rows, cipher = self._known(pack), self.cipher(pack)
        # A prune may move the chunks after the index was read, even right after.
        for fresh in (not rows, True, True):
            if not (left := [each for each in wanted if not isinstance(found.get(each), bytes)]):
                break
            try:
                if fresh:
                    rows = {row.slot: row for row in rows_of(self.index(pack))}
                    self._known(pack).update(rows)
                there = {
                    rows[each.slot]: each
                    for each in left
                    if each.slot in rows and rows[each.slot].id == each.id
                }
                for run in _runs(there):
                    found |= {there[row]: data for row, data in self._read_run(pack, cipher, run).items()}
            except Damaged as error:
                return dict.fromkeys(left, error) | found
        lacking = {
            each: self.damaged(pack, f"it lacks chunk {each.slot}") for each in wanted if each not in found
        }
        return found | lacking

    def _read_run(self, pack: bytes, cipher: Cipher, run: Sequence[Row]) -> dict[Row, bytes | Damaged]:
        begin, end = run[0].offset, run[-1].offset + run[-1].size_bytes
        try:
            data = memoryview(self._get(pack, begin, end - begin))
        except Damaged as error:
            if len(run) == 1:
                return {run[0]: error}
            # A bad sector costs only its own chunk.
            return {row: self._read_run(pack, cipher, [row])[row] for row in run}
        return {
            row: self.plain(pack, cipher, row, data[row.offset - begin :][: row.size_bytes]) for row in run
        }

    def _index(self, pack: bytes, data: bytes) -> bytes:
        length = int.from_bytes(data[: _LENGTH.size])
        with suppress(ValueError):
            return self.cipher(pack).decrypt(data[_LENGTH.size : _OVERHEAD_BYTES + length], _INDEX)
        raise self.damaged(pack, "its index is not as it was written")

    def _get(self, pack: bytes, offset: int, size_bytes: int) -> bytes:
        try:
            return self.objects.get(pack_key(pack), offset, size_bytes)
        except NoObject:
            raise self.damaged(pack, "it is missing") from None


def _runs(rows: Iterable[Row]) -> Iterator[list[Row]]:
    run: list[Row] = []
    for row in sorted(rows, key=lambda row: row.offset):
        if run and row.offset - run[-1].offset - run[-1].size_bytes > GAP_BYTES:
            yield run
            run = []
        run.append(row)
    if run:
        yield run
