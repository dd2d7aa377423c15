"""Blobs against a model: every version is the bytes it was published with, for ever."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.images.blobs import Blobs
from lucos.images.stores import FileStore, StoreFailed
from lucos.images.stores.base import Data
from support.images.memory_store import MemoryStore

SMALL = 4096


@pytest.fixture
def blobs(tmp_path: Path) -> Iterator[Blobs]:
    made = Blobs([FileStore(tmp_path / "store")])
    yield made
    made.close()


def test_a_commit_changes_whole_chunks_of_its_base(blobs: Blobs) -> None:
    blob = blobs.create(3 * SMALL + 10, chunk_bytes=SMALL)
    version = blobs.commit(blob, [(1, b"a" * SMALL), (3, b"b" * 10)], base=1, note="first")
    assert (version.number, version.parent, version.note) == (2, (blob, 1), "first")
    assert blobs.read(blob, 2, 0, 1 << 20) == bytes(SMALL) + b"a" * SMALL + bytes(SMALL) + b"b" * 10
    assert blobs.read(blob, 1, 0, 1 << 20) == bytes(3 * SMALL + 10)
    assert list(blobs.open(blob).extents()) == [(SMALL, SMALL), (3 * SMALL, 10)]


def test_a_blob_begins_with_what_it_is_made_of(blobs: Blobs) -> None:
    blob = blobs.create(SMALL + 3, chunk_bytes=SMALL, chunks=[(1, b"end")], note="from a file")
    assert blobs.read(blob, 1, 0, 1 << 20) == bytes(SMALL) + b"end"
    clone = blobs.clone(blob, note="from a blob")
    assert [blobs.latest(each).note for each in (blob, clone)] == ["from a file", "from a blob"]
    with pytest.raises(InputError, match="cannot be chunk 1"):
        blobs.create(SMALL, chunk_bytes=SMALL, chunks=[(1, b"end")])


def test_commits_are_refused_when_their_base_or_epoch_is_stale(blobs: Blobs) -> None:
    blob = blobs.create(SMALL, chunk_bytes=SMALL)
    blobs.commit(blob, [(0, b"a" * SMALL)], base=1)
    with pytest.raises(Refused, match="published version 2 since this disk began with 1"):
        blobs.commit(blob, [(0, b"b" * SMALL)], base=1)
    assert blobs.fence(blob, 7).number == blobs.fence(blob, 7).number == 3
    with pytest.raises(Refused, match="epoch 7"):
        blobs.commit(blob, [(0, b"b" * SMALL)], base=3, epoch=6)
    with pytest.raises(Refused, match="epoch 7"):
        blobs.fence(blob, 6)
    assert blobs.read(blob, 3, 0, SMALL) == b"a" * SMALL


def test_a_version_whose_answer_was_lost_is_published_once() -> None:
    class Forgetful(MemoryStore):
        def create(self, key: str, data: Data) -> bool:
            super().create(key, data)
            raise StoreFailed("time-out")

    blobs = Blobs([Forgetful()])
    blob = blobs.create(chunk_bytes=SMALL)
    assert blobs.append(blob, b"a") == 2
    assert blobs.commit(blob, [(0, b"b")], base=2).number == 3
    assert blobs.read(blob, 3, 0, 10) == b"b"


def test_what_does_not_exist_or_does_not_fit_is_said(blobs: Blobs) -> None:
    blob = blobs.create(SMALL + 1, chunk_bytes=SMALL)
    with pytest.raises(UnknownObject, match="no version 2"):
        blobs.open(blob, 2)
    with pytest.raises(UnknownObject, match="no blob"):
        blobs.latest("00112233aabbccdd")
    for index, size_bytes in ((0, 1), (1, SMALL), (2, 1), (-1, SMALL)):
        with pytest.raises(InputError, match="cannot be chunk"):
            blobs.commit(blob, [(index, b"x" * size_bytes)], base=1)
    with pytest.raises(InputError, match="power of two"):
        blobs.create(chunk_bytes=5000)
    with pytest.raises(InputError, match="cannot shrink"):
        blobs.commit(blob, [], base=1, size_bytes=1)
