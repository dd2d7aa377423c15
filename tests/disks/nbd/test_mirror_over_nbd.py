"""A mirror keeps its promises with both loops, although the core reads and writes behind its back."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from threading import Event, Semaphore
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local import eviction
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.core import library
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.plain_file import drop_cached
from support.images.core_calls import route_core_calls
from support.images.medium import Medium
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, run
from support.images.nbd_client import Client

BLOCK = 4096
BASE = Random(1).randbytes(4 * CHUNK_BYTES)
compiled = pytest.mark.parametrize("loop", ["compiled"], indirect=True)


class Guest(NamedTuple):
    client: Client
    mirror: Mirror
    blobs: Blobs
    server: NbdServer

    def write(self, offset: int, data: bytes) -> int:
        return self.client.ask(wire.WRITE, offset, len(data), data).error

    def read(self, offset: int, size_bytes: int = BLOCK) -> bytes:
        return self.client.ask(wire.READ, offset, size_bytes).data

    def flush(self) -> int:
        return self.client.ask(wire.FLUSH).error

    def warm(self) -> None:
        """From here on, the core serves the first block."""
        assert [self.write(0, b"w" * BLOCK) for _ in range(2)] == [0, 0]

    def drop(self, seal: str) -> bytes:
        """The seal's content. A merge then runs in the background."""
        disk, data = self.mirror.seals.open(seal), memoryview(bytearray(len(BASE)))
        for offset in range(0, len(BASE), CHUNK_BYTES):
            disk.read_chunk(offset // CHUNK_BYTES, data[offset : offset + CHUNK_BYTES])
        self.mirror.seals.drop(seal)
        return bytes(data)

    def seal(self) -> bytes:
        self.mirror.seal(seal := os.urandom(4).hex())
        return self.drop(seal)

    def commit(self) -> bytes:
        version = self.mirror.commit()
        return self.blobs.read(version.blob, version.number, 0, len(BASE))


@pytest.fixture
def guest(tmp_path: Path, loop: str) -> Iterator[Guest]:
    with closing(Blobs([MemoryStore()])) as blobs:
        blob = blobs.create(len(BASE))
        blobs.write(blob, 0, BASE)
        with (
            closing(Mirror.create(tmp_path / "mirror", blobs, blobs.open(blob), QUIET)) as mirror,
            closing(NbdServer([Export("", mirror)], f"unix:{tmp_path}/s")) as server,
            Client(f"{tmp_path}/s") as client,
        ):
            client.sock.settimeout(600)
            client.choose(structured=True)
            yield Guest(client, mirror, blobs, server)
    held = [os.path.realpath(fd) for fd in Path("/proc/self/fd").iterdir()]
    assert str(tmp_path / "mirror") not in str(held) + Path("/proc/self/maps").read_text()


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(10))
def test_random_histories(guest: Guest, seed: int) -> None:
    chance, model, sealed = Random(seed), bytearray(BASE), {}
    for turn in range(600):
        size = chance.choice((1, 512, BLOCK, BLOCK, 3 * BLOCK, 15 * BLOCK, 80 * BLOCK))
        offset = chance.randrange(0, len(BASE) - size + 1, chance.choice((1, BLOCK, BLOCK, 31 * BLOCK)))
        step = chance.randrange(100)
        if step < 45:
            assert guest.read(offset, size) == model[offset : offset + size]
        elif step < 47:
            guest.mirror.seal(f"s{turn}")
            sealed[f"s{turn}"] = bytes(model)
        elif step < 49 and sealed:
            seal = chance.choice([*sealed])
            assert guest.drop(seal) == sealed.pop(seal)
        elif step < 90:
            model[offset : offset + size] = data = chance.randbytes(size)
            assert guest.write(offset, data) == 0
        elif step < 94:
            model[offset : offset + size] = bytes(size)
            assert guest.client.ask(wire.WRITE_ZEROES, offset, size).error == 0
        elif step < 98:
            assert guest.flush() == 0
            drop_cached(guest.mirror.fd)
        else:
            assert guest.commit() == model
    assert guest.commit() == model


@pytest.mark.parametrize("snapshot", ["commit", "seal"])
def test_snapshots_amid_a_flood_of_writes_show_one_instant(guest: Guest, snapshot: str) -> None:
    rounds, done, offsets = Semaphore(0), Event(), range(0, len(BASE), CHUNK_BYTES)

    def flood() -> None:
        for number in count(1):
            assert not any(guest.write(offset, number.to_bytes(8) * 512) for offset in offsets)
            assert {guest.read(offset) for offset in offsets} == {number.to_bytes(8) * 512}
            if number % 20 == 0:
                rounds.release()
            if done.is_set():
                return

    def commit() -> None:
        try:
            for turn in range(1, 6):
                assert rounds.acquire(timeout=600)
                disk = getattr(guest, snapshot)()
                numbers = [int.from_bytes(disk[offset : offset + 8]) for offset in offsets]
                assert numbers == sorted(numbers, reverse=True)
                assert numbers[-1] >= max(numbers[0] - 1, 20 * turn)
        finally:
            done.set()

    def flood_or_fail() -> None:
        try:
            flood()
        finally:
            rounds.release(5)

    run(flood_or_fail, commit)
    assert guest.commit() == guest.read(0, len(BASE))


def test_a_frozen_disk_takes_no_write(guest: Guest) -> None:
    guest.warm()
    guest.mirror.freeze()
    assert guest.write(0, b"n" * BLOCK) == errno.ESHUTDOWN
    assert guest.read(0) == b"w" * BLOCK
    guest.mirror.thaw()
    assert guest.write(0, b"n" * BLOCK) == 0


