"""Real disk services with a worker for each VM. Workers and services are killed and stopped under I/O."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event

import pytest

from lucos.common import syscalls
from lucos.common.errors import AlreadyExists, LucError, Refused, Unreachable
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import protocol
from support.storage.services import BLOCK, BLOCKS, IMAGE, Service, filled, services, write


@contextmanager
def exiting(pid: int) -> Iterator[None]:
    with open(syscalls.pidfd_open(pid), "rb", buffering=0) as process:
        yield
        assert select.select([process], [], [], PATIENCE_S)[0]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Service]]:
    with services(tmp_path_factory.mktemp("workers"), 2, "owners.IDLE_S = 0.0") as found:
        yield found


def test_a_killed_worker_loses_no_flushed_write_and_disturbs_no_other_vm(hosts: list[Service]) -> None:
    host, values, flushed = hosts[0], count(1), {}
    host.attach("db", replicated=True)
    host.attach("data", "data+disk", group="shop.db")
    host.attach("web")
    before = host.pids()
    assert before["db"] == before["data"] != before["web"]

    def commit_until_cut(busy: Event) -> None:
        with host.guest("db") as guest, suppress(EOFError, ConnectionError):
            for value in values:
                flushed.pop(block := value * 37 % BLOCKS, None)
                write(guest, block, value)
                flushed[block] = value
                if value % 10 == 0:
                    busy.set()

    with host.guest("web") as other, ThreadPoolExecutor() as threads:
        for _ in range(3):
            writing = threads.submit(commit_until_cut, busy := Event())
            assert busy.wait(PATIENCE_S)
            host.kill_worker("db")
            writing.result()
            write(other, 0, 1)
            assert all(host.read("db", block) == filled(value) for block, value in flushed.items())
    assert host.pids()["web"] == before["web"]
    host.wait_replica("db")


def test_a_stopped_disk_needs_no_worker(hosts: list[Service]) -> None:
    host = hosts[0]
    host.attach("first", "shop.cron")
    host.write("first", 3, 7)
    with host.guest("first") as guest:
        with pytest.raises(Refused, match="in use"):
            host.attach("early", "shop.other", again=True, former="first")
        with pytest.raises(AlreadyExists):
            host.attach("first", "shop.other")
        write(guest, 4, 8)  # the refusals have not closed the disk
    with exiting(host.pids()["first"]):
        host.ask(protocol.End("first"))
        wait_until(
            lambda: host.listed()["first"].ended and "first" not in host.pids(), PATIENCE_S, "its rest"
        )
    host.attach("second", "shop.cron", again=True, former="first")
    assert host.pids()["second"]
    assert "first" not in host.listed()
    assert host.read("second", 3) == filled(7)
    host.ask(protocol.End("second"))
    hosts[1].attach("third", "shop.cron", again=True, former="second", source=host.peer.name)
    assert hosts[1].read("third", 4) == filled(8)


@pytest.mark.parametrize("killed", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_disk_migrates_between_workers(hosts: list[Service], killed: bool) -> None:
    (source, target), disk = hosts, f"moving{killed:d}"
    source.attach(disk, replicated=True)
    source.write(disk, 1, 1)
    source.wait_replica(disk)
    precopy = protocol.Precopy(disk, target.peer.address)
    wait_until(lambda: source.ask(precopy) is None, PATIENCE_S, "the copy")
    source.ask(protocol.Send(disk, target.peer.address))
    assert target.read(disk, 1) == filled(1)
    if killed:
        source.kill_worker(disk)
    source.write(disk, 2, 2)
    target.write(disk, 3, 3)
    assert [target.read(disk, block) for block in range(4)] == [IMAGE[:BLOCK], *map(filled, (1, 2, 3))]
    wait_until(lambda: disk not in source.listed(), PATIENCE_S, "the release of the source")
    target.wait_replica(disk)


FAILS_ONCE = """
from unittest.mock import DEFAULT, Mock
from lucos.disks.mirrors import secondary
secondary.rename_durably = Mock(wraps=secondary.rename_durably)
secondary.rename_durably.side_effect = [OSError(28, "No space left on device"), DEFAULT]
"""


@pytest.mark.slow
def test_a_replica_whose_promotion_fails_keeps_its_data(tmp_path: Path) -> None:
    with services(tmp_path, 2, FAILS_ONCE) as (source, target):
        source.attach("db")
        source.write("db", 1, 1)
        wait_until(
            lambda: source.ask(protocol.Precopy("db", target.peer.address)) is None, PATIENCE_S, "the copy"
        )
        source.ask(protocol.Send("db", target.peer.address))
        with pytest.raises(LucError, match="space"):
            target.ask(protocol.Take("db"))
        target.ask(protocol.Take("db"))
        assert target.read("db", 1) == filled(1)


@pytest.mark.slow
def test_disks_of_two_workers_cross_to_another_site_together(hosts: list[Service], tmp_path: Path) -> None:
    """Disks from an earlier release do not know their VM."""
    host, path = hosts[0], str(tmp_path / "s")
    for disk in ("old1", "old2"):
        host.attach(disk)
        host.write(disk, 0, 5)
    assert host.ask(protocol.Unsaved(["old1", "old2"]))[0] == 2 * host.ask(protocol.Unsaved(["old1"]))[0] > 0
    with socket.create_server(path, family=socket.AF_UNIX) as agent, ThreadPoolExecutor() as threads:
        agent.settimeout(PATIENCE_S)
        sending = threads.submit(host.ask, protocol.SendDisks({"a": "old1", "b": "old2"}, path))
        with agent.accept()[0] as connection:
            assert connection.recv(1)
            assert host.ask(protocol.DiskBacklog(path)).total_bytes == 2 * len(IMAGE)
        with pytest.raises(Unreachable, match="other site"):
            sending.result()
    assert host.pids()["old1"] == host.pids()["old2"]
    assert host.read("old2", 0) == filled(5)


@pytest.mark.slow
def test_guests_with_different_shares_outlive_each_others_workers(hosts: list[Service]) -> None:
    host = hosts[1]
    host.ask(protocol.Share({"rich": 1000}))
    for disk in ("rich", "poor"):
        host.attach(disk)
    with host.guest("rich") as rich, host.guest("poor") as poor:
        for value in range(20):
            write(poor if value % 2 else rich, 0, value)
        host.kill_worker("rich")
        write(poor, 0, 20)
    assert host.read("rich", 0) == filled(18)


@pytest.mark.slow
def test_a_stuck_worker_holds_up_one_vm_and_is_replaced(tmp_path: Path) -> None:
    with services(tmp_path, 1) as (host,):
        host.attach("db")
        host.write("db", 200, 9)
        assert host.read("db", 0) == IMAGE[:BLOCK]
        server = {"type": "unix", "path": str(host.settings.socket)}
        source = json.dumps({"driver": "nbd", "server": server, "export": "db", "reconnect-delay": 300})
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        with subprocess.Popen(["qemu-io", f"json:{source}"], **pipes) as qemu:
            qemu.stdin.write("write -P 1 512k 4k\n")
            assert "wrote" in qemu.stdout.readline()
            with exiting(stuck := host.pids()["db"]):
                os.kill(stuck, signal.SIGSTOP)
                qemu.stdin.write("write -P 2 516k 4k\n")
                host.attach("web")
                assert host.read("web", 0) == IMAGE[:BLOCK]  # a chunk that the stuck worker holds
                listed, health = host.listed(), host.ask(protocol.Health())
                assert listed["db"].awaited
                assert not listed["db"].whole
                assert not listed["web"].unavailable
                assert "worker does not answer" in health["db"].fault.message
                assert not health["web"].fault
                assert host.ask(protocol.Names()) == ["db", "web"]
            assert "wrote" in qemu.communicate(timeout=PATIENCE_S)[0]
        assert [host.read("db", it) for it in (128, 129, 200)] == [b"\1" * BLOCK, b"\2" * BLOCK, filled(9)]
        assert not host.listed()["db"].unavailable


@pytest.mark.slow
def test_no_worker_outlives_its_service(tmp_path: Path) -> None:
    with services(tmp_path, 1) as (host,):
        host.attach("db")
        for value, victim in enumerate(("service", "fork server", "stop")):
            host.write("db", 0, value)
            with exiting(worker := host.pids()["db"]):
                os.kill(worker, signal.SIGSTOP)
                forks = int(Path(f"/proc/{worker}/stat").read_text().rpartition(")")[2].split()[1])
                pid = forks if victim == "fork server" else host.process.pid
                os.kill(pid, signal.SIGTERM if victim == "stop" else signal.SIGKILL)
            host.process.wait(PATIENCE_S)
            host.start()
            assert host.read("db", 0) == filled(value)
