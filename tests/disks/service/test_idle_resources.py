"""After a burst of work, the disk service returns its descriptors, threads and memory."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.common import housekeeping
from lucos.disks.nbd.slow_requests import SlowRequests
from lucos.images.stores import packindex
from lucos.images.stores.packindex import Index, Unusable
from lucos.images.stores.registry import CONNECTIONS, RegistryStore
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import protocol
from support.storage.services import filled, services

HASTY = """
from lucos.common import housekeeping
from lucos.images.stores.wire import Dialler
housekeeping.SWEEP_S = housekeeping.IDLE_S = Dialler.IDLE_S = 0.02
"""
LITTERS = """
import gc
from lucos.disks.guest.guest_disks import GuestDisks
def litter(self, disk):
    self.pins, cycle = [], []
    cycle.append(cycle)
    for _ in range(1024):  # 64 MiB between live objects, which only trimming returns
        cycle.append(b"x" * 65536)
        self.pins.append(bytearray(1024))
    gc.collect()
    return 0
GuestDisks.kept = litter
"""


def descriptors(pid: int | str = "self") -> list[str]:
    found = []
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found.append(os.readlink(path))
    return found


def tcp_sockets(pid: int) -> set[str]:
    lines = Path("/proc/net/tcp").read_text().splitlines()
    return {f"socket:[{line.split()[9]}]" for line in lines} & {*descriptors(pid)}


def threads_named(prefix: str) -> set[threading.Thread]:
    return {it for it in threading.enumerate() if it.name.startswith(prefix)}


def memory_mib(pid: int) -> int:
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


@pytest.fixture
def sweep(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    monkeypatch.setattr(housekeeping, "IDLE_S", 0.0)
    monkeypatch.setattr(housekeeping, "_registered", set())
    return housekeeping._sweep


def test_a_worker_returns_connections_and_memory(tmp_path: Path) -> None:
    with services(tmp_path, 2, HASTY + LITTERS) as (source, target):
        source.attach("db")
        source.write("db", 1, 1)
        source.ask(protocol.Send("db", target.peer.address))
        target.write("db", 2, 2)
        wait_until(lambda: not source.listed(), PATIENCE_S, "the release of the source")
        before_mib = memory_mib(worker := target.pids()["db"])
        target.ask(protocol.Kept("db"))
        wait_until(lambda: memory_mib(worker) < before_mib + 32, PATIENCE_S, "the trimming")
        wait_until(lambda: not tcp_sockets(worker), PATIENCE_S, "the end of idle connections")
        assert target.read("db", 1) == filled(1)


def test_light_work_keeps_one_item_of_a_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    released, now_s = [], 0.0
    monkeypatch.setattr(housekeeping, "monotonic", lambda: now_s)
    pool = housekeeping.IdlePool(3, released.append)
    for item in "abcd":
        pool.put(item)
    now_s += housekeeping.IDLE_S
    pool.put(pool.take())
    pool.sweep()
    assert (released, pool.take(), pool.take()) == ([*"dab"], "c", None)


def test_idle_threads_of_an_nbd_connection_end(sweep: Callable[[], None]) -> None:
    before, all_run = threads_named("nbd-slow"), threading.Barrier(5, timeout=PATIENCE_S)
    with closing(SlowRequests()) as slow:
        for _ in range(5):
            assert all(slow.start(all_run.wait) for _ in range(4))
            all_run.wait()
            wait_until(lambda: sweep() or threads_named("nbd-slow") <= before, PATIENCE_S, "their end")


def test_idle_connections_to_the_registry_close_and_reopen(tmp_path: Path, sweep: Callable[[], None]) -> None:
    before, keys = threads_named("records"), [f"names/{n}" for n in range(2 * CONNECTIONS)]
    with closing(RegistryStore("luc", lambda: SqliteRecords(tmp_path / "registry"))) as store:
        for key in keys:
            assert store.create(key, b"1")
            with ThreadPoolExecutor(len(keys)) as threads:
                assert {*threads.map(store.get, [key] * len(keys))} == {b"1"}
            sweep()
            assert threads_named("records") <= before
            assert not [it for it in descriptors() if str(tmp_path) in it]


def test_two_users_of_a_pack_index_return_its_descriptors(tmp_path, sweep, monkeypatch):
    def files() -> int:
        return sum(str(tmp_path) in it for it in descriptors())

    with closing(Index(str(tmp_path))) as one, closing(Index(str(tmp_path))) as other:
        one.rebuild(Unusable(), lambda _: None)
        one.read(lambda _: other.read(id))
        before = files()
        one.read(lambda _: one.read(lambda _: one.read(id)))
        monkeypatch.setattr(packindex, "unreserved_bytes", lambda _: 0)
        sweep()
        assert files() > before, "on a full drive, a new connection could fail"
        monkeypatch.setattr(packindex, "unreserved_bytes", lambda _: 1)
        sweep()
        assert files() == before
