"""Seals of one mirror; `tests/disks/service/test_replicated_seals.py` has those of replicas."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from threading import Event

import pytest

from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local import merge_pace
from lucos.disks.mirrors.local.chain import allocated_bytes
from lucos.disks.mirrors.pins import renew_pins
from lucos.images import drive
from lucos.images.blobs import Blobs
from lucos.images.stores.base import keys_in
from lucos.lab.processes import wait_until
from lucos.model.vm.volume import SEALS_MAX
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read, read_seal, run
from support.storage.seal_history import RevertHistory, SealHistory

BLOCK, CHUNK, SIZE = 4096, 256 << 10, 4 << 20


@pytest.fixture
def blobs(monkeypatch: pytest.MonkeyPatch) -> Iterator[Blobs]:
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)
    with closing(Blobs([MemoryStore()])) as blobs:
        yield blobs


def create(folder: Path, blobs: Blobs) -> Mirror:
    """Full of `a`, and sealed as "first"."""
    disk = Mirror.create(folder, blobs, blobs.open(blobs.create(SIZE, chunk_bytes=CHUNK)), QUIET)
    disk.write(0, memoryview(b"a" * SIZE))
    disk.seal("first")
    return disk


@pytest.fixture
def disk(tmp_path: Path, blobs: Blobs) -> Iterator[Mirror]:
    with closing(create(tmp_path, blobs)) as disk:
        yield disk


@pytest.mark.parametrize(
    ("kind", "seed"), [*product([RevertHistory], range(60)), *product([SealHistory], (69, 319, 719))]
)
@pytest.mark.sample(3)
def test_seals_survive_crashes_and_failed_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type[SealHistory], seed: int
) -> None:
    kind(Random(seed), tmp_path, monkeypatch).run()


def test_a_write_after_a_seal_takes_one_block(disk: Mirror, tmp_path: Path) -> None:
    before = allocated_bytes(tmp_path)
    disk.write(BLOCK + 1, memoryview(b"b"))
    assert allocated_bytes(tmp_path) == before + BLOCK < 1.1 * SIZE
    assert read(disk, BLOCK - 1, 4) == b"aaba"
    assert read_seal(disk, "first") == b"a" * SIZE


def test_a_discard_frees_its_space_when_the_seal_is_dropped(disk: Mirror, tmp_path: Path) -> None:
    disk.zero(0, SIZE)
    assert [*disk.extents(0, SIZE)] == [(SIZE, True)]
    assert read_seal(disk, "first") == b"a" * SIZE
    disk.seals.drop("first")
    wait_until(lambda: disk.local.layers.is_flat, 30, "the merge")
    assert allocated_bytes(tmp_path) < CHUNK
    assert read(disk) == bytes(SIZE)


def test_a_merge_needs_the_space_of_one_step(
    disk: Mirror, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.zero(0, SIZE)
    disk.seal("empty")
    disk.seals.drop("first")
    disk.seals.merge()
    disk.write(0, memoryview(b"b" * SIZE))
    sizes: list[int] = []
    monkeypatch.setattr(merge_pace, "STEP_MAX_BYTES", CHUNK)
    monkeypatch.setattr(os, "fdatasync", lambda _: sizes.append(allocated_bytes(tmp_path)))
    disk.seals.drop("empty")
    disk.seals.merge()
    assert SIZE < max(sizes) < SIZE + 2 * CHUNK


def test_a_merge_on_a_full_drive_only_frees_space(
    disk: Mirror, blobs: Blobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk.write(0, memoryview(b"b" * SIZE))
    disk.commit()
    disk.seal("second")
    usage = shutil.disk_usage(tmp_path)._replace(free=CHUNK)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    disk.seals.drop("first")
    with pytest.raises(OperationFailed, match="reserved for guests"):
        disk.seals.merge()
    assert allocated_bytes(tmp_path) < SIZE + CHUNK
    assert len(keys_in(blobs.records.home, "pins/")) == 1
    assert read_seal(disk, "second") == b"b" * SIZE


def test_merges_keep_up_with_checkpoints(disk: Mirror, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("REST_FACTOR", "REST_MAX_S"):
        monkeypatch.setattr(merge_pace, name, 1e9)
    disk.write(0, memoryview(b"b" * SIZE))
    for seal in "1234567":
        disk.seal(seal)
        disk.seals.keep_only([seal])
    wait_until(lambda: len(disk.local.layers.stack) == 2, 30, "the merges")


def test_merges_rest_adapt_their_steps_and_take_turns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spans_s: list[float] = []
    monkeypatch.setattr(merge_pace, "monotonic", lambda: round(sum(spans_s), 6))
    monkeypatch.setattr(merge_pace, "sleep", lambda span_s: spans_s.append(max(span_s, 1e-6)))

    def rest_s(pace: merge_pace.MergePace, work_s: float) -> float:
        spans_s.append(work_s)
        before_s = sum(spans_s)
        pace.next_step()
        return round(sum(spans_s) - before_s, 3)

    def start(name: str) -> closing[merge_pace.MergePace]:
        (tmp_path / name).mkdir()
        return closing(merge_pace.MergePace(tmp_path / name, lambda: None, lambda: False))

    with start("a") as first, start("b") as second:
        assert {rest_s(first, 0.01) for _ in range(9)} == {0.02}
        assert first.step_bytes() == 32 << 20
        assert rest_s(first, 2.0) == 4.0
        assert first.step_bytes() == 4 << 20
        assert rest_s(second, 0.01) == merge_pace.REST_MAX_S


def test_a_disk_closes_while_its_merge_waits(
    tmp_path: Path, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits, turn = Event(), os.open(tmp_path, os.O_RDONLY)
    monkeypatch.setattr(merge_pace, "sleep", lambda _: waits.set())
    fcntl.flock(turn, fcntl.LOCK_EX)
    with closing(create(tmp_path / "disk", blobs)) as disk:
        disk.write(0, memoryview(b"b" * SIZE))
        disk.seals.drop("first")
        assert waits.wait(30)
    assert not disk.local.layers.is_flat
    os.close(turn)
    with closing(Mirror.open(tmp_path / "disk", blobs, QUIET)) as disk:
        wait_until(lambda: disk.local.layers.is_flat, 30, "the merge")
        assert read(disk) == b"b" * SIZE


def test_a_bookmark_keeps_the_changes_and_no_data(disk: Mirror, tmp_path: Path) -> None:
    disk.seals.bookmark("first", "nas")
    disk.seals.drop("first")
    disk.write(0, memoryview(b"b" * 2 * CHUNK))
    disk.zero(5 * CHUNK + BLOCK, BLOCK)
    disk.seal("second")
    disk.seals.merge()
    assert allocated_bytes(tmp_path) < SIZE + CHUNK
    assert dict(disk.seals.changed("first", "second").present()) == {0: 2**64 - 1, 1: 2**64 - 1, 5: 0b10}
    with pytest.raises(UnknownObject):
        disk.seals.open("first")
    disk.seals.bookmark("second", "nas")
    assert disk.seals.changed("first", "second") is None


def test_a_revert_writes_only_the_changed_blocks(disk: Mirror, tmp_path: Path) -> None:
    disk.write(BLOCK, memoryview(b"b"))
    disk.zero(CHUNK, BLOCK)
    disk.commit()
    disk.seal("undo")
    newer, before = read(disk), allocated_bytes(tmp_path)
    for again in "12":
        disk.revert("first")
        assert read(disk) == b"a" * SIZE
        assert allocated_bytes(tmp_path) == before + 2 * BLOCK
        disk.seal(again)
    disk.revert("undo")
    assert read(disk) == newer


def test_a_revert_that_does_not_fit_changes_nothing(disk: Mirror, monkeypatch: pytest.MonkeyPatch) -> None:
    disk.zero(0, SIZE)
    disk.seal("undo")
    monkeypatch.setattr(drive, "spare_bytes", lambda size_bytes: size_bytes)
    with pytest.raises(Refused, match="needs up to 4"):
        disk.revert("first")
    assert read(disk) == bytes(SIZE)


def test_the_reader_of_a_dropped_seal_fails(disk: Mirror) -> None:
    reader = disk.seals.open("first")
    disk.seals.drop("first")
    disk.seal("first")
    with pytest.raises(OperationFailed, match="deleted"):
        reader.read_chunk(0, memoryview(bytearray(CHUNK)))


def test_the_number_of_seals_is_bounded(disk: Mirror) -> None:
    for number in range(SEALS_MAX - 1):
        disk.seal(str(number))
    disk.seal("first")
    with pytest.raises(Refused, match="limit"):
        disk.seal("more")


def test_a_seal_pins_its_base(disk: Mirror, blobs: Blobs, tmp_path: Path) -> None:
    def pins() -> list[str]:
        return [*keys_in(blobs.records.home, "pins/")]

    (first,) = pins()
    disk.commit()
    assert first in pins()
    blobs.records.delete([first])
    renew_pins(blobs, [tmp_path])
    assert first in pins()
    disk.seals.drop("first")
    disk.seals.merge()
    assert len(pins()) == 1
    assert first not in pins()


@pytest.mark.parametrize("name", ["layers.json", "disk.1", "flushed"])
def test_a_disk_that_lacks_a_file_is_not_served(tmp_path: Path, blobs: Blobs, name: str) -> None:
    create(tmp_path, blobs).close()
    (tmp_path / name).unlink()
    with pytest.raises(OperationFailed, match=f"{name} is missing"):
        Mirror.open(tmp_path, blobs)


@pytest.mark.slow
def test_guests_read_their_writes_amid_seals_and_merges(disk: Mirror) -> None:
    done, model = Event(), bytearray(b"a" * SIZE)

    def guest(half: int) -> None:
        chance = Random(half)
        while not done.is_set():
            size = chance.choice((512, BLOCK, 20 * BLOCK))
            at, other = (half * SIZE // 2 + chance.randrange(0, SIZE // 2 - size, 512) for _ in range(2))
            model[at : at + size] = data = chance.randbytes(1) * size
            disk.write(at, memoryview(data))
            assert read(disk, other, size) == model[other : other + size]

    def checkpoints() -> None:
        try:
            for _ in range(4):
                disk.seal("second")
                data = read_seal(disk, "second")
                disk.seals.drop("first")
                assert read_seal(disk, "second") == data
                disk.seals.drop("second")
                disk.seals.merge()
                disk.seal("first")
        finally:
            done.set()

    run(lambda: guest(0), lambda: guest(1), checkpoints)
    assert read(disk) == model
