"""The copy of a disk to another cell, which has its own image store."""

import random
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from types import SimpleNamespace

import pytest

from lucos.common.errors import OperationFailed, Refused, UnknownObject, Unreachable
from lucos.disks.migration import crossing
from lucos.disks.migration.crossing import DiskCrossings
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs
from lucos.lab.processes import wait_until
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read

CHUNK = 4096
IMAGE = random.Random(0).randbytes(64 * CHUNK - 512)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setattr(crossing, "BATCH_CHUNKS", 5)
    monkeypatch.setattr(crossing, "REST_S", 0.001)
    with ExitStack() as stack:

        def make(name, image=IMAGE):
            blobs = stack.enter_context(closing(Blobs([MemoryStore()])))
            blob = blobs.create(len(image), chunk_bytes=CHUNK)
            blobs.write(blob, 0, image)
            return stack.enter_context(
                closing(Mirror.create(tmp_path / name, blobs, blobs.open(blob), QUIET))
            )

        yield make


@contextmanager
def copying(source, target, borrowed=None):
    """Relays as the two agents do, and counts the bytes."""
    service, sizes = DiskCrossings({"a": source, "b": target}.__getitem__, borrowed), []

    def relay(near, far):
        with suppress(OSError):
            while data := near.recv(65536):
                sizes.append(len(data))
                far.sendall(data)
        for end in (near, far):
            end.shutdown(socket.SHUT_RDWR)

    def finish():
        wait_until(lambda: service.backlog(path).in_sync, 60.0, "the first pass")
        service.backlog(path, finish=True)
        sent.result(), received.result()
        return sum(sizes)

    path = str(source.local.folder.with_name("s"))
    with ExitStack() as sockets, ThreadPoolExecutor(4) as threads:
        listener = sockets.enter_context(socket.create_server(path, family=socket.AF_UNIX))
        sent = threads.submit(service.send, {"ve.a": "a"}, path)
        near = sockets.enter_context(listener.accept()[0])
        received = threads.submit(service.receive, {"ve.a": "b"}, path, {"ve.a": "old"} if borrowed else {})
        far = sockets.enter_context(listener.accept()[0])
        threads.submit(relay, near, far), threads.submit(relay, far, near)
        try:
            yield SimpleNamespace(sent=sent, received=received, finish=finish)
        finally:
            near.shutdown(socket.SHUT_RDWR)


def test_only_chunks_that_differ_cross(disk):
    source, target = disk("a"), disk("b")
    source.write(CHUNK, memoryview(b"saved"))
    source.commit()
    source.write(9 * CHUNK, memoryview(b"unsaved"))
    target.write(20 * CHUNK, memoryview(b"stale"))
    for mirror in (source, target):
        mirror.write(30 * CHUNK, memoryview(IMAGE[: 20 * CHUNK]))
    with copying(source, target) as copy:
        assert copy.finish() < 5 * CHUNK
    assert read(target) == read(source)


@pytest.mark.parametrize("seed", range(3))
def test_writes_discards_and_commits_during_the_copy_arrive(disk, seed):
    source, target, dice = disk("a"), disk("b", IMAGE[::-1] if seed else IMAGE), random.Random(seed)
    with copying(source, target) as copy:
        for turn in range(300):
            offset = dice.randrange(len(IMAGE))
            size_bytes = min(dice.choice((1, 512, 2 * CHUNK)), len(IMAGE) - offset)
            if turn % 50 == 0:
                source.commit()
                source.tap(None)  # as when replication ends
            if turn % 7:
                source.write(offset, memoryview(dice.randbytes(size_bytes)))
            else:
                source.zero(offset, size_bytes)
        copy.finish()
    assert read(target) == read(source)


def test_the_chunks_of_an_aborted_copy_do_not_cross_again(disk):
    source, old, target = disk("a", IMAGE[::-1]), disk("old"), disk("b")
    old.write(0, memoryview(IMAGE[::-1][: 62 * CHUNK]))
    old.commit()
    old.write(CHUNK, memoryview(b"stale"))
    with copying(source, target, lambda _: nullcontext(old)) as copy:
        assert copy.finish() < 5 * CHUNK
    assert read(target) == read(source)


def test_a_copy_does_without_a_deleted_leftover(disk):
    def deleted(name):
        raise UnknownObject(name)

    source, target = disk("a", IMAGE[::-1]), disk("b")
    with copying(source, target, deleted) as copy:
        copy.finish()
    assert read(target) == read(source)


def test_a_disk_of_another_size_is_refused(disk):
    with copying(disk("a"), disk("b", IMAGE[:CHUNK])) as copy:
        assert isinstance(copy.received.exception(), Refused)
        assert isinstance(copy.sent.exception(), Unreachable)


def test_a_copy_leaves_the_reserve_of_the_drive_to_other_guests(disk, monkeypatch):
    monkeypatch.setattr(crossing, "FLUSH_BYTES", CHUNK)
    monkeypatch.setattr("lucos.images.drive.spare_bytes", lambda total_bytes: total_bytes)
    with copying(disk("a"), disk("b", IMAGE[::-1])) as copy, pytest.raises(Refused, match="nearly full"):
        copy.received.result()


def test_a_copy_that_does_not_catch_up_fails(disk, monkeypatch):
    monkeypatch.setattr(crossing, "LAG_S", -1.0)
    with copying(disk("a"), disk("b")) as copy, pytest.raises(OperationFailed, match="faster than"):
        copy.sent.result()
