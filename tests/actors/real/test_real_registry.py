"""The SQLite registry: the port's scenarios, and files that fail."""

from __future__ import annotations

import asyncio
import fcntl
import multiprocessing
import os
import sqlite3
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
from conformance_registry import SCENARIOS, Client, Scenario
from registry_drivers import RealDriver, use

from lucos.actors.ports import Record, RegistryGet, RegistryPut
from lucos.actors.real import SqliteRegistry


def run(path: Path, scenario: Callable[[RealDriver], Awaitable[None]]) -> None:
    """Two registries on one file, as two agents have them."""
    use(lambda: RealDriver([partial(SqliteRegistry, path)] * 2, lease_s=0.4), scenario)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s.__name__)
def test_conformance(scenario: Scenario, tmp_path: Path) -> None:
    run(tmp_path / "registry.db", scenario)


def test_records_survive(tmp_path: Path) -> None:
    async def write(driver: RealDriver) -> None:
        await Client(driver, 0).put("k", b"v", 0)

    async def read(driver: RealDriver) -> None:
        assert (await Client(driver, 1).get("k")).records[0].value == b"v"

    run(tmp_path / "registry.db", write)
    run(tmp_path / "registry.db", read)


def test_a_file_that_is_no_database_is_an_error_in_the_reply(tmp_path: Path) -> None:
    path = tmp_path / "registry.db"
    path.write_bytes(b"this is no database at all, whatever its name says" * 20)

    async def scenario(driver: RealDriver) -> None:
        for request in (RegistryGet(7, "k"), RegistryPut(7, "k", b"v", 0)):
            reply = await driver.call(0, request)
            assert (reply.call_id, reply.ok, reply.records) == (7, False, ())
            assert str(path) in reply.error
            assert "not a database" in reply.error

    run(path, scenario)
    assert path.read_bytes().startswith(b"this is no database"), "the file was overwritten"


def test_an_absent_directory_is_an_error_in_the_reply(tmp_path: Path) -> None:
    path = tmp_path / "absent" / "registry.db"

    async def scenario(driver: RealDriver) -> None:
        reply = await driver.call(0, RegistryGet(1, "k"))
        assert not reply.ok
        assert str(path) in reply.error
        path.parent.mkdir()
        assert (await driver.call(0, RegistryGet(2, "k"))).ok, "it does not recover"

    run(path, scenario)


def test_a_file_that_vanishes_is_not_made_again(tmp_path: Path) -> None:
    path = tmp_path / "registry.db"

    async def scenario(driver: RealDriver) -> None:
        await Client(driver, 0).put("k", b"v", 0)
        hidden = path.rename(tmp_path / "hidden.db")
        reply = await driver.call(0, RegistryGet(1, "k"))
        assert not reply.ok
        assert str(path) in reply.error
        assert not path.exists()
        hidden.rename(path)
        assert (await Client(driver, 0).get("k")).records[0].value == b"v"

    run(path, scenario)


def test_a_file_locked_by_another_for_too_long_is_an_error_in_the_reply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.actors.real.sqlite_registry.BUSY_TIMEOUT_S", 0.2)
    path = tmp_path / "registry.db"

    async def scenario(driver: RealDriver) -> None:
        await Client(driver, 0).put("k", b"v", 0)
        other = sqlite3.connect(path, isolation_level=None)
        try:
            other.execute("BEGIN IMMEDIATE")
            reply = await driver.call(0, RegistryPut(1, "k", b"w", 1))
            assert "locked" in reply.error
        finally:
            other.close()
        assert (await Client(driver, 0).put("k", b"w", 1)).ok

    run(path, scenario)


def test_the_log_goes_into_the_database_when_nobody_writes(tmp_path: Path) -> None:
    """SQLite before 3.51.3 may lose what is committed meanwhile."""
    path, log = tmp_path / "registry.db", tmp_path / "registry.db-wal"
    large = b"v" * (5 << 20)

    async def scenario(driver: RealDriver) -> None:
        assert (await Client(driver, 0).put("k", large, 0)).ok
        assert log.stat().st_size == 0
        before = path.read_bytes()
        another = os.open(tmp_path, os.O_RDONLY)
        fcntl.flock(another, fcntl.LOCK_SH)  # as for as long as another agent writes
        for user in (0, 1):
            assert (await Client(driver, user).put(f"k{user}", large, 0)).ok
        assert path.read_bytes() == before
        os.close(another)
        assert (await Client(driver, 1).put("k2", b"v", 0)).ok
        assert log.stat().st_size == 0
        assert (await Client(driver, 0).get("k1")).records[0].value == large

    run(path, scenario)


def test_users_that_start_together_make_the_file_together(tmp_path: Path) -> None:
    async def scenario(driver: RealDriver) -> None:
        puts = [Client(driver, user).put(f"k{user}", b"v", 0) for user in range(8)]
        assert all(reply.ok for reply in await asyncio.gather(*puts))

    for number in range(10):
        users = [partial(SqliteRegistry, tmp_path / f"registry-{number}.db")] * 8
        use(lambda users=users: RealDriver(users, lease_s=0.4), scenario)


def test_a_clock_that_is_set_neither_ends_nor_prolongs_a_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(driver: RealDriver) -> None:
        one, two, now_s = Client(driver, 0), Client(driver, 1), time.time()
        await one.put("k", b"v", 0)
        await one.lease("k", "a", 1.0)
        monkeypatch.setattr(time, "time", lambda: now_s + 86_400)
        assert not (await two.lease("k", "b", 1.0)).ok
        monkeypatch.setattr(time, "time", lambda: now_s - 86_400)
        await driver.pass_time(1.0)
        assert (await two.lease("k", "b", 1.0)).ok

    run(tmp_path / "registry.db", scenario)


def test_leases_of_an_earlier_boot_are_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def before(driver: RealDriver) -> None:
        await Client(driver, 0).put("k", b"v", 0)
        assert (await Client(driver, 0).lease("k", "a", 3600.0)).ok

    async def after(driver: RealDriver) -> None:
        assert (await Client(driver, 0).get("k")).records == (Record("k", b"v", 1, epoch=1),)
        assert (await Client(driver, 0).lease("k", "b", 3600.0)).ok
        assert not (await Client(driver, 1).lease("k", "a", 3600.0)).ok, (
            "ended by the second to open the file"
        )

    run(tmp_path / "registry.db", before)
    monkeypatch.setattr("lucos.actors.real.sqlite_registry.boot_id", lambda: "the next one")
    run(tmp_path / "registry.db", after)


def increment_from_a_process(path: Path, times: int) -> None:
    async def scenario(driver: RealDriver) -> None:
        client = Client(driver, 0)
        for _ in range(times):
            while True:
                found = (await client.get("counter")).records
                value, version = (int(found[0].value), found[0].version) if found else (0, 0)
                if (await client.put("counter", str(value + 1).encode(), version)).ok:
                    break

    run(path, scenario)


def test_processes_that_share_the_file_lose_no_increment(tmp_path: Path) -> None:
    path = tmp_path / "registry.db"
    processes = [
        multiprocessing.get_context("spawn").Process(target=increment_from_a_process, args=(path, 40))
        for _ in range(3)
    ]
    try:
        for process in processes:
            process.start()
        for process in processes:
            process.join(30)
        assert [process.exitcode for process in processes] == [0, 0, 0]
    finally:
        for process in processes:
            if process.is_alive():
                process.kill()
                process.join()

    async def check(driver: RealDriver) -> None:
        assert (await Client(driver, 0).get("counter")).records[0].value == b"120"

    run(path, check)
