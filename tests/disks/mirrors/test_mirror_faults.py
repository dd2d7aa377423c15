"""Mirrors on a medium that fails to write: nothing counts as flushed that may have been lost."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from threading import Event

import pytest

from lucos.common.errors import OperationFailed
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local import unflushed
from lucos.disks.mirrors.local.unflushed import NOTES_MAX
from lucos.lab.processes import wait_until
from support.images.mirrors import QUIET, read
from support.storage.disk_history import CELL, CHUNK, SIZE, History


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[History]:
    """A disk with something flushed in cell 1, and written after that in cells 1 and 100."""
    history = History(Random(0), tmp_path, monkeypatch)
    history.disk.write(CELL, memoryview(b"f" * CELL))
    history.disk.flush()
    history.disk.write(CELL, memoryview(b"n" * CELL))
    history.disk.write(100 * CELL, memoryview(b"n" * CELL))
    yield history
    history.mend()
    with suppress(OSError):
        history.disk.close()
    history.blobs.close()


def fail_a_flush(history: History) -> None:
    """The drive fails one flush that is too large for in-memory copies."""
    history.patch.setattr(unflushed, "WRITES_MAX", 0)
    history.medium.broken = True
    with pytest.raises(OSError):
        history.disk.flush()
    history.medium.broken = False


def test_a_guest_goes_on_when_its_full_volume_has_grown(history: History) -> None:
    """The kernel has dropped what the guest wrote; there are copies."""
    disk, medium = history.disk, history.medium
    medium.broken = True
    for _ in range(3):
        with pytest.raises(OSError):
            disk.flush()
        assert read(disk, CELL, CELL) == b"n" * CELL
    medium.broken = False
    history.forget()
    disk.flush()
    history.forget()
    assert read(disk, CELL, CELL) == read(disk, 100 * CELL, CELL) == b"n" * CELL
    version = disk.commit()
    assert history.blobs.read(version.blob, version.number, CELL, CELL) == b"n" * CELL


def test_a_failed_flush_is_not_forgotten(history: History) -> None:
    """The kernel reports the failure once and drops the writes, which were too large for copies."""
    disk = history.disk
    base = disk.base
    fail_a_flush(history)
    history.forget()
    for _ in range(2):
        with pytest.raises(OSError) as caught:
            disk.flush()
        assert caught.value.errno == errno.EIO
        with pytest.raises(OperationFailed, match="lost on its way"):
            disk.commit()
        with pytest.raises(OSError):
            read(disk, CELL, CELL)
        history.kill()  # whoever opens the files next knows it, too
        disk = history.disk
    assert disk.base == base
    assert read(disk, 50 * CELL, CELL) == b"\xff" * CELL
    disk.write(0, memoryview(b"a" * SIZE))
    disk.flush()
    version = disk.commit()
    assert history.blobs.read(version.blob, version.number, 0, SIZE) == b"a" * SIZE


def test_only_what_was_lost_has_to_be_written_again(history: History) -> None:
    fail_a_flush(history)
    history.disk.write(64, memoryview(b"a" * 192))
    history.disk.write(9984, memoryview(b"a" * 128))
    history.disk.flush()
    expected = b"\xff" * 64 + b"a" * 192 + b"\xff" * (SIZE // 2 - 256)
    assert read(history.disk, 0, SIZE // 2) == expected


def test_a_commit_notices_what_was_lost_before_any_flush(history: History) -> None:
    history.medium.lose(history.here)
    history.forget()
    with pytest.raises(OperationFailed, match="lost on its way"):
        history.disk.commit()


FULL = """
import errno, os, sys
from pathlib import Path
from lucos.images.blobs import Blobs
from lucos.disks.mirrors import Mirror
from lucos.images.stores.files import FileStore

folder = Path(sys.argv[1])
blobs = Blobs([FileStore(folder / "store")])
mirror = Mirror.create(folder / "mirror", blobs, blobs.open(blobs.create(1 << 30)))
for name in ("masks", "states", "flushed"):  # as if their room could not be had: who maps such a file dies
    os.truncate(folder / "mirror" / name, 0)
