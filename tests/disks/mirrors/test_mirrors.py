"""Mirrors: what is fetched and when, commits beside writes, and failures."""

from __future__ import annotations

import errno
import os
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from lucos.common.errors import AlreadyExists, InputError, LucError, OperationFailed, Refused, UnknownObject
from lucos.disks.mirrors import Mirror, MirrorSettings, commit_instant
from lucos.disks.mirrors.fetcher import Fetcher
from lucos.images import plain_file
from lucos.images.blobs import Blobs, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from support.images.mirrors import QUIET, LosingStore, read, run

CHUNK = 16 * 1024
BLOCK = CHUNK // 64
CHUNKS = 24


class WatchedStore(LosingStore):
    """Counts reads of chunks, and holds them up while `open` is not set."""

    def __init__(self) -> None:
        super().__init__()
        self.reads: Counter[str] = Counter()
        self.order: list[str] = []
        self.asked = threading.Semaphore(0)
        self.open = threading.Event()
        self.open.set()

    def read_into(self, key: str, buffer: memoryview) -> int:
        self.reads[key] += 1
        self.order.append(key)
        self.asked.release()
        assert self.open.wait(600)
        return super().read_into(key, buffer)


@pytest.fixture
def store() -> WatchedStore:
    return WatchedStore()


@pytest.fixture
def blobs(store: WatchedStore) -> Iterator[Blobs]:
    blobs = Blobs([store])
    yield blobs
    blobs.close()


def content(chunk: int) -> bytes:
    return bytes((chunk + 1,)) * CHUNK


@pytest.fixture
def blob(blobs: Blobs) -> str:
    """`CHUNKS` chunks of their own content, then as many of zeros."""
    blob = blobs.create(2 * CHUNKS * CHUNK, chunk_bytes=CHUNK)
    blobs.write(blob, 0, b"".join(map(content, range(CHUNKS))))
    return blob


@pytest.fixture
def mirror(tmp_path: Path, blobs: Blobs, blob: str) -> Iterator[Mirror]:
    mirror = Mirror.create(tmp_path / "mirror", blobs, blobs.open(blob), QUIET)
    yield mirror
    mirror.close()


def test_a_chunk_is_fetched_once_for_all_who_wait(mirror: Mirror, store: WatchedStore) -> None:
    store.open.clear()

    def reader() -> None:
        assert read(mirror, 5 * CHUNK + 7, 100) == content(5)[:100]

    def opener() -> None:
        assert store.asked.acquire(timeout=600)
        store.open.set()

    run(*[reader] * 8, opener)
    assert list(store.reads.values()) == [1]
    assert mirror.has(5 * CHUNK, CHUNK)


def test_writes_fetch_only_what_they_need(mirror: Mirror, store: WatchedStore) -> None:
    mirror.write(BLOCK, memoryview(b"x" * 2 * BLOCK))  # whole blocks
    mirror.write(CHUNK + 1, memoryview(b"y" * (2 * CHUNK - 1)))  # ends with a chunk
    mirror.zero(4 * CHUNK, CHUNK)
    assert sum(store.reads.values()) == 1  # the first byte of chunk 1
    assert read(mirror, BLOCK, 2 * BLOCK) == b"x" * 2 * BLOCK
    assert read(mirror, CHUNK, 2 * CHUNK) == content(1)[:1] + b"y" * (2 * CHUNK - 1)
    assert read(mirror, 4 * CHUNK, CHUNK) == bytes(CHUNK)
    assert sum(store.reads.values()) == 1
    assert read(mirror, 0, CHUNK) == content(0)[:BLOCK] + b"x" * 2 * BLOCK + content(0)[3 * BLOCK :]
    assert sum(store.reads.values()) == 2


def test_a_sequential_reader_finds_what_comes_next(mirror: Mirror, store: WatchedStore) -> None:
    for chunk in range(4):
        read(mirror, chunk * CHUNK, CHUNK)
    for _ in range(5):
        assert store.asked.acquire(timeout=600)
    assert 5 <= len(store.reads) <= 6  # half as much at most may be in vain


def test_the_guest_comes_before_the_background(
    tmp_path: Path, store: WatchedStore, blobs: Blobs, blob: str
) -> None:
    store.open.clear()
    settings = MirrorSettings(fill_bytes_s=1 << 40, learn=False)
    mirror = Mirror.create(tmp_path / "mirror", blobs, blobs.open(blob), settings)
    assert store.asked.acquire(timeout=600)  # the fill has begun
    guest = threading.Thread(target=mirror.ready, args=(20 * CHUNK, 1))
    guest.start()
    assert store.asked.acquire(timeout=600)
    assert len(store.order) == 2  # and rests while the guest waits
    store.open.set()
    guest.join()
    while len(store.reads) < CHUNKS:
        assert store.asked.acquire(timeout=600)
    mirror.close()
    assert set(store.reads.values()) == {1}


