"""Real disk services with TLS. Each VM's replicas have a worker, which is killed and stopped under I/O."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import Refused
from lucos.disks.nbd import protocol as nbd
from lucos.disks.pools.table import PoolChange
from lucos.disks.replicas.state import read_state
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.volume import Token
from lucos.storage import protocol
from support.storage.services import BLOCK, Service, filled, services, write

pytestmark = pytest.mark.slow

VM = "shop.db"
DISK, HEIR, LAST = (Token("0" * 12, n).name(0) for n in (1, 2, 3))
CHANGES = """
from lucos.disks.pools import table
from lucos.disks.replicas import secondaries
from lucos.disks.replication.roles import Replication
from lucos.storage.workers import supervisor
table.PoolTable._check_path = lambda *_: None
owners.IDLE_S = 0.0
"""


class Pair:
    def __init__(self, first: Service, second: Service) -> None:
        self.first, self.second = first, second

    def attach(self, disk: str, volume: str = "", **options) -> None:
        self.first.attach(disk, volume, replicated=True, **options)
        self.first.write(disk, 0, 1)
        self.first.wait_replica(disk)

    def replica(self, disk: str = DISK) -> str:
        (known,) = read_state(self.first.settings.folder / disk).replicas
        return f"replicas/{known.id}"

    def worker(self, disk: str = DISK) -> int:
        return self.second.pids()[self.replica(disk)]

    def fail_over(self, verb: Verb = Verb.PROMOTE) -> None:
        self.second.ask(protocol.Change(ImageTask(verb, VM, fence=HEIR)))
        self.second.attach(LAST, VM, again=True, former=HEIR if verb is Verb.PROMOTE else "")

    def migrate(self) -> None:
        precopy = protocol.Precopy(DISK, self.second.peer.address)
        wait_until(lambda: self.first.ask(precopy) is None, PATIENCE_S, "the copy")
        self.first.ask(protocol.Send(DISK, self.second.peer.address))
        self.first.write(DISK, 1, 2)
        self.second.ask(protocol.Take(DISK))
        assert [self.second.read(DISK, block) for block in (0, 1)] == [filled(1), filled(2)]


@contextmanager
def replicating(folder: Path, changes: str = "") -> Iterator[Pair]:
    with services(folder, 2, CHANGES + changes, tls=True) as hosts:
        (pair := Pair(*hosts)).attach(DISK, VM)
        yield pair


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with replicating(tmp_path) as found:
        yield found


def test_a_replica_takes_writes_while_its_service_is_stopped(pair: Pair) -> None:
    pair.attach("data", "data+disk", group=VM)
    assert pair.worker("data") == pair.worker()
    pair.second.process.send_signal(signal.SIGSTOP)
    pair.first.write(DISK, 1, 2)
    pair.first.close()
    pair.second.close()
    pair.second.start()
    pair.fail_over()
    assert pair.second.read(LAST, 1) == filled(2)


def test_a_killed_worker_loses_no_flushed_write_and_disturbs_no_other_replica(pair: Pair) -> None:
    pair.attach("web")
    other, replica = pair.worker("web"), pair.replica()
    with pair.first.guest(DISK) as guest:
        for block in range(3):
            assert not guest.ask(nbd.WRITE, block * BLOCK, BLOCK, filled(7)).error
            pair.second.kill_worker(replica)
            assert not guest.ask(nbd.FLUSH).error
            pair.first.wait_replica(DISK)
        write(guest, 3, 7)
    assert (pair.worker("web"), pair.replica()) == (other, replica)
    pair.first.close()
    pair.second.kill_worker(replica)
    pair.fail_over()
    assert {pair.second.read(LAST, block) for block in range(4)} == {filled(7)}


def test_a_stuck_worker_holds_up_one_replica_until_it_is_replaced(tmp_path: Path) -> None:
    with replicating(tmp_path, "supervisor.KILL_BEATS = 12") as pair:
        pair.attach("web")
        pair.first.write(DISK, 1, 2)
        os.kill(stuck := pair.worker(), signal.SIGSTOP)
        pair.first.write("web", 1, 3)
        assert pair.first.listed()["web"].replica
        assert pair.second.listed() == pair.second.ask(protocol.Health()) == {}
        assert pair.worker() == stuck
        pair.first.close()
        pair.fail_over()
        assert pair.second.read(LAST, 1) == filled(2)


@pytest.mark.parametrize("verb", [Verb.PROMOTE, Verb.RECOVER])
def test_a_failover_fences_a_guest_that_still_writes(pair: Pair, verb: Verb) -> None:
    flushed, busy = [], Event()

    def commit_until_refused() -> None:
        with pair.first.guest(DISK) as guest, suppress(AssertionError):
            for value in count():
                write(guest, 0, value)
                flushed.append(value)
                busy.set()

    with ThreadPoolExecutor() as threads:
        writing = threads.submit(commit_until_refused)
        try:
            assert busy.wait(PATIENCE_S)
            pair.fail_over(verb)
            writing.result(PATIENCE_S)
        finally:
            pair.first.close()
    assert pair.second.read(LAST, 0) in (filled(flushed[-1]), filled(flushed[-1] + 1))


def test_a_migrated_disk_stays_in_the_worker_of_its_replica(pair: Pair) -> None:
    worker = pair.worker()
    pair.migrate()
    wait_until(lambda: pair.second.pids() == {DISK: worker}, PATIENCE_S, "the end of the replica")
    pair.second.wait_replica(DISK)


def test_the_service_receives_from_a_release_that_names_no_vm(tmp_path: Path) -> None:
    with replicating(tmp_path, "Replication.vm_of = lambda *_: ''") as pair:
        assert not pair.second.pids()
        pair.migrate()
        pair.second.wait_replica(DISK)


def test_a_worker_hangs_up_on_a_removed_host(pair: Pair) -> None:
    pair.second.ask(protocol.Void({pair.first.peer.name: time.time()}))
    wait_until(lambda: not pair.first.listed()[DISK].replica, PATIENCE_S, "the end of the session")


def test_a_replica_changes_pools_in_its_worker_and_then_rests(tmp_path: Path) -> None:
    with replicating(tmp_path, "secondaries.SILENT_S = 6.0") as pair:
        for host in (pair.first, pair.second):
            (pool := tmp_path / f"pool-{host.peer.name}").mkdir()
            host.ask(protocol.Pools(PoolChange("add", "data", str(pool))))
        replica = pair.replica()
        pair.first.ask(protocol.Place({DISK: "data"}))
        wait_until(lambda: pair.first.ask(protocol.Pools())[1].disks, PATIENCE_S, "the disk's move")
        wait_until(lambda: pair.second.ask(protocol.Pools())[1].disks, PATIENCE_S, "the replica's move")
        pair.first.write(DISK, 1, 2)
        pair.first.wait_replica(DISK)
        assert [*pair.second.pids()] == [replica]
        with pytest.raises(Refused):
            pair.second.ask(protocol.Pools(PoolChange("remove", "data")))
        pair.first.close()
        wait_until(lambda: not pair.second.pids(), PATIENCE_S, "its rest")
        pair.fail_over()
        assert [pair.second.read(LAST, block) for block in (0, 1)] == [filled(1), filled(2)]


def test_a_new_precopy_replaces_one_that_a_worker_still_has(pair: Pair) -> None:
    def copy() -> set[Path]:
        precopy = protocol.Precopy("web", pair.second.peer.address)
        wait_until(lambda: pair.first.ask(precopy) is None, PATIENCE_S, "the copy")
        return {*pair.second.settings.folder.parent.glob("replicas/*/precopy")}

    pair.first.attach("web")
    pair.first.write("web", 0, 1)
    (abandoned,) = copy()
    assert pair.second.pids()[f"replicas/{abandoned.parent.name}"]
    pair.first.kill_worker("web")
    (current,) = copy()
    assert current != abandoned


REOPENED_BEFORE_PROMOTION = """
from operator import methodcaller
promote = secondaries.Secondaries.promote
def reopened_first(self, replica, *arguments, **options):
    assert self.processes.run(replica, methodcaller("busy", replica), "shop.db")
    return promote(self, replica, *arguments, **options)
secondaries.Secondaries.promote = reopened_first
"""


def test_a_replica_stays_in_its_pool_if_a_worker_gets_it_during_a_failover(tmp_path: Path) -> None:
    with replicating(tmp_path, REOPENED_BEFORE_PROMOTION) as pair:
        pair.fail_over()
        assert pair.second.read(LAST, 0) == filled(1)


SLOW_STARTS = """
import time
from lucos.disks.replicas import protocol
from lucos.storage.workers import worker
protocol.STALLED_S, worker.avoid_vfork = 1.0, lambda: time.sleep(4.0)
"""


def test_a_replica_gets_in_sync_although_its_worker_starts_too_slowly(tmp_path: Path) -> None:
    with replicating(tmp_path, SLOW_STARTS) as pair:
        replica = pair.replica()
        pair.second.close()
        pair.second.start()
        pair.first.write(DISK, 1, 2)
        pair.first.wait_replica(DISK)
        assert pair.replica() == replica
        pair.first.close()
        pair.fail_over()
        assert pair.second.read(LAST, 1) == filled(2)
