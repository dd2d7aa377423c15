"""Both ends of a copy, with real stores."""

import asyncio
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import AsyncMock

import pytest

from lucos.common.errors import Refused, Unreachable
from lucos.disks.mirrors.transfer import Throttle
from lucos.sites.copies import transfer
from lucos.storage.copies import jobs, protocol, receiver, sender
from lucos.storage.copies.protocol import Hashes, Slot, Source
from lucos.storage.library import SENDING, Library
from support.cells import in_loop

CHUNK = 4096
SLOT = Slot("test+copy")


class Pair:
    def __init__(self, source, target):
        self.source, self.target, self.offered = source, target, 0
        self.before_chunk = lambda: None
        self.blob = self.create(300)
        source.catalogue.add("disk", self.blob, about={"firmware": "uefi", "copy_of": "x"})

    def create(self, chunks):
        data = [(index, os.urandom(CHUNK)) for index in range(0, chunks, 10)]
        return self.source.blobs.create(chunks * CHUNK, chunk_bytes=CHUNK, chunks=data)

    def copy(self, slot=SLOT):
        self.offered, (near, far) = 0, socket.socketpair()
        expected = self.source.open("disk").read(0, 2**30)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(jobs.run_job, self.source, jobs.Send([Source("disk")]), far.detach(), max)
            (copy,) = jobs.run_job(self.target, jobs.Receive([slot]), near.detach(), max)
        assert self.target.open(copy.reference).read(0, 2**30) == expected
        return copy


@pytest.fixture
def pair(tmp_path, monkeypatch):
    def spy(channel, message, write=protocol.Channel.write):
        pair.offered += len(message.by_index) if isinstance(message, Hashes) else 0
        if isinstance(message, tuple) and len(message) == 2:
            pair.before_chunk()
        write(channel, message)

    monkeypatch.setattr(protocol.Channel, "write", spy)
    monkeypatch.setattr(protocol, "GROUP_BYTES", 5 * CHUNK)
    with closing(Library(tmp_path / "a")) as source, closing(Library(tmp_path / "b")) as target:
        yield (pair := Pair(source, target))


def test_only_differences_cross(pair):
    blobs, first = pair.source.blobs, pair.copy()
    assert first.sent_bytes == 30 * CHUNK
    assert pair.target.catalogue.get(SLOT.image).about == {"firmware": "uefi", "of": "copy"}
    assert (pair.copy().number, pair.offered) == (first.number, 0)
    assert pair.copy(Slot("other+copy")).sent_bytes == 0
    keeping = Slot(SLOT.image, keep=first.number)

    blobs.write(pair.blob, 0, bytes(CHUNK) + b"a" * CHUNK)
    assert 0 < pair.copy(keeping).sent_bytes < 100
    assert pair.offered == 2

    blobs.write(pair.blob, 128 * CHUNK, bytes(128 * CHUNK))
    blobs.append(pair.blob, os.urandom(100))
    blobs.drop(pair.blob, 2)  # the receiver's origin
    assert pair.copy(keeping).sent_bytes == 100

    for chunks in (20, 500, 10):
        blobs.succeed(pair.blob, blobs.latest(pair.create(chunks)))
        pair.copy(keeping)
    pair.target.collect()
    assert len(pair.target.blobs.log(first.blob)) <= receiver.VERSIONS_KEPT + 2
    assert pair.target.open(first.reference).read(0, 2**30) == blobs.read(pair.blob, 1, 0, 2**30)


def test_a_copy_resumes_after_garbage_collection_at_both_ends(pair, monkeypatch):
    monkeypatch.setattr(protocol, "OFFER_CHUNKS", 10)
    monkeypatch.setattr(receiver, "PUBLISH_S", 0.0)
    chunks = iter(range(100))

    def interfere():
        if (number := next(chunks)) == 15:
            raise Unreachable("cut")
        if number == 16:
            pair.source.remove("disk")
            pair.source.collect()

    pair.before_chunk = interfere
    with pytest.raises(Unreachable):
        pair.copy()
    pair.target.collect()
    assert pair.copy().sent_bytes == 15 * CHUNK
    assert pair.source.collect().size_bytes > 15 * CHUNK


def test_damaged_and_oversized_disks_are_refused(pair, monkeypatch):
    with pytest.raises(Refused, match="exceeds the permitted"):
        pair.copy(Slot(SLOT.image, CHUNK))
    monkeypatch.setattr(sender, "pack", lambda *_: (0, b"x" * CHUNK))
    with pytest.raises(Refused, match="chunk 0 does not match"):
        pair.copy()


def test_the_pin_of_a_killed_sender_is_released(pair):
    pair.source.blobs.pin(SENDING, pair.blob, 1)
    (folder := pair.source.state_dir / SENDING).mkdir()
    (folder / pair.blob).touch()
    pair.source.collect()
    assert not pair.source.blobs.records.keys("pins/")


def test_a_clone_outlasts_its_slot(pair):
    expected, job = pair.source.open("disk").read(0, 2**30), jobs.Clone({"daily+copy": pair.copy().reference})
    (clone,) = jobs.run_job(pair.target, job, -1, max)
    jobs.run_job(pair.target, jobs.Discard([SLOT.image]), -1, max)
    pair.target.collect()
    assert pair.target.open(clone.reference).read(0, 2**30) == expected
    assert pair.target.catalogue.get(clone.image).about == {"firmware": "uefi", "of": "copy"}


@in_loop
async def test_concurrent_copies_share_one_rate_limit(monkeypatch):
    async def worker(_config, _job, _progress, descriptor):
        os.write(descriptor, bytes(1000))

    async def sleep(pause_s):
        pauses_s.append(pause_s)
        await both.wait()
        done.set()

    async def read():
        await done.wait()

    pauses_s, both, done, throttle = [], asyncio.Barrier(2), asyncio.Event(), Throttle(1.0)
    monkeypatch.setattr(transfer, "run_copy_job", worker)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    await asyncio.gather(*(transfer.send(AsyncMock(), AsyncMock(read=read), [], throttle) for _ in range(2)))
    assert [round(pause_s, -3) for pause_s in pauses_s] == [1000, 2000]
