"""The disk service knows the cause of the last error that a guest got."""

from __future__ import annotations

import errno
import logging
import select
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from test_nbd import SlowDisk

from lucos.common.retries import poll
from lucos.disks.migration.disk_transfer import RemoteDisk
from lucos.disks.mirrors import Mirror, MirrorSettings, lazy_disk
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd import transmission
from lucos.disks.nbd.faults import fault_of
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.blobs import Blobs
from lucos.images.plain_file import PlainFile
from lucos.images.stores import StoreAway
from lucos.images.stores.base import StoreFailed
from lucos.images.stores.wire import Dialler, Timeouts
from lucos.lab.processes import wait_until
from support.images.memory_store import MemoryStore
from support.images.nbd_client import Client


@pytest.fixture
def served(tmp_path: Path, loop: str) -> Iterator[tuple[SlowDisk, NbdServer, Client]]:
    (tmp_path / "disk").write_bytes(bytes(1 << 20))
    with (
        closing(SlowDisk(tmp_path / "disk")) as disk,
        closing(NbdServer([Export("a", disk), Export("b", disk)], f"unix:{tmp_path}/nbd")) as server,
        Client(f"{tmp_path}/nbd") as client,
    ):
        client.choose("a")
        yield disk, server, client
        disk.arrived.set()


@pytest.mark.parametrize(
    ("command", "size_bytes"), [(wire.WRITE, 512), (wire.WRITE, 1 << 19), (wire.FLUSH, 0)]
)
def test_an_export_keeps_its_last_error(
    served: tuple[SlowDisk, NbdServer, Client], command: int, size_bytes: int
) -> None:
    disk, server, client = served
    for disk.failure in (errno.EROFS, errno.ENOSPC):
        client.ask(command, 0, size_bytes, bytes(size_bytes))
        assert server.health()["a"].fault.errno == disk.failure
    assert server.health()["b"].fault is None


def test_a_request_that_waits_shows(served: tuple[SlowDisk, NbdServer, Client]) -> None:
    disk, server, client = served
    assert server.health()["a"].waiting_s == 0.0
    disk.far = 0
    client.send(wire.READ, 0, 512)
    assert disk.asked.acquire(timeout=600)
    client.ask(wire.FLUSH)
    assert server.health()["a"].waiting_s > 0.0
    assert server.health()["b"].waiting_s == 0.0


@pytest.mark.parametrize(
    ("command", "size_bytes"), [(wire.WRITE, 512), (wire.WRITE, 1 << 16), (wire.FLUSH, 0)]
)
def test_only_remote_failures_are_held_and_not_for_ever(tmp_path, loop, monkeypatch, command, size_bytes):
    def fail(*_):
        raise OSError(errno.EIO, "failed") from cause

    def advance():
        clock.now_s += 0.4 * transmission.HELD_S
        return True

    @contextmanager
    def connected():
        with Client(f"{tmp_path}/nbd") as client:
            client.choose("a")
            yield client

    (tmp_path / "disk").write_bytes(bytes(1 << 20))
    clock = SimpleNamespace(now_s=1.0)
    monkeypatch.setattr(transmission, "perf_counter", lambda: clock.now_s)
    holds, request = Mock(return_value=True), (command, 0, size_bytes, bytes(size_bytes))
    with (
        closing(PlainFile(tmp_path / "disk")) as disk,
        closing(NbdServer([Export("a", disk)], f"unix:{tmp_path}/nbd", holds=holds)) as server,
    ):
        disk.write = disk.splice = disk.flush = fail
        with connected() as client:
            cause = None
            assert (client.ask(*request).error, holds.call_count) == (errno.EIO, 0)
            cause, holds.side_effect = StoreAway("no registry"), [True, True, False]
            assert (client.ask(*request).error, holds.call_count) == (errno.EIO, 3)
            for began_s in (100.0, 1000.0):  # each of two later splits gets a full hold
                holds.reset_mock()
                clock.now_s, holds.side_effect = began_s, advance
                assert (client.ask(*request).error, holds.call_count) == (errno.EIO, 3)
                assert (client.ask(*request).error, holds.call_count) == (errno.EIO, 4)
        holds.reset_mock(side_effect=True)
        with connected() as client:
            client.send(*request)
            wait_until(lambda: holds.call_count > 2, 600.0, "the hold")
            server.remove("a")
            with pytest.raises((EOFError, ConnectionError)):
                client.answer()


@pytest.mark.parametrize("command", [wire.WRITE, wire.WRITE_ZEROES])
def test_a_pending_write_of_a_broken_connection_overwrites_nothing_newer(tmp_path, loop, command, caplog):
    def stalled(change):
        def call(*arguments, **options):
            if not began.is_set():
                began.set()
                assert released.wait(600)
            change(*arguments, **options)

        return call

    def is_waiting_or_answered():
        return "broken connection" in caplog.text or select.select([client.sock], [], [], 0)[0]

    caplog.set_level(logging.INFO)
    began, released = threading.Event(), threading.Event()
    (tmp_path / "disk").write_bytes(bytes(1 << 20))
    with (
        closing(PlainFile(tmp_path / "disk")) as disk,
        closing(NbdServer([Export("a", disk)], f"unix:{tmp_path}/nbd")),
    ):
        disk.write, disk.zero = stalled(disk.write), stalled(disk.zero)
        with Client(f"{tmp_path}/nbd") as client:
            client.choose("a")
            client.send(command, 0, 512, b"o" * 512 if command == wire.WRITE else b"")
            assert began.wait(600)
        with Client(f"{tmp_path}/nbd") as client:
            client.choose("a")
            client.send(wire.WRITE, 0, 512, b"n" * 512)
            assert poll(is_waiting_or_answered, 0.01, 600)
            released.set()
            assert client.answer().error == 0
    assert (tmp_path / "disk").read_bytes()[:512] == b"n" * 512


def test_a_store_that_is_unreachable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def away(*_: object, **__: object) -> None:
        raise StoreAway("store s: no route", hint="bring it back")

    monkeypatch.setattr(lazy_disk, "AWAY_S", 0.0)
    with closing(Blobs([MemoryStore()])) as blobs:
        first = blobs.latest(blobs.create(1 << 20))
        snapshot = blobs.snapshot(first)
        with closing(
            Mirror.create(tmp_path / "disk", blobs, snapshot, MirrorSettings(learn=False))
        ) as mirror:
            monkeypatch.setattr(mirror, "_original", away)
            with pytest.raises(OSError, match="Input/output") as failed:
                mirror._fetcher.demand([0])
    fault = fault_of(failed.value)
    assert (fault.message, fault.hint) == ("store s: no route", "bring it back")


def test_a_former_host_that_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(_: Dialler) -> None:
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    monkeypatch.setattr(Dialler, "connection", refused)
    source = RemoteDisk(Dialler("127.0.0.1", 0, None, Timeouts()), "disk", 4096)
    with pytest.raises(StoreFailed, match=r"still on its former host: .* does not answer"):
        source.read_chunk(0, memoryview(bytearray(4096)))
