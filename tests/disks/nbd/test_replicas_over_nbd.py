"""A guest commits to a log on a replicated disk. Both loops keep the same promises, over TLS."""

import errno
import os
import socket
from contextlib import closing
from itertools import chain, count, repeat
from random import Random
from threading import Event, Thread
from unittest.mock import Mock, create_autospec

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.cluster.pki import create_authority, issue_certificate
from lucos.common.errors import Refused
from lucos.disks.mirrors import lazy_disk
from lucos.disks.mirrors.local import activity_log
from lucos.disks.mirrors.local.unflushed import Unflushed
from lucos.disks.nbd import protocol as wire
from lucos.disks.replicas import primary
from lucos.disks.replicas.protocol import STALLED_S
from lucos.images.stores.wire import Certificates
from lucos.lab.processes import wait_until
from support.images import disk_hosts
from support.images.disk_hosts import CELL, CELLS, CHUNK, ROOT, VmHistory
from support.images.mirrors import read, run
from support.images.nbd_client import Client

compiled = pytest.mark.parametrize("loop", ["compiled"], indirect=True)


class Database:
    """Runs on h1, with its replica on h2."""

    def __init__(self, vm, client):
        self.vm, self.client, self.name = vm, client, vm.names[ROOT]
        self.primary = vm.host.disks.replication.primaries[self.name]
        self.content, self._values = bytearray(b"\xff" * CELL * CELLS), count()
        client.sock.settimeout(600)
        client.choose(self.name)

    def write(self, offset=0, size_bytes=CELL):
        self.content[offset : offset + size_bytes] = data = bytes([next(self._values) % 255]) * size_bytes
        assert self.client.ask(wire.WRITE, offset, size_bytes, data).error == 0

    def flush(self):
        return self.client.ask(wire.FLUSH).error

    def commit(self, times=1):
        for _ in range(times):
            self.write()
            assert self.flush() == 0

    def on_sync(self, host, before):
        sync = os.fdatasync

        def trapped(fd):
            if os.readlink(f"/proc/self/fd/{fd}").startswith(f"{host.folder.resolve()}/"):
                before(fd)
            sync(fd)

        self.vm.patch.setattr(os, "fdatasync", trapped)

    def after_failover(self):
        """The disk, after a power cut of h2 and the loss of h1."""
        h1, h2, _ = self.vm.hosts
        with self.primary._polling:
            self.primary._closing.set()
            self.primary._cut_all()
        self.vm.cut_power(h2)
        h2.start()
        self.vm.burn(h1)
        h2.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="fence"))
        h2.disks.attach(disk_hosts.Attach("next", "base", ROOT, again=True, former="fence"))
        return read(h2.disks.mirror("next"))


@pytest.fixture
def database(tmp_path, monkeypatch, loop):
    create_authority(tmp_path)
    certificates = Certificates(tmp_path / "ca.pem", *issue_certificate(tmp_path, "host", ["127.0.0.1"]))
    monkeypatch.setattr(disk_hosts.Host, "certificates", certificates)
    monkeypatch.setattr(lazy_disk, "GRANT_S", 600.0)
    monkeypatch.setattr(primary, "POLL_S", 600.0)
    monkeypatch.setattr(VmHistory, "poll", Mock())  # it would fetch all blocks
    with closing(VmHistory(Random(1), tmp_path, monkeypatch)) as vm:
        monkeypatch.setattr(activity_log, "REST_S", 600.0)
        with Client(f"{vm.host.folder}/nbd") as client:
            (database := Database(vm, client)).commit(6)
            yield database


@compiled
def test_commits_need_no_interpreter_on_either_host(database, monkeypatch):
    with database.primary._polling, monkeypatch.context() as patch:
        database.commit(3)
        patch.setattr(
            Unflushed, "flush", flush := create_autospec(Unflushed.flush, side_effect=Unflushed.flush)
        )
        patch.setattr(lazy_disk.LazyDisk, "write", write := Mock())
        database.commit(20)
    assert not write.called
    assert flush.call_count < 10  # Python repeats a flush whose answer is late
    assert database.after_failover() == database.content


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(5))
def test_the_replica_gets_writes_of_any_size_in_their_order(database, seed):
    chance = Random(seed)
    for turn in range(1500):
        size_bytes, step = chance.choice((1, 100, CELL, CELL, CHUNK)), chance.randrange(400)
        offset = chance.randrange(0, CELL * CELLS - size_bytes + 1, chance.choice((1, CELL)))
        if step == 0:
            database.primary.seal(f"s{turn}")
        elif step == 1:
            database.vm.checkpoint()
        elif step < 4:
            database.primary.poll()
        elif step < 10:
            database.content[offset : offset + size_bytes] = bytes(size_bytes)
            assert database.client.ask(wire.WRITE_ZEROES, offset, size_bytes).error == 0
        elif step < 100 and turn < 800:
            assert database.flush() == 0
        else:
            database.write(offset, size_bytes)
    database.commit()
    assert database.after_failover() == database.content


def test_a_flush_waits_for_a_slow_replica(database):
    link, syncs = database.primary.repair_source()[1], []
    database.on_sync(database.vm.hosts[1], lambda fd: (syncs or Event().wait(0.6), syncs.append(fd)))
    database.commit()
    assert syncs
    database.commit(5)
    assert link.in_sync
    assert database.after_failover() == database.content