def test_a_full_disk_is_told_and_got_over(
    mirror: Mirror, store: WatchedStore, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror.write(0, memoryview(b"a" * CHUNK))

    def half(fd: int, data: memoryview, offset: int) -> int:
        if len(data) < 2:
            raise OSError(errno.ENOSPC, "no space")
        return pwrite(fd, data[: len(data) // 2], offset)

    pwrite = os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(plain_file.os, "pwrite", half)
        for attempt in (
            lambda: mirror.ready(3 * CHUNK, 1),
            lambda: mirror.write(4 * CHUNK, memoryview(b"b" * CHUNK)),
            lambda: mirror.write(5 * CHUNK + 1, memoryview(b"b")),
        ):
            with pytest.raises(OSError) as caught:
                attempt()
            assert caught.value.errno == errno.ENOSPC
    assert read(mirror, 3 * CHUNK, 3 * CHUNK) == content(3) + content(4) + content(5)
    mirror.write(4 * CHUNK, memoryview(b"b" * CHUNK))
    version = mirror.commit()
    whole = b"a" * CHUNK + b"".join(map(content, range(1, 4))) + b"b" * CHUNK + content(5)
    assert blobs.read(version.blob, version.number, 0, 6 * CHUNK) == whole


def test_data_that_cannot_be_had_is_an_error(mirror: Mirror, store: WatchedStore, blobs: Blobs) -> None:
    store.away = True
    with pytest.raises(OSError) as caught:
        mirror.ready(0, 1)
    assert caught.value.errno == errno.EIO
    mirror.write(CHUNK, memoryview(b"x" * CHUNK))  # needs nobody
    assert read(mirror, CHUNK, CHUNK) == b"x" * CHUNK
    store.back()
    assert read(mirror, 0, CHUNK) == content(0)
    key = next(key for key, data in store.objects.items() if data == content(7))
    store.objects[key] = bytes(CHUNK)
    with pytest.raises(OSError) as caught:
        mirror.ready(7 * CHUNK, 1)
    assert caught.value.errno == errno.EIO


def test_a_commit_is_one_instant(mirror: Mirror, blobs: Blobs) -> None:
    stop = threading.Event()
    slots = [chunk * CHUNK + 8 * chunk for chunk in range(2 * CHUNKS)]

    def write() -> None:
        """Number n goes to slot n modulo all, so a version holds the last ones up to some n."""
        number = 0
        while not stop.is_set():
            number += 1
            mirror.write(slots[number % len(slots)], memoryview(number.to_bytes(8, "big")))

    def commit() -> None:
        try:
            for _ in range(15):
                version = mirror.commit()
                data = blobs.read(version.blob, version.number, 0, mirror.size_bytes)
                numbers = [int.from_bytes(data[slot : slot + 8], "big") for slot in slots]
                last = max(number for number in numbers if number < 1 << 40)  # others were there before
                for back in range(min(last, len(slots))):
                    assert numbers[(last - back) % len(slots)] == last - back
        finally:
            stop.set()

    run(write, commit)


def test_what_is_written_during_a_commit_is_in_the_next_one(
    mirror: Mirror, store: WatchedStore, blobs: Blobs
) -> None:
    mirror.write(0, memoryview(b"1" * CHUNK))
    mirror.write(CHUNK, memoryview(b"1" * BLOCK))
    before = b"1" * (CHUNK + BLOCK) + content(1)[BLOCK:]
    store.open.clear()  # the commit needs the rest of chunk 1
    versions: list[Version] = []

    def guest() -> None:
        assert store.asked.acquire(timeout=600)
        for offset in (1, CHUNK, 2 * CHUNK):
            mirror.write(offset, memoryview(b"2" * BLOCK * 2)[: BLOCK * 2 - offset % 2])
        store.open.set()

    run(lambda: versions.append(mirror.commit()), guest)
    versions.append(mirror.commit())
    first, second = (blobs.read(version.blob, version.number, 0, 3 * CHUNK) for version in versions)
    assert first == before + content(2)
    twos = b"2" * BLOCK * 2
    assert second[:CHUNK] == b"1" + twos[1:] + b"1" * (CHUNK - 2 * BLOCK)
    assert second[CHUNK:] == twos + content(1)[2 * BLOCK :] + twos + content(2)[2 * BLOCK :]


def test_a_full_disk_fails_the_commit_and_not_the_guest(
    mirror: Mirror, store: WatchedStore, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror.write(0, memoryview(b"1" * CHUNK))
    mirror.write(CHUNK, memoryview(b"1" * BLOCK))
    store.open.clear()  # the commit needs the rest of chunk 1

    def full(fd: int, offset: int, data: memoryview) -> None:
        raise OSError(errno.ENOSPC, "no space")

    def guest() -> None:
        assert store.asked.acquire(timeout=600)
        mirror.write(0, memoryview(b"2" * CHUNK))
        store.open.set()

    def commit() -> None:
        with pytest.raises(OperationFailed, match="no space"):
            mirror.commit()

    with monkeypatch.context() as patch:
        patch.setattr(commit_instant, "write_all", full)
        run(commit, guest)
    version = mirror.commit()
    assert blobs.read(version.blob, version.number, 0, CHUNK + 2 * BLOCK) == (
        b"2" * CHUNK + b"1" * BLOCK + content(1)[:BLOCK]
    )


def test_threads_race(mirror: Mirror, blobs: Blobs) -> None:
    """Each has every seventh piece of the disk to itself, and pieces share blocks and chunks."""
    threads, piece = 7, 1000
    size = CHUNKS * CHUNK
    before = b"".join(map(content, range(CHUNKS)))

    def work(own: int) -> None:
        for turn in range(3):
            for offset in range(own * piece, size - piece, threads * piece):
                expected = before[offset : offset + piece] if turn == 0 else bytes((turn, own)) * (piece // 2)
                assert read(mirror, offset, piece) == expected
                mirror.write(offset, memoryview(bytes((turn + 1, own)) * (piece // 2)))

    def commit() -> None:
        for _ in range(5):
            mirror.commit()

    run(*[lambda own=own: work(own) for own in range(threads)], commit)
    version = mirror.commit()
    assert blobs.read(version.blob, version.number, 0, mirror.size_bytes) == read(
        mirror, 0, mirror.size_bytes
    )


def test_commits_carry_only_what_changed(mirror: Mirror, store: WatchedStore, blobs: Blobs) -> None:
    base = blobs.latest(mirror.commit().blob)
    mirror.write(3 * CHUNK, memoryview(b"x"))
    mirror.write(4 * CHUNK, memoryview(b"y"))
    version = mirror.commit("note")
    assert (version.number, version.note) == (base.number + 1, "note")
    before, after = blobs.open(base.blob, base.number), blobs.open(base.blob)
    assert list(blobs.diff(before, after)) == [(3 * CHUNK, 2 * CHUNK)]
    assert mirror.commit() == version  # nothing changed since


def test_discarding_nothing_modifies_nothing(mirror: Mirror, blobs: Blobs, blob: str) -> None:
    mirror.zero(CHUNKS * CHUNK, CHUNKS * CHUNK)
    assert mirror.commit() == blobs.latest(blob)
    mirror.zero((CHUNKS - 1) * CHUNK, 2 * CHUNK)
    version = mirror.commit()
    assert list(blobs.open(blob, version.number).extents()) == [(0, (CHUNKS - 1) * CHUNK)]


def test_a_failed_commit_changes_nothing(mirror: Mirror, store: WatchedStore, blobs: Blobs) -> None:
    mirror.write(0, memoryview(b"x" * CHUNK))
    store.losing = True
    with pytest.raises(LucError):
        mirror.commit()
    store.back()
    mirror.write(CHUNK, memoryview(b"y" * CHUNK))
    version = mirror.commit()
    assert blobs.read(version.blob, version.number, 0, 3 * CHUNK) == b"x" * CHUNK + b"y" * CHUNK + content(2)


def test_whoever_lost_the_disk_cannot_commit(mirror: Mirror, blobs: Blobs, blob: str) -> None:
    mirror.write(0, memoryview(b"x"))
    blobs.fence(blob, 5)
    with pytest.raises(Refused, match="epoch 5"):
        mirror.commit()
    assert mirror.commit(epoch=5).epoch == 5
    mirror.write(0, memoryview(b"y"))
    blobs.write(blob, CHUNK, b"somebody else")
    with pytest.raises(Refused, match="others have published"):
        mirror.commit()
    clone = mirror.clone()
    assert mirror.modified_bytes == CHUNK
    version = mirror.commit()
    assert mirror.modified_bytes == 0
    assert version.blob == clone != blob
    assert blobs.read(clone, version.number, 0, 1) == b"y"


def test_a_disk_goes_on_in_another_blob(mirror: Mirror, blobs: Blobs, blob: str) -> None:
    """Its earlier versions stay, and who held it before can no longer commit."""
    other = blobs.create(CHUNK, chunk_bytes=CHUNK)
    blobs.write(other, 0, b"earlier")
    mirror.write(0, memoryview(b"modified"))
    mirror.rebase(blobs.succeed(other, mirror.base, "begun again"))
    version = mirror.commit()
    assert (version.blob, version.number) == (other, 4)
    after = blobs.open(other)
    assert after.read(0, 10) == b"modified" + content(0)[8:10]
    assert after.read(CHUNK, 2 * CHUNK) == content(1) + content(2)
    assert blobs.open(other, 2).read(0, 7) == b"earlier"
    assert blobs.latest(blob).number == 2
    with pytest.raises(Refused, match="epoch"):
        blobs.commit(other, [], base=4, epoch=0)


def test_a_mirror_keeps_its_version(tmp_path: Path, blobs: Blobs, blob: str, store: WatchedStore) -> None:
    mirror = Mirror.create(tmp_path / "mirror", blobs, blobs.open(blob), QUIET)
    assert [key.split("/")[:3] for key in store.objects if key.startswith("pins/")] == [
        ["pins", blob, "00000002"]
    ]
    clone = mirror.clone()
    assert [key.split("/")[:3] for key in store.objects if key.startswith("pins/")] == [
        ["pins", clone, "00000001"]
    ]
    mirror.close()
    Mirror.delete(tmp_path / "mirror", blobs)
    assert not [key for key in store.objects if key.startswith("pins/")]
    assert not (tmp_path / "mirror").exists()


def test_what_is_wrong_is_said(tmp_path: Path, mirror: Mirror, blobs: Blobs, blob: str) -> None:
    with pytest.raises(AlreadyExists):
        Mirror.create(tmp_path / "mirror", blobs, blobs.open(blob), QUIET)
    with pytest.raises(Refused, match="open"):
        Mirror.open(tmp_path / "mirror", blobs, QUIET)
    with pytest.raises(Refused, match="open"):
        Mirror.delete(tmp_path / "mirror", blobs)
    with pytest.raises(UnknownObject):
        Mirror.open(tmp_path / "other", blobs, QUIET)
    with pytest.raises(InputError):
        Mirror.create(tmp_path / "other", blobs, blobs.open(blobs.create()), QUIET)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "state.json").write_text("{")
    with pytest.raises(OperationFailed, match="damaged"):
        Mirror.open(tmp_path / "other", blobs, QUIET)


def test_read_ahead_grows_on_a_slow_link(tmp_path, blobs, blob, monkeypatch) -> None:
    ahead, now_s = set(), 100.0
    monkeypatch.setattr(Fetcher, "ahead", lambda _, chunks: ahead.update(chunks))
    monkeypatch.setattr("lucos.disks.mirrors.lazy_disk.monotonic", lambda: now_s)
    mirror = Mirror.create(tmp_path / "slow", blobs, blobs.open(blob))
    for chunk in range(9):
        now_s += 0.7
        read(mirror, chunk * CHUNK, CHUNK)
    mirror.close()
    assert max(ahead) == 12


def test_later_boots_read_ahead_only_what_earlier_ones_read(
    tmp_path: Path, blobs: Blobs, blob: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ahead: set[int] = set()
    monkeypatch.setattr(Fetcher, "ahead", lambda _, chunks: ahead.update(chunks))
    for boot, in_vain in ("first", {4}), ("second", set()):
        mirror = Mirror.create(tmp_path / boot, blobs, blobs.open(blob))
        for chunk in range(4):
            read(mirror, chunk * CHUNK, CHUNK)
        assert ahead - set(range(4)) == in_vain
        ahead.clear()
        if boot == "second":
            for chunk in range(10, 14):  # no boot has come here
                read(mirror, chunk * CHUNK, CHUNK)
            assert 14 in ahead
        mirror.close()


def test_later_boots_fetch_first_what_earlier_ones_read_first(
    tmp_path: Path, blobs: Blobs, blob: str, store: WatchedStore
) -> None:
    order = [17, 3, 11, 5]
    first = Mirror.create(tmp_path / "first", blobs, blobs.open(blob))
    for chunk in order:
        read(first, chunk * CHUNK, 1)
    first.close()
    store.order.clear()
    store.asked = threading.Semaphore(0)
    second = Mirror.create(tmp_path / "second", blobs, blobs.open(blobs.clone(blob)))
    for _ in order:
        assert store.asked.acquire(timeout=600)
    second.close()
    names = {data[0] - 1: key for key, data in store.objects.items() if key.startswith("chunks/")}
    assert sorted(store.order) == sorted(names[chunk] for chunk in order)
    assert [key for key in store.objects if key.startswith("learnt/")] == [f"learnt/{blob}/00000002"]
    Catalogue(blobs).add("kept", blob)
    for folder in ("first", "second"):
        Mirror.delete(tmp_path / folder, blobs)
    collect(blobs)
    assert [key for key in store.objects if key.startswith("learnt/")]
    Catalogue(blobs).remove("kept")
    collect(blobs)
    assert not [key for key in store.objects if key.startswith("learnt/")]
