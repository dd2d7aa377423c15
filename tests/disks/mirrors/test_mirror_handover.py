"""Live migration of a disk while its guest keeps running."""

from __future__ import annotations

import errno
import os
import random
import threading
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from lucos.common.errors import OperationFailed
from lucos.disks.migration.disk_transfer import Frozen, RemoteDisk, disk_handlers
from lucos.disks.mirrors import Handover, Mirror, mirror, transfer
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.handover import pack, unpack
from lucos.disks.mirrors.write_gate import Gate
from lucos.images.blobs import Blobs
from lucos.images.stores.chunk_server import ChunkServer
from lucos.images.stores.wire import Dialler, Timeouts
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read, run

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
    """A link to the source host that passes `left` chunks, then fails until it is `mended`."""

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


def test_a_brief_handover_has_all_modified_chunks_also_after_a_restart(
    tmp_path: Path, blobs: Blobs, source: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "LISTED_MAX", 2)
    assert len(source.freeze().modified) == 7
    handover = msgspec.json.decode(msgspec.json.encode(source.freeze(brief=True)), type=Handover)
    assert len(handover.modified) == 2
    link = Link(source, left=3)
    with closing(take(tmp_path / "there", blobs, handover, link)) as there:
        assert link.broken.wait(600)
        assert (there.whole, there.elsewhere_bytes) == (False, 4 * CHUNK)
    link = Link(source)
    with closing(Mirror.open(tmp_path / "there", blobs, QUIET, link)) as there:
        assert link.released.wait(600)
        assert (len(link.asked), read(there)) == (4, EXPECTED)


def test_a_disk_grows_while_its_copy_goes_on(
    tmp_path: Path, blobs: Blobs, source: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "LISTED_MAX", 2)
    take(tmp_path / "there", blobs, source.freeze(brief=True), Link(source, left=0)).close()
    Base(tmp_path / "there", blobs).grow(2 * SIZE)
    with closing(Mirror.open(tmp_path / "there", blobs, QUIET, Link(source))) as there:
        assert read(there) == EXPECTED + bytes(SIZE)


@pytest.mark.parametrize("chunks", [1, 7, 8, 9, 1000])
def test_a_bitmap_fits_only_its_own_disk(chunks: int) -> None:
    flags = bytes(random.Random(chunks).choices((0, 1), k=chunks - 1)) + b"\1"
    assert unpack(pack(flags), chunks) == flags
    for bitmap in (pack(flags)[:-1], pack(b"\1" + flags), pack(flags * 1000), b"nonsense"):
        with pytest.raises(ValueError, match="bitmap"):
            unpack(bitmap, chunks)


@pytest.mark.parametrize("more", [0, 5, 8])
def test_a_large_bitmap_is_one_number_with_a_bit_for_each_chunk(more: int) -> None:
    mixed = bytes(random.Random(more).choices((0, 1), k=2**17))
    flags = b"\1" * (2**17 + more) + mixed + bytes(2**17)
    number = int("".join(map(str, flags)), 2)
    assert zlib.decompress(pack(flags)) == number.to_bytes(-(-len(flags) // 8))
    assert unpack(pack(flags.replace(b"\1", b"\2")), len(flags)) == flags


def test_the_former_host_keeps_the_disk_when_a_flush_loses_the_copy(
    tmp_path: Path, blobs: Blobs, source: Mirror, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync, failures = os.fdatasync, [OSError(errno.EIO, "the drive is full")]

    def fail_once(fd: int) -> None:
        if failures and os.readlink(f"/proc/self/fd/{fd}").endswith("/disk"):
            raise failures.pop()
        sync(fd)

    link, handover = Link(source), source.freeze()
    monkeypatch.setattr(os, "fdatasync", fail_once)
    monkeypatch.setattr(mirror, "RETRY_S", 0.0)
    with closing(take(tmp_path / "there", blobs, handover, link)) as there:
        assert link.released.wait(600)
        link.left = 0
        assert not failures
        assert read(there) == EXPECTED


def test_several_connections_copy_a_disk_while_its_guest_writes(
    tmp_path: Path, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirror, "LISTED_MAX", 10)
    monkeypatch.setattr(transfer, "STREAM_BYTES", CHUNK)
    monkeypatch.setattr(transfer, "FLUSH_BYTES", 100 * CHUNK)
    chance, size_bytes = random.Random(1), 500 * CHUNK + 512
    content = bytearray(chance.randbytes(size_bytes))
    content[7 * CHUNK : 9 * CHUNK] = bytes(2 * CHUNK)
    snapshot, released = blobs.open(blobs.create(size_bytes, chunk_bytes=CHUNK)), threading.Event()
    with ExitStack() as stack:
        here = stack.enter_context(closing(Mirror.create(tmp_path / "here", blobs, snapshot, QUIET)))
        here.write(0, memoryview(content))
        former = SimpleNamespace(
            freeze=lambda _, brief, _replica: Frozen(here.freeze(brief=brief), 0),
            read=lambda _, *part: here.read_surely(*part),
            release=lambda *_: released.set(),
        )
        server = stack.enter_context(closing(ChunkServer("127.0.0.1", 0, disk_handlers(former, former))))
        dialler = stack.enter_context(closing(Dialler("127.0.0.1", server.port, None, Timeouts())))
        remote = RemoteDisk(dialler, "disk")
        handover = remote.freeze().handover
        assert handover.bitmap
        there = stack.enter_context(closing(take(tmp_path / "there", blobs, handover, remote)))
        for _ in range(200):
            data = chance.randbytes(chance.choice((1, 512, CHUNK)))
            offset = chance.randrange(size_bytes - len(data))
            there.write(offset, memoryview(data))
            content[offset : offset + len(data)] = data
        assert released.wait(600)
        version = there.commit()
        assert blobs.read(version.blob, version.number, 0, size_bytes) == content


def test_a_copy_that_keeps_its_limit_can_be_ended(tmp_path: Path, blobs: Blobs, source: Mirror) -> None:
    link, handover, abort = Link(source), source.freeze(), threading.Event()
    snapshot = blobs.open(handover.blob, handover.number)
    slow = msgspec.structs.replace(QUIET, copy_bytes_s=0.001)
    there = Mirror.create(tmp_path / "there", blobs, snapshot, slow, handover=handover, source=link)
    with closing(there), there.abortable(abort):
        assert read(there, 60 * CHUNK, 3) == b"new", "the guest does not wait for the limit"
        abort.set()
        with pytest.raises(OperationFailed, match="aborted"):
            there.gather()
    assert len(link.asked) <= 2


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


def test_nothing_is_fetched_for_another_host_into_a_mirror_that_is_closed(
    tmp_path: Path, blobs: Blobs
) -> None:
    """The file descriptor may belong to another disk by then."""
    blob = blobs.create(CHUNK, chunk_bytes=CHUNK, chunks=[(0, b"x" * CHUNK)])
    here = Mirror.create(tmp_path / "here", blobs, blobs.open(blob), QUIET)
    here.close()
    for late in (lambda: here.fetch(0), lambda: here.read_surely(0, CHUNK)):
        with pytest.raises(OSError, match=os.strerror(errno.ESHUTDOWN)):
            late()