@pytest.mark.parametrize("fault", ["drive", "link"])
def test_a_replica_that_misses_a_flush_is_not_promoted(database, fault):
    follower, link = database.primary.repair_source()
    with database.primary._polling:
        if fault == "drive":
            database.on_sync(database.vm.hosts[1], Mock(side_effect=OSError(errno.EIO, "broken")))
        for connection in [*link._connections] if fault == "link" else ():
            socket.socket.shutdown(connection.sock, socket.SHUT_RDWR)
        database.commit()
        assert follower.behind.count == 1
        assert follower.refusals == (fault == "drive")
        with pytest.raises(Refused, match="no replica was in sync"):
            database.vm.hosts[2].tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="fence"))
        database.vm.patch.setattr(os, "fdatasync", database.vm.medium._sync)


def test_a_promotion_amid_commits_has_each_confirmed_one(database):
    h2, confirmed = database.vm.hosts[1], [0]

    def commit():
        for number in count(1):
            assert database.client.ask(wire.WRITE, 0, 8, number.to_bytes(8)).error == 0
            if database.flush():
                return
            confirmed[0] = number

    def promote():
        wait_until(lambda: confirmed[0] > 20, 600.0, "commits")
        h2.tasks.change(ImageTask(Verb.PROMOTE, ROOT, fence="fence"))

    run(commit, promote)
    h2.disks.attach(disk_hosts.Attach("next", "base", ROOT, again=True, former="fence"))
    assert int.from_bytes(read(h2.disks.mirror("next"))[:8]) - confirmed[0] in (0, 1)


@pytest.mark.parametrize("host", [0, 1])
def test_a_sync_that_fails_once_loses_nothing(database, host):
    medium, broken = database.vm.medium, [True]

    def drop_unwritten_pages(fd):
        if broken and broken.pop():
            os.pwrite(fd, medium._kept[medium._path(fd)], 0)
            raise OSError(errno.ENOSPC, "a thin volume is full")

    database.on_sync(database.vm.hosts[host], drop_unwritten_pages)
    for offset, size_bytes in ((0, CELL), (64, 100), (0, CELL), (300, 1)):
        database.write(offset, size_bytes)
    assert (database.flush(), broken) == (0, [])
    assert read(database.primary.mirror) == database.after_failover() == database.content


def test_a_migration_that_begins_amid_commits_gets_them_all(database):
    h1, _, h3 = database.vm.hosts
    wait_until(lambda: h1.disks.outgoing.precopy(database.name, h3.address) is None, 600.0, "the copy")
    database.commit(5)
    database.write()
    h1.disks.outgoing.send(database.name, h3.address)
    h3.disks.incoming.take(database.name)
    assert read(h3.disks.mirror(database.name)) == database.content


def test_a_commit_to_a_block_that_was_just_fetched_survives_a_power_cut(database):
    assert not database.primary.mirror.has(2 * CELL, CELL)
    database.primary.mirror.fetch(0)
    database.write(2 * CELL)
    assert database.flush() == 0
    database.vm.cut_power(database.vm.host)
    database.vm.host.start()
    assert read(database.vm.host.disks.mirror(database.name)) == database.content


@pytest.mark.parametrize("granted", [True, False])
def test_a_guest_reads_while_its_flush_waits_for_a_stuck_replica(database, granted):
    stuck, released = Event(), Event()
    database.client.sock.settimeout(STALLED_S / 2)
    database.on_sync(database.vm.hosts[1], lambda _: (stuck.set(), released.wait()))
    try:
        if not granted:
            database.primary.poll()
        database.write()
        database.client.send(wire.FLUSH, cookie=1)
        stuck.wait()
        assert database.client.ask(wire.READ, 0, CELL).data == database.content[:CELL]
    finally:
        released.set()
    assert database.client.answer() == (1, 0, b"")


@compiled
def test_a_sector_survives_a_failed_write_back_before_the_next_sector_of_its_block(database):
    medium, mirror = database.vm.medium, database.primary.mirror
    with database.primary._polling:
        database.commit(3)
        database.write(0, 8)
        os.pwrite(mirror.fd, medium._kept[medium._path(mirror.fd)], 0)  # the kernel drops the page
        database.write(8, 8)
        failure = OSError(errno.ENOSPC, "a thin volume is full")
        database.on_sync(database.vm.host, Mock(side_effect=chain([failure], repeat(None))))
        assert database.flush() == 0
    assert read(mirror) == database.after_failover() == database.content


@compiled
def test_a_write_that_begins_during_a_grant_ends_it(database, monkeypatch):
    monkeypatch.setattr("lucos.disks.replicas.link.BATCH_BYTES", CHUNK)
    mirror, lend = database.primary.mirror, database.primary.lend
    database.content[CELL : 2 * CELL] = data = b"w" * CELL
    mirror.fetch(0)
    writer = Thread(target=mirror.write, args=(CELL, memoryview(data)))

    def slowly(grant):
        def late(channel):
            writer.start()
            writer.join(0.2)
            database.write()
            grant(channel)

        lend(late)

    with database.primary._polling:
        with mirror.writes_paused():  # as if between a flush and its grant
            monkeypatch.setattr(database.primary, "lend", slowly)
        mirror.flush()
        mirror._unflushed.if_flushed(mirror._grant_flushes)
        writer.join()
        assert database.flush() == 0
    assert database.after_failover() == database.content