def test_a_tap_sees_every_write(guest: Guest) -> None:
    guest.warm()
    with guest.mirror.watched(seen := Mock()):
        guest.warm()
    assert seen.call_count == 2


@pytest.mark.parametrize("later_writes", [0, 3 * library.NOTES_MAX])
def test_a_lost_write_is_never_read(guest: Guest, monkeypatch: pytest.MonkeyPatch, later_writes: int) -> None:
    medium = Medium(monkeypatch, Random(1))
    guest.warm()
    assert guest.flush() == 0
    assert guest.write(0, b"n" * BLOCK) == 0
    for _ in range(later_writes):
        assert guest.write(CHUNK_BYTES, bytes(BLOCK)) == 0
    medium.lose(guest.mirror.local.folder)
    assert guest.flush() == errno.EIO
    assert guest.client.ask(wire.READ, 0, BLOCK).error == errno.EIO
    assert guest.write(0, BASE) == guest.flush() == 0
    assert guest.read(0) == BASE[:BLOCK]


def test_a_failed_flush_writes_its_data_again(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    medium = Medium(monkeypatch, Random(1))
    guest.warm()
    assert guest.flush() == guest.write(0, b"n" * BLOCK) == 0
    medium.broken = True
    assert guest.flush() == errno.EIO
    medium.broken = False
    assert guest.flush() == 0
    assert guest.read(0) == b"n" * BLOCK


def test_a_read_that_the_drive_fails_is_an_error(guest: Guest) -> None:
    guest.warm()
    os.ftruncate(guest.mirror.fd, 0)
    assert guest.client.ask(wire.READ, 0, BLOCK).error == errno.EIO
    assert guest.server.health()[""].fault.errno == errno.EIO
    assert guest.write(0, bytes(BLOCK)) == 0


def test_the_latest_read_leads_the_handover(guest: Guest) -> None:
    for chunk in (0, 2, 0):
        guest.read(chunk * CHUNK_BYTES)
        guest.read(chunk * CHUNK_BYTES)
    assert guest.mirror.used() == [0, 2]


def test_contested_requests_each_wait_for_a_turn(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guest.server.shares, "begin", begin := Mock(return_value=True))
    monkeypatch.setattr(guest.server.shares, "end", end := Mock())
    for _ in range(5):
        guest.warm()
        guest.read(0)
    guest.server.remove("")
    assert begin.call_count == end.call_count == 15


@pytest.mark.parametrize("before", ["a read", "a long write", "many writes"])
def test_a_slow_flush_holds_up_no_read(guest: Guest, monkeypatch: pytest.MonkeyPatch, before: str) -> None:
    begun, done = Event(), Event()
    route_core_calls(monkeypatch)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    for _ in range(3):
        assert guest.flush() == 0
        guest.warm()
    if before == "a read":
        guest.read(0)
    for data in {"a long write": [BASE], "many writes": [bytes(BLOCK)] * 20}.get(before, ()):
        guest.write(0, data)
    monkeypatch.setattr(os, "fdatasync", lambda _: begun.set() or done.wait(600))
    guest.client.send(wire.FLUSH, cookie=1)
    assert begun.wait(600)
    assert len(guest.read(0)) == BLOCK
    done.set()
    assert guest.client.answer() == (1, 0, b"")


def test_a_flood_of_reads_is_answered_before_a_disconnect(guest: Guest) -> None:
    assert (guest.read(0, len(BASE)), guest.flush()) == (BASE, 0)
    drop_cached(guest.mirror.fd)
    client, offsets = guest.client, range(0, len(BASE), BLOCK)
    reads = b"".join(client.request(wire.READ, offset, BLOCK, b"", offset) for offset in offsets)
    client.sock.sendall(reads + client.request(wire.DISC, 0, 0, b"", 1))
    assert b"".join(answer.data for answer in sorted(client.answer() for _ in offsets)) == BASE
    assert client.sock.recv(1) == b""


@compiled
def test_one_miss_maps_the_neighbouring_chunks_of_all_layers(guest: Guest, monkeypatch) -> None:
    guest.mirror.ready(0, len(BASE))
    guest.mirror.seal("before")
    at = 2 * CHUNK_BYTES
    guest.mirror.write(at, memoryview(b"n" * BLOCK))
    guest.read(0)
    monkeypatch.setattr(guest.mirror, "has", Mock(side_effect=AssertionError))
    assert guest.read(0, len(BASE)) == BASE[:at] + b"n" * BLOCK + BASE[at + BLOCK :]


@compiled
def test_known_blocks_need_no_interpreter(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.warm()
    for method in ("has", "write", "places"):
        monkeypatch.setattr(guest.mirror, method, Mock(side_effect=AssertionError))
    assert guest.write(0, b"n" * BLOCK) == 0
    assert guest.read(0) == b"n" * BLOCK


@compiled
def test_guest_data_leaves_the_page_cache(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    def ask(*command: str) -> str:
        return subprocess.check_output([*command, guest.mirror.local.folder / "disk"], text=True).strip()

    if ask("stat", "-fc", "%T") in ("tmpfs", "overlayfs"):
        pytest.skip("needs TMPDIR on a drive")
    monkeypatch.setattr(eviction, "INTERVAL_S", 0.0)
    assert guest.write(0, BASE) == guest.flush() == 0
    guest.mirror._eviction.close()
    assert guest.read(0, len(BASE)) == BASE
    assert int(ask("fincore", "-nbo", "RES")) < len(BASE) // 4


@compiled
def test_a_connection_without_a_ring_is_served(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.warm()
    monkeypatch.setattr(library.library(), "connection_new", lambda *_: None)
    with Client(guest.client.sock.getpeername()) as other:
        other.choose()
        assert other.ask(wire.WRITE, 0, 3, b"new").error == 0
    assert guest.read(0, 4) == b"neww"
