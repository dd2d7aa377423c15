"""Copies between real disk services resume after an outage or an abort, and none is left behind."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from math import inf
from pathlib import Path
from random import Random
from threading import Event, Thread

import pytest

from lucos.common.errors import Unreachable
from lucos.disks.guest import inventory
from lucos.disks.guest.attachment import Attach
from lucos.disks.replicas import chunk_copy, follower, secondaries, session
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.drive import Drive
from lucos.images.peers import Peer
from lucos.lab.processes import PATIENCE_S, wait_until
from support.images.disk_hosts import ACTIONS, Host, VmHistory, hurry
from support.images.memory_store import MemoryStore
from support.images.mirrors import read

SIZE, VM = 8 << 20, "shop.db"


class Cable:
    """Leads to a host, also after its restart. It breaks when it has carried `limit_bytes`."""

    def __init__(self, host: Host) -> None:
        self._host, self._listener = host, socket.create_server(("127.0.0.1", 0))
        self.peer = Peer(host.name, *self._listener.getsockname())
        self.carried_bytes, self.limit_bytes = 0, inf
        self._ends: list[socket.socket] = []
        Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _serve(self, near: socket.socket) -> None:
        with near, suppress(OSError), socket.create_connection(("127.0.0.1", self._host.peer.port)) as far:
            self._ends += near, far
            (back := Thread(target=self._carry, args=(far, near), daemon=True)).start()
            self._carry(near, far)
            back.join()

    def _carry(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(1 << 16)) and self.carried_bytes < self.limit_bytes:
                self.carried_bytes += len(data)
                sink.sendall(data)
        for end in [sink] if self.carried_bytes < self.limit_bytes else self._ends[:]:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


class Story:
    """The disk `a` on h1 is full of data. The cable to h2 breaks after three quarters of that."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        blobs = stack.enter_context(closing(Blobs([MemoryStore()])))
        with blobs.protecting():
            Catalogue(blobs).add("base", blobs.create(SIZE, chunk_bytes=1 << 16))
        self.h2, self.h3, self.h1 = hosts = [Host(folder / name, blobs) for name in ("h2", "h3", "h1")]
        self.cable = stack.enter_context(closing(Cable(self.h2)))
        for host in hosts:
            stack.callback(host.stop)
        self.address, self.cable.limit_bytes = self.cable.peer.address, 0.75 * SIZE
        self.h1.disks.attach(Attach("a", "base", VM))
        self._chance = Random(1)
        self.content = bytearray(self._chance.randbytes(SIZE))
        self.h1.served("a").write(0, memoryview(self.content))

    def write(self) -> None:
        for _ in range(3):
            at, hole = (self._chance.randrange(SIZE - 5000) for _ in range(2))
            self.content[at : at + 5000] = data = self._chance.randbytes(5000)
            self.h1.served("a").write(at, memoryview(data))
            self.content[hole : hole + 5000] = bytes(5000)
            self.h1.served("a").zero(hole, 5000)

    def copy_until(self, wanted: str) -> None:
        def state() -> str:
            try:
                return "in sync" if self.h1.disks.outgoing.precopy("a", self.address) is None else "copying"
            except Unreachable:
                return "outage"

        wait_until(lambda: state() == wanted, PATIENCE_S, wanted)

    def interrupt(self) -> None:
        self.copy_until("outage")
        self.write()
        self.cable.limit_bytes = inf

    def abort(self) -> None:
        self.h1.disks.outgoing.keep("a", self.address)
        self.write()

    def migrate(self) -> None:
        self.copy_until("in sync")
        self.h1.disks.outgoing.send("a", self.address)
        self.write()
        self.h2.disks.incoming.take("a")
        assert self.h2.disks.mirror("a").whole
        assert read(self.h2.disks.mirror("a")) == self.content
        assert not self.copies()

    def copies(self) -> set[str]:
        return self.h2.disks.replication.secondaries.ids()


@pytest.fixture
def story(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Story]:
    monkeypatch.setattr(chunk_copy, "CONFIRM_S", 0.0)  # as on a slow link
    monkeypatch.setattr(secondaries, "SILENT_S", -1.0)  # as after minutes
    hurry(monkeypatch)
    with ExitStack() as stack:
        yield Story(tmp_path, stack)


@pytest.mark.parametrize("also", ["", "abort", "abort restart", "abort upload", "memory abort"])
def test_an_interrupted_copy_resumes(story: Story, also: str) -> None:
    story.interrupt()
    if "memory" in also:
        story.copy_until("in sync")
        story.h1.disks.outgoing.send("a", story.address)
    if "abort" in also:
        story.abort()
    if "restart" in also:
        story.h2.stop()
        story.h2.start()
    if "upload" in also:
        story.h1.durability.save("a", VM, "base")
    for _ in range(2):
        story.h2.disks.replication.sweep()
    story.migrate()
    assert story.cable.carried_bytes < 1.3 * SIZE


