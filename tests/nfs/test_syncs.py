"""How often the server flushes its drive for a disk, beside QEMU on a raw file. `-s` prints the counts."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest

from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.inventory import Inventory
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local import activity_log
from lucos.disks.mirrors.local.activity_log import REGION_BYTES
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.core import library
from lucos.disks.pools.table import PoolChange
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.plain_file import drop_cached
from lucos.lab.processes import PATIENCE_S, wait_until
from support.images.disk_hosts import Host
from support.images.memory_store import MemoryStore
from support.images.nbd_client import Client
from support.storage.nfs import SHARES, Share

BLOCK, MIB = 4096, 1 << 20
DATA_BYTES, SIZE_BYTES = 16 * MIB, 11 * REGION_BYTES
TURNS = 50
TICK_S = 0.011
"""A sync takes fewer flushes if the file's time has not changed, so each request waits for the clock."""
NOISE = 8
"""Four syncs: the kernels write back on timers, and a disk asks once whether the server can punch."""


class Guest:
    """Its disk begins with `DATA_BYTES` of flushed data. Of the rest, only ten chunks were written."""

    def __init__(self, client: Client, export: str = "") -> None:
        self._client = client
        client.choose(export)
        for offset in range(REGION_BYTES - 10 * MIB, REGION_BYTES, MIB):
            self.ask(wire.WRITE, offset, CHUNK_BYTES)
        long_writes(self)

    def ask(self, command: int, offset: int = 0, size_bytes: int = 0) -> bytes:
        data = b"x" * size_bytes if command == wire.WRITE else b""
        time.sleep(TICK_S)
        answer = self._client.ask(command, offset, size_bytes, data)
        assert not answer.error
        return answer.data


def blocks(begin: int, end: int) -> list[int]:
    return Random(1).sample(range(begin, end, BLOCK), TURNS)


