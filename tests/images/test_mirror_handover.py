"""A disk goes to another host while its guest runs on."""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lucos.errors import OperationFailed
from lucos.images.blobs import Blobs
from lucos.images.mirrors import Handover, Mirror, mirror
from lucos.images.mirrors.gate import Gate
from support.memory_store import MemoryStore
from support.mirrors import QUIET, read, run

CHUNK = 4096
CHUNKS = 64
SIZE = CHUNKS * CHUNK


@pytest.fixture
def blobs() -> Iterator[Blobs]:
    blobs = Blobs([MemoryStore()])
    yield blobs
    blobs.close()


@pytest.fixture
def source(tmp_path: Path, blobs: Blobs) -> Iterator[Mirror]:
    """Its chunks 0, 10, 20, ... are modified, 0 the last."""
    blob = blobs.create(SIZE, chunk_bytes=CHUNK)
    blobs.write(blob, 0, b"o" * SIZE)
    source = Mirror.create(tmp_path / "source", blobs, blobs.open(blob), QUIET)
    source.ready(5 * CHUNK, 1)
    for chunk in range(60, -1, -10):
        source.write(chunk * CHUNK, memoryview(b"new"))
    yield source
    source.close()


EXPECTED = b"".join((b"new" if chunk % 10 == 0 else b"ooo") + b"o" * (CHUNK - 3) for chunk in range(CHUNKS))


class Link:
    """To the source's host: passes `left` chunks, then breaks until it is `mended`."""

    def __init__(self, source: Mirror, left: int = CHUNKS) -> None:
        self.source = source
        self.left = left
        self.asked: list[int] = []
        self.broken = threading.Event()
        self.released = threading.Event()

    def read_chunk(self, index: int, into: memoryview) -> int:
        if not self.left:
            self.broken.set()
            raise OSError(errno.ECONNRESET, "the host is gone")
        self.left -= 1
        self.asked.append(index)
        return self.source.read_chunk(index, into)

    def release(self) -> None:
        self.released.set()


def take(folder: Path, blobs: Blobs, handover: Handover, link: Link) -> Mirror:
    snapshot = blobs.open(handover.blob, handover.number)
    return Mirror.create(folder, blobs, snapshot, QUIET, handover=handover, source=link)


def test_a_disk_moves(tmp_path: Path, blobs: Blobs, source: Mirror) -> None:
    handover = source.freeze()
    assert handover.modified == list(range(0, 61, 10))
    assert handover.present == [5]
    with pytest.raises(OSError) as caught:
        source.write(0, memoryview(b"late"))
    assert caught.value.errno == errno.ESHUTDOWN
    link = Link(source)
    there = take(tmp_path / "there", blobs, handover, link)
    there.write(CHUNK, memoryview(b"there"))
    assert link.released.wait(600)
    assert sorted(link.asked) == handover.modified  # each once, and nothing that the store has
    expected = EXPECTED[:CHUNK] + b"there" + EXPECTED[CHUNK + 5 :]
    assert read(there) == expected
    version = there.commit()
    assert blobs.read(version.blob, version.number, 0, SIZE) == expected
    there.close()


def test_a_disk_that_has_arrived_opens_without_a_flush(tmp_path: Path, blobs: Blobs, source: Mirror) -> None:
    """If that flush failed, it would lose what the guest writes meanwhile."""
    first, second = Link(source), Link(source)
    with closing(take(tmp_path / "target", blobs, source.freeze(), first)):
        assert first.released.wait(600)
    with closing(Mirror.open(tmp_path / "target", blobs, QUIET, second)) as target:
        assert second.released.wait(600)
        assert not target._unflushed._begun
        assert read(target) == EXPECTED


def test_who_keeps_the_disk_writes_on(source: Mirror) -> None:
    source.freeze()
    source.thaw()
    source.write(0, memoryview(b"kept"))
    assert read(source, 0, 4) == b"kept"


@pytest.mark.parametrize("crash", [False, True])
def test_without_its_source_a_disk_is_never_stale(
    tmp_path: Path, blobs: Blobs, source: Mirror, monkeypatch: pytest.MonkeyPatch, crash: bool
) -> None:
    link = Link(source, left=3)
    there = take(tmp_path / "there", blobs, source.freeze(), link)
    assert link.broken.wait(600)
    missing = sorted(set(range(0, 61, 10)) - set(link.asked))
    there.write(missing[0] * CHUNK, memoryview(b"n" * CHUNK))  # needs nobody
    for chunk in missing[1:]:
        with pytest.raises(OSError) as caught:
            there.ready(chunk * CHUNK, 1)
        assert caught.value.errno == errno.EIO
    assert read(there, CHUNK, CHUNK) == b"o" * CHUNK
    with pytest.raises(OperationFailed, match="former host"):
        there.commit()
    there.close()
    if crash:
        monkeypatch.setattr(mirror, "boot_id", lambda: "another")
    there = Mirror.open(tmp_path / "there", blobs, QUIET)
    with pytest.raises(OSError):
        there.ready(missing[1] * CHUNK, 1)
    there.close()
    link = Link(source)
    there = Mirror.open(tmp_path / "there", blobs, QUIET, link)
    assert link.released.wait(600)
    start = missing[0] * CHUNK
    assert read(there) == EXPECTED[:start] + b"n" * CHUNK + EXPECTED[start + CHUNK :]
    there.close()


def test_a_gate_closes_behind_the_last_writer() -> None:
    gate = Gate()
    events: list[str] = []
    inside, closing = threading.Event(), threading.Event()

    def writer() -> None:
        with gate.writing():
            inside.set()
            assert closing.wait(600)
            while not gate.shut and not events:
                pass
            events.append("written")
        with gate.writing():
            events.append("written again")

    def closer() -> None:
        assert inside.wait(600)
        closing.set()
        with gate.closed():
            events.append("closed")

    run(writer, closer)
    assert events == ["written", "closed", "written again"]