def test_a_copy_that_its_host_has_deleted_is_made_again(story: Story) -> None:
    story.interrupt()
    story.abort()
    story.h2.sweep()
    assert not story.copies()
    story.migrate()


def test_a_paused_copy_counts_as_free_space(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    story.interrupt()
    story.abort()
    paused, h2, h3 = story.copies(), story.h2, story.h3
    monkeypatch.setattr(secondaries, "PAUSED_S", 0.0)
    for module in (secondaries, inventory):
        monkeypatch.setattr(module, "measure_drive", lambda _, more=0: Drive(SIZE // 8 + more, False))
    assert inventory.Inventory(h2.disks_dir, h2.disks, h2.blobs).list()[2] > SIZE // 2
    h3.disks.attach(Attach("b", "base", "shop.web"))
    h3.served("b").write(0, memoryview(story.content)[: SIZE // 4])
    h3.disks.outgoing.precopy("b", h2.address)
    assert not paused & story.copies()


def test_a_restarted_source_replaces_its_copy(story: Story) -> None:
    story.copy_until("outage")
    story.h1.stop()
    story.h1.start()
    story.write()
    story.cable.limit_bytes = inf
    story.migrate()


@pytest.mark.parametrize("why", ["expiry", "another destination", "deletion"])
def test_the_source_deletes_a_paused_copy(story: Story, why: str, monkeypatch: pytest.MonkeyPatch) -> None:
    story.interrupt()
    story.abort()
    assert story.copies()
    if why == "expiry":
        monkeypatch.setattr(follower, "RESUME_MAX_S", 0.0)
        story.h1.disks.replication.primaries["a"].poll()
    elif why == "deletion":
        story.h1.disks.end("a", VM, "base")
        story.h1.disks.drop("a")
    else:
        story.h1.disks.outgoing.precopy("a", story.h3.address)
    wait_until(lambda: not story.copies(), PATIENCE_S, "the deletion")
    if why != "deletion":
        story.write()
        story.migrate()


def test_the_first_sync_of_a_replica_resumes(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lucos.disks.replicas.primary.replica_wait_s", lambda _: 0.0)
    story.h1.peers.know([story.cable.peer])
    story.h1.durability.replicate("a", VM, "base", True)
    primary = story.h1.disks.replication.primaries["a"]
    wait_until(lambda: primary.risk.startswith("h2 "), PATIENCE_S, "the outage")
    primary.poll()
    story.write()
    story.cable.limit_bytes = inf
    assert story.h1.replica("a") == "h2"
    story.migrate()
    assert story.cable.carried_bytes < 1.3 * SIZE


def test_a_resumed_copy_shows_progress_and_stays_open_while_a_batch_arrives(story, monkeypatch) -> None:
    read_batch, arrived = session._read_batch, Event()

    def slowly(connection, size_bytes, read_bytes):
        assert arrived.wait(PATIENCE_S)
        return read_batch(connection, size_bytes, read_bytes)

    story.h1.peers.know([story.cable.peer])
    story.h1.durability.replicate("a", VM, "base", True)
    primary, replicas = story.h1.disks.replication.primaries["a"], story.h2.disks.replication.secondaries
    wait_until(lambda: primary.risk.startswith("h2 "), PATIENCE_S, "the outage")
    monkeypatch.setattr(session, "_read_batch", slowly)
    story.cable.limit_bytes = inf
    try:
        wait_until(lambda: not replicas.is_resting(*story.copies()), PATIENCE_S, "a batch")
        wait_until(lambda: primary.risk.startswith("copying it to h2"), PATIENCE_S, "progress")
        assert primary.seals_under_way
    finally:
        arrived.set()
    assert story.h1.replica("a") == "h2"


class AbortedMigrations(VmHistory):
    actions = ACTIONS | {"abort_migration": 20, "migrate": 10}

    def abort_migration(self) -> None:
        target = self.other()
        for name in self.names.values():
            self.precopy(name, target)
            self.write()
            self.host.disks.outgoing.keep(name, target.address)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(10))
def test_resumed_copies_are_exact_amid_other_faults(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(AbortedMigrations(Random(seed), tmp_path, monkeypatch)) as history:
        history.run()


def test_a_flush_waits_for_a_batch_that_is_still_arriving(story, monkeypatch) -> None:
    read_batch, delays_s = session._read_batch, [2.0]

    def slowly(connection, size_bytes, read_bytes):
        if size_bytes and delays_s:
            time.sleep(delays_s.pop())  # the link's delay
        return read_batch(connection, size_bytes, read_bytes)

    monkeypatch.setattr(session, "_read_batch", slowly)
    monkeypatch.setattr(session, "COPY_SILENT_S", 1.5)
    story.cable.limit_bytes = inf
    story.copy_until("in sync")
    assert story.cable.carried_bytes < SIZE + chunk_copy.BATCH_BYTES, "a batch was sent twice"