def writes_and_reads(guest: Guest) -> None:
    for offset in blocks(0, DATA_BYTES // 2):
        guest.ask(wire.WRITE, offset, BLOCK)
        assert guest.ask(wire.READ, DATA_BYTES // 2 + offset, BLOCK) == b"x" * BLOCK


def writes_and_first_reads(guest: Guest) -> None:
    for turn, offset in enumerate(blocks(0, DATA_BYTES)):
        guest.ask(wire.WRITE, offset, BLOCK)
        assert guest.ask(wire.READ, DATA_BYTES + turn * CHUNK_BYTES, BLOCK) == bytes(BLOCK)


def long_writes(guest: Guest) -> None:
    for offset in range(0, DATA_BYTES, MIB):
        guest.ask(wire.WRITE, offset, MIB)
    guest.ask(wire.FLUSH)


def flushed_overwrites(guest: Guest) -> None:
    for offset in blocks(0, DATA_BYTES):
        guest.ask(wire.WRITE, offset, BLOCK)
        guest.ask(wire.FLUSH)


def flushed_first_writes(guest: Guest) -> None:
    for offset in blocks(DATA_BYTES, 2 * DATA_BYTES):
        guest.ask(wire.WRITE, offset, BLOCK)
        guest.ask(wire.FLUSH)


def trims(guest: Guest) -> None:
    for offset in range(0, DATA_BYTES, MIB):
        guest.ask(wire.TRIM, offset + BLOCK, MIB - 2 * BLOCK)
    guest.ask(wire.FLUSH)


def trim_of_scattered_data(guest: Guest) -> None:
    guest.ask(wire.WRITE, 0, BLOCK)
    guest.ask(wire.TRIM, 0, SIZE_BYTES)


def zeroes(guest: Guest) -> None:
    guest.ask(wire.WRITE_ZEROES, BLOCK, DATA_BYTES)
    guest.ask(wire.FLUSH)
    assert guest.ask(wire.READ, 0, MIB) == (b"x" * BLOCK).ljust(MIB, b"\0")


def flushes_during(work: Callable[[], object]) -> int:
    def flushes() -> int:
        return int(Path("/sys/block/ubda/stat").read_text().split()[15])

    os.sync()
    before = flushes()
    work()
    return flushes() - before


class Bench:
    """A replicated disk in a shared pool, or an unreplicated one on the server's own file system."""

    def __init__(self, stack: ExitStack, folder: Path, *, shared: bool) -> None:
        self._stack, self._folder, share = stack, folder, Share()
        self.pool = share.path("h1") if shared else share.on_server
        self.blobs = stack.enter_context(closing(Blobs([MemoryStore()])))
        Catalogue(self.blobs).add("empty", self.blobs.create(SIZE_BYTES))
        self.host, other = Host(folder / "h1", self.blobs), Host(folder / "h2", self.blobs)
        for host, peer, path in ((other, self.host, share.path("h2")), (self.host, other, self.pool)):
            stack.callback(host.stop)
            host.peers.know([peer.peer])
            host.mover.pools(PoolChange("add", "nas", str(path)))
        self.host.disks.attach(Attach("disk", "empty", "shop.db", replicated=shared, pool="nas"))
        if shared:
            self.host.durability.replicate("disk", "shop.db", "empty", True)
            self.host.replica("disk")
        self.mirror: Mirror = self.host.disks.mirror("disk")
        self.guest = self._connect(self.host.folder / "nbd", "disk")
        drop_cached(self.mirror.fd)

    def qemu(self, cache: str) -> Guest:
        file, socket = self.pool / f"{cache}.raw", self._folder / cache
        file.touch()
        os.truncate(file, SIZE_BYTES)
        command = "qemu-nbd", "-f", "raw", f"--cache={cache}", "--discard=unmap", "-k", socket, file
        ready = socket.with_suffix(".pid")
        self._stack.callback(
            self._stack.enter_context(subprocess.Popen([*command, "--pid-file", ready])).kill
        )
        wait_until(ready.exists, PATIENCE_S, "qemu-nbd")
        return self._connect(socket)

    def compare(self, workload: Callable[[Guest], None]) -> tuple[int, int]:
        """Our flushes, and QEMU's in the cache mode that needs fewer."""
        ours = flushes_during(lambda: workload(self.guest))
        direct, cached = self.qemu("none"), self.qemu("writeback")
        theirs = flushes_during(lambda: workload(direct)), flushes_during(lambda: workload(cached))
        print(f"{SHARES[0]} {workload.__name__}: {ours}; QEMU with cache=none and writeback: {theirs}")
        return ours, min(theirs)

    def _connect(self, socket: Path, export: str = "") -> Guest:
        return Guest(self._stack.enter_context(Client(str(socket), timeout_s=PATIENCE_S)), export)


@pytest.fixture
def bench(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    assert not library.unavailable()
    monkeypatch.setattr(activity_log, "REST_S", 3600.0)
    with ExitStack() as stack:
        yield Bench(stack, tmp_path, shared=getattr(request, "param", True))


@pytest.mark.parametrize(
    "workload",
    [
        writes_and_reads,
        writes_and_first_reads,
        long_writes,
        flushed_overwrites,
        trims,
        trim_of_scattered_data,
        zeroes,
    ],
)
def test_the_server_syncs_no_more_than_for_qemu(bench: Bench, workload: Callable[[Guest], None]) -> None:
    ours, theirs = bench.compare(workload)
    assert ours <= theirs + NOISE


def test_a_flush_of_new_blocks_also_syncs_their_record(bench: Bench) -> None:
    ours, theirs = bench.compare(flushed_first_writes)
    assert ours <= 2 * theirs + NOISE


def test_a_write_to_an_idle_region_also_syncs_the_activity_log(bench: Bench) -> None:
    def flushed_writes_to_new_regions(guest: Guest) -> None:
        for offset in range(REGION_BYTES, SIZE_BYTES, REGION_BYTES):
            guest.ask(wire.WRITE, offset, BLOCK)
            guest.ask(wire.FLUSH)

    ours, theirs = bench.compare(flushed_writes_to_new_regions)
    assert ours <= 3 * theirs + NOISE


@pytest.mark.parametrize("bench", [False], ids=["local"], indirect=True)
@pytest.mark.parametrize("workload", [writes_and_reads, trim_of_scattered_data, zeroes])
def test_direct_reads_and_seeks_sync_no_local_drive(bench: Bench, workload: Callable[[Guest], None]) -> None:
    assert bench.mirror.file_system.direct_reads
    ours, theirs = bench.compare(workload)
    assert ours <= theirs + NOISE


def test_a_trim_frees_space_or_changes_nothing(bench: Bench) -> None:
    bench.guest.ask(wire.TRIM, 0, SIZE_BYTES)
    can_punch = SHARES[0].endswith("4.2")
    assert bench.guest.ask(wire.READ, 0, BLOCK) == (b"\0" if can_punch else b"x") * BLOCK
    assert (bench.mirror.local.allocated_bytes() < MIB) == can_punch


def test_listing_the_disks_syncs_nothing(bench: Bench) -> None:
    def write_and_list() -> None:
        for offset in blocks(0, DATA_BYTES):
            bench.guest.ask(wire.WRITE, offset, BLOCK)
            assert Inventory(bench.host.disks_dir, bench.host.disks, bench.blobs).list()[0]
            assert bench.host.mover.pools()

    assert flushes_during(write_and_list) <= NOISE