mirror.write(0, memoryview(b"x" * 4096))
mirror.ready(1 << 20, 1)
mirror.flush()
mirror.close()
"""


def test_no_full_disk_ends_the_process(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FULL, str(tmp_path)], check=True)


def test_a_guest_is_told_that_no_word_of_its_write_can_be_kept(history: History) -> None:
    history.medium.full = True
    with pytest.raises(OSError) as caught:
        history.disk.write(50 * CELL, memoryview(b"n"))
    assert caught.value.errno == errno.ENOSPC
    history.medium.full = False
    history.disk.write(50 * CELL, memoryview(b"n"))
    assert read(history.disk, 50 * CELL, 2) == b"n\xff"


def test_no_word_of_what_was_lost_can_be_lost(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the drive is too full even to record the loss, the next process treats all data as lost."""
    monkeypatch.setattr(unflushed, "WRITES_MAX", 0)
    history.medium.broken = history.medium.full = True
    with pytest.raises(OSError):
        history.disk.flush()
    history.kill()
    for offset in (CELL, 50 * CELL):
        with pytest.raises(OSError):
            read(history.disk, offset, CELL)


def test_a_mirror_that_was_never_finished_has_lost_nothing(history: History) -> None:
    """Its process was killed, or its machine went down, while its files were made."""
    history.disk.close()
    state = history.here / "state.json"
    state.write_bytes(re.sub(rb'"boot":"[^"]*"', b'"boot":""', state.read_bytes()))
    for name in ("states", "flushed", "disk"):
        (history.here / name).write_bytes(b"")
    (history.here / "masks").write_bytes(bytes(8))
    history.disk = Mirror.open(history.here, history.blobs, QUIET)
    history.kill()
    assert read(history.disk, CELL, CELL) == b"\xff" * CELL


def test_what_is_written_again_beside_a_flush_stays(
    history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While something is still lost, flushes fail, and the guest writes on."""
    disk = history.disk
    fail_a_flush(history)
    sync = os.fdatasync

    def write_and_sync(fd: int) -> None:
        sync(fd)
        disk.write(0, memoryview(b"a" * 640))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", write_and_sync)
        with pytest.raises(OSError):
            disk.flush()
    assert read(disk, 0, 640) == b"a" * 640
    disk.write(9984, memoryview(b"a" * 128))
    disk.flush()
    assert read(disk, 0, 640) == b"a" * 640


def test_a_read_does_not_trust_a_read_ahead_from_before_the_failure(history: History) -> None:
    disk, fetched = history.disk, Event()

    def fetch_and_stall(chunk: int, buffer: memoryview) -> bool:
        came = disk._fetch(chunk, buffer)
        fetched.set()
        wait_until(lambda: disk.waited_for, 30.0, "the guest's read")
        return came

    history.patch.setattr(disk._fetcher, "_fetch", fetch_and_stall)
    disk._fetcher.ahead([1])
    assert fetched.wait(600)
    disk.write(CHUNK, memoryview(b"n" * CELL))
    fail_a_flush(history)
    with pytest.raises(OSError):
        read(disk, CHUNK, CELL)


def test_a_small_write_stays_when_a_flush_has_just_lost_its_block(history: History) -> None:
    disk, writing = history.disk, history.disk._gate.writing
    assert read(disk, CHUNK, 2) == b"\xff\xff"

    def fail_and_write():
        history.patch.setattr(disk._gate, "writing", writing)
        fail_a_flush(history)
        return writing()

    history.patch.setattr(disk._gate, "writing", fail_and_write)
    disk.write(CHUNK, memoryview(b"n"))
    assert read(disk, CHUNK, 2) == b"n\xff"


def test_the_notes_of_a_guest_that_never_flushes_stay_few(history: History) -> None:
    for _ in range(2 * NOTES_MAX):
        history.disk.zero(CELL, 1, punch=False)
    assert len(history.disk._notes) <= NOTES_MAX
