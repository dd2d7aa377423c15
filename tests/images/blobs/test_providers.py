"""Placement of copies, and reads and writes while providers are unreachable, slow, full or corrupt."""

from __future__ import annotations

from itertools import pairwise
from unittest.mock import patch

import pytest

from lucos.common.errors import InputError
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.stores import StoreAway, StoreFailed
from support.images.memory_store import FaultyStore

SMALL = 4096
DATA = b"".join(bytes([number]) * SMALL for number in range(1, 33))


def chunks_of(store: FaultyStore) -> set[str]:
    return {key for key in store.objects if key.startswith("chunks/")}


def three(settings: BlobSettings) -> tuple[list[FaultyStore], Blobs]:
    stores = [FaultyStore(name) for name in "abc"]
    return stores, Blobs(stores, settings)


def written(blobs: Blobs) -> str:
    """A blob of DATA, written in several batches, so that the policy gets a choice for each."""
    blob = blobs.create(chunk_bytes=SMALL)
    for begin in range(0, len(DATA), 4 * SMALL):
        blobs.append(blob, DATA[begin : begin + 4 * SMALL])
    return blob


def test_round_robin_spreads_the_copies() -> None:
    stores, blobs = three(BlobSettings(replicas=2))
    written(blobs)
    counts = [len(chunks_of(store)) for store in stores]
    assert sum(counts) == 64
    assert min(counts) >= 16


def test_the_least_used_gets_the_copies() -> None:
    stores, blobs = three(BlobSettings(placement="least-used"))
    stores[0].free, stores[1].free, stores[2].free = 10, 30, 20
    written(blobs)
    assert [len(chunks_of(store)) for store in stores] == [0, 32, 0]


def test_near_providers_get_copies_first_and_are_read_first() -> None:
    stores, blobs = three(BlobSettings(replicas=2, placement="locality", near=("c",)))
    blob = written(blobs)
    assert len(chunks_of(stores[2])) == 32
    before = [store.calls for store in stores[:2]]
    snapshot = blobs.open(blob)
    snapshot.refs(0, 32)
    during = [store.calls for store in stores[:2]]
    assert snapshot.read(0, len(DATA)) == DATA
    assert [store.calls for store in stores[:2]] == during != before


def test_a_chunk_that_exists_anywhere_is_not_written_again() -> None:
    stores, blobs = three(BlobSettings(replicas=2))
    written(blobs)
    before = [chunks_of(store) for store in stores]
    written(blobs)
    assert [chunks_of(store) for store in stores] == before


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_reads_go_on_without_any_one_provider(lost: int) -> None:
    stores, blobs = three(BlobSettings(replicas=2))
    blob = written(blobs)
    stores[lost].failing = True
    assert blobs.open(blob).read(0, len(DATA)) == DATA
    fresh = Blobs(stores, BlobSettings(replicas=2))
    assert fresh.open(blob).read(0, len(DATA)) == DATA


def test_writes_need_a_quorum_and_the_home() -> None:
    stores, blobs = three(BlobSettings(replicas=3))
    blob = blobs.create(SMALL, chunk_bytes=SMALL)
    stores[1].failing = True
    assert blobs.write(blob, 0, b"a" * SMALL) == 2
    stores[2].failing = True
    with pytest.raises(StoreFailed, match=r"1 of 2 copies could be made: store .: unreachable"):
        blobs.write(blob, 0, b"b" * SMALL)
    stores[1].failing = stores[2].failing = False
    stores[0].failing = True
    with pytest.raises(StoreFailed, match="store a: unreachable"):
        blobs.write(blob, 0, b"b" * SMALL)
    stores[0].failing = False
    assert blobs.read(blob, blobs.latest(blob).number, 0, SMALL) == b"a" * SMALL


def test_another_provider_steps_in_for_one_that_fails() -> None:
    stores, blobs = three(BlobSettings(replicas=2, quorum=2))
    stores[1].failing = True
    written(blobs)
    assert len(chunks_of(stores[0])) == len(chunks_of(stores[2])) == 32


def test_wrong_data_is_never_returned(caplog: pytest.LogCaptureFixture) -> None:
    stores, blobs = three(BlobSettings(replicas=2))
    blob = written(blobs)
    for key in chunks_of(stores[1]):
        stores[1].objects[key] = b"?" + stores[1].objects[key][1:]
    assert blobs.open(blob).read(0, len(DATA)) == DATA
    assert "of b: another hash" in caplog.text
    for store in stores:
        for key in chunks_of(store):
            store.objects[key] = store.objects[key][:-1]
    with pytest.raises(StoreFailed, match=r"cannot be had: . has other data"):
        blobs.open(blob).read(0, len(DATA))


@pytest.mark.parametrize("away", [0, 1])
def test_a_corrupt_copy_is_no_loss_while_another_is_unreachable(away: int) -> None:
    stores = [FaultyStore(name) for name in "ab"]
    blobs = Blobs(stores, BlobSettings(replicas=2))
    snapshot, corrupt = blobs.open(written(blobs)), stores[1 - away]
    for key in chunks_of(corrupt):
        corrupt.objects[key] = b"?" + corrupt.objects[key][1:]
    with patch.object(stores[away], "read_into", side_effect=StoreAway("off")), pytest.raises(StoreAway):
        snapshot.read(0, SMALL)
    assert snapshot.read(0, len(DATA)) == DATA


def test_a_slow_provider_is_routed_around() -> None:
    stores, blobs = three(BlobSettings(replicas=2, threads=2))
    blob = written(blobs)
    stores[1].late_s = 0.5
    snapshot = blobs.open(blob)
    before = stores[1].calls
    for _ in range(2):
        assert snapshot.read(0, len(DATA)) == DATA
    # Both threads meet it once; without a way around, sixteen chunks of each read would wait for it.
    assert stores[1].calls - before < 8


def test_settings_that_cannot_be_kept_are_refused() -> None:
    for settings in (BlobSettings(replicas=4), BlobSettings(replicas=0), BlobSettings(replicas=2, quorum=3)):
        with pytest.raises(InputError, match="replicas with a quorum of"):
            three(settings)


def test_versions_are_in_order_at_every_provider() -> None:
    stores, blobs = three(BlobSettings(replicas=2))
    blob = written(blobs)
    for store in stores:
        numbers = [int(key[-8:]) for key in sorted(store.objects) if key.startswith(f"blobs/{blob}/0")]
        assert all(b == a + 1 for a, b in pairwise(numbers))
        assert len(numbers) == 9
