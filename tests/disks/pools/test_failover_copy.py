"""The copy for a failover in a shared pool, while the former host merges. `tests/nfs` has real shares."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from threading import Semaphore

import pytest

from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import write_state
from lucos.disks.mirrors.local import merge_pace
from lucos.disks.pools import snapshot
from lucos.images.blobs import Blobs
from lucos.lab.processes import PATIENCE_S, wait_until
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read

CHUNK, SIZE = 256 << 10, 4 << 20


@pytest.fixture
def blobs() -> Iterator[Blobs]:
    with closing(Blobs([MemoryStore()])) as blobs:
        yield blobs


@pytest.fixture
def disk(tmp_path: Path, blobs: Blobs, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mirror]:
    monkeypatch.setattr(merge_pace, "STEP_MAX_BYTES", CHUNK)
    monkeypatch.setattr(merge_pace, "COPY_POLL_S", 0.01)
    base = blobs.open(blobs.create(SIZE, chunk_bytes=CHUNK))
    with closing(Mirror.create(tmp_path / "h1", blobs, base, QUIET)) as disk:
        for seal in "ab":
            disk.write(0, memoryview(seal.encode() * SIZE))
            disk.seal(seal)
        yield disk


def test_a_merge_pauses_for_the_copy(
    disk: Mirror, blobs: Blobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_step, waits, original = Semaphore(0), Semaphore(0), snapshot._Copy.file

    def wait(*_: object) -> None:
        waits.release()
        may_step.acquire(timeout=PATIENCE_S)

    def copy_file(copy: snapshot._Copy, name: str) -> None:
        original(copy, name)
        if name == "disk":
            may_step.release()
            assert waits.acquire(timeout=PATIENCE_S)

    (target := tmp_path / "h2").mkdir()
    monkeypatch.setattr(snapshot, "QUIET_S", 0.0)
    monkeypatch.setattr(snapshot._Copy, "file", copy_file)
    monkeypatch.setattr(merge_pace.MergePace, "next_step", wait)
    monkeypatch.setattr(merge_pace, "sleep", wait)
    disk.seals.drop("a")
    assert waits.acquire(timeout=PATIENCE_S)
    try:
        write_state(target, snapshot.snapshot(lambda: disk.local.folder, target, lambda *_: None))
    finally:
        monkeypatch.undo()
        may_step.release()
    wait_until(lambda: len(disk.local.layers.stack) == 2, PATIENCE_S, "the rest of the merge")
    with closing(Mirror.open(target, blobs, QUIET)) as copied:
        assert read(copied) == b"b" * SIZE


def test_a_merge_continues_if_the_copying_host_dies(disk: Mirror, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merge_pace, "COPY_SILENCE_S", 0.05)
    (marker := disk.local.folder / merge_pace.COPYING).touch()
    disk.seals.drop("a")
    wait_until(lambda: len(disk.local.layers.stack) == 2, PATIENCE_S, "the merge")
    assert not marker.exists()
