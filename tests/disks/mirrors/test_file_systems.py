"""Disks use each file system as it wants. Its type is pretended here; tests/nfs has real servers."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from lucos.disks.guest.attachment import Attach
from lucos.disks.mirrors import lazy_disk
from lucos.disks.mirrors.local import layers, merge, merge_pace
from lucos.disks.mirrors.local.chain import DISK
from lucos.disks.mirrors.local.masks import DIRTY
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.core import library
from lucos.images import mounts, plain_file
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.blobs.catalogue import Catalogue
from support.images.disk_hosts import Host
from support.images.memory_store import MemoryStore
from support.images.mirrors import read, read_seal
from support.images.nbd_client import Client

BLOCK, MIB = 4096, 1 << 20
SIZE = 8 * MIB


class Guest:
    """An empty disk on h1. `punches` has each host's, and hosts in `refusing` answer as NFS 4.1 does."""

    def __init__(self, stack: ExitStack, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.punches: dict[str, list[tuple[int, int]]] = {"h1": [], "h2": []}
        self.refusing: set[str] = set()
        self._folder, self._fallocate = folder, plain_file.fallocate
        patch.setattr(plain_file, "fallocate", self._punch)
        blobs = stack.enter_context(closing(Blobs([MemoryStore()])))
        Catalogue(blobs).add("empty", blobs.create(SIZE))
        self.host, self._other = Host(folder / "h1", blobs), Host(folder / "h2", blobs)
        for host, peer in ((self._other, self.host), (self.host, self._other)):
            stack.callback(host.stop)
            host.peers.know([peer.peer])
        self.host.disks.attach(Attach("disk", "empty", "shop.db"))
        self.mirror = self.host.disks.mirror("disk")
        client = stack.enter_context(Client(f"{folder}/h1/nbd"))
        client.choose("disk")
        self.ask = client.ask

    def write(self, offset: int, size_bytes: int) -> None:
        assert not self.ask(wire.WRITE, offset, size_bytes, b"x" * size_bytes).error

    def replicate(self) -> None:
        self.host.durability.replicate("disk", "shop.db", "empty", True)
        self.host.replica("disk")

    def replica(self) -> bytes:
        assert not self.ask(wire.FLUSH).error
        (folder,) = self._other.disks.replication.secondaries.folders()
        return (folder.path / DISK).read_bytes()

    def _punch(self, fd: int, mode: int, offset: int, size_bytes: int) -> None:
        host = Path(f"/proc/self/fd/{fd}").resolve().relative_to(self._folder).parts[0]
        if host in self.refusing:
            raise OSError(errno.EOPNOTSUPP, "no DEALLOCATE")
        if offset < SIZE:
            self.punches[host].append((offset, offset + size_bytes))
        self._fallocate(fd, mode, offset, size_bytes)


@pytest.fixture
def kind() -> str:
    return "nfs4"


@pytest.fixture
def guest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> Iterator[Guest]:
    monkeypatch.setattr(mounts, "file_system", lambda _: kind)
    with ExitStack() as stack:
        yield Guest(stack, tmp_path, monkeypatch)


@pytest.mark.parametrize("kind", ["btrfs", "zfs", "nfs4", "ceph", "fuse.sshfs", "unheard-of"])
def test_reads_are_direct_only_where_that_is_cheap(guest: Guest, tmp_path: Path, kind: str) -> None:
    guest.write(0, MIB)
    assert guest.ask(wire.READ, 0, BLOCK).data == b"x" * BLOCK
    flags = 0
    for fd in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if fd.readlink().is_relative_to(tmp_path):
                flags |= fcntl.fcntl(int(fd.name), fcntl.F_GETFL)
    assert bool(flags & os.O_DIRECT) == (kind == "btrfs" and not library.unavailable())


@pytest.mark.parametrize("refusing", ["h1", "h2"])
def test_both_copies_agree_if_only_one_can_punch(guest: Guest, refusing: str) -> None:
    guest.refusing.add(refusing)
    guest.replicate()
    guest.write(0, 3 * MIB)
    assert not guest.ask(wire.TRIM, 0, MIB).error
    fast = guest.ask(wire.WRITE_ZEROES | wire.FAST_ZERO, 0, MIB).error
    assert fast == (errno.ENOTSUP if refusing == "h1" else 0)
    assert not guest.ask(wire.WRITE_ZEROES, MIB + 512, SIZE - MIB - 512).error
    expected = (b"x" if refusing == "h1" else b"\0") * MIB + b"x" * 512
    assert guest.replica() == read(guest.mirror) == expected.ljust(SIZE, b"\0")


def test_a_trim_is_one_punch_on_each_host(guest: Guest) -> None:
    guest.replicate()
    guest.write(0, SIZE)
    assert not guest.ask(wire.TRIM, BLOCK, SIZE - 2 * BLOCK).error
    assert guest.replica() == read(guest.mirror)
    assert guest.punches["h1"] == guest.punches["h2"] == [(BLOCK, SIZE - BLOCK)]


def test_a_new_replica_needs_no_punches(guest: Guest) -> None:
    guest.write(0, SIZE)
    guest.mirror.zero(0, SIZE - BLOCK)
    guest.replicate()
    assert guest.replica() == read(guest.mirror)
    assert not guest.punches["h2"]


def test_a_replica_joins_the_holes_of_a_batch(guest: Guest) -> None:
    guest.replicate()
    guest.write(0, SIZE)
    for offset in range(0, SIZE, CHUNK_BYTES):
        guest.mirror.zero(offset, CHUNK_BYTES)
    assert guest.replica() == bytes(SIZE)
    assert len(guest.punches["h2"]) < len(guest.punches["h1"]) / 4


def test_the_replica_follows_a_trim_that_fails_halfway(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int, offset: int, size_bytes: int, *, punch: bool) -> None:
        if fd != guest.mirror.fd:
            return plain_file.zero_range(fd, offset, size_bytes, punch=punch)
        plain_file.zero_range(fd, offset, size_bytes // 2 + 512, punch=punch)
        raise OSError(errno.ENOSPC, "full")

    guest.replicate()
    guest.write(0, SIZE)
    monkeypatch.setattr(lazy_disk, "zero_range", fail)
    primary = guest.host.disks.replication.primaries["disk"]
    monkeypatch.setattr(primary, "write", sent := Mock(wraps=primary.write))
    assert guest.ask(wire.TRIM, 0, SIZE).error == errno.ENOSPC
    assert guest.replica() == read(guest.mirror) == bytes(SIZE // 2 + 512).ljust(SIZE, b"x")
    assert sum(len(call.args[1]) for call in sent.call_args_list) == BLOCK


@pytest.mark.parametrize(("kind", "punches"), [("nfs4", 1), ("zfs", 4)])
def test_a_trim_skips_zeros_without_a_seek(
    guest: Guest, monkeypatch: pytest.MonkeyPatch, punches: int
) -> None:
    monkeypatch.setattr(layers, "file_extents", seek := Mock(return_value=()))
    for offset in range(0, SIZE, 2 * MIB):
        guest.write(offset, CHUNK_BYTES)
    for dirty_chunks in (4, 0):
        assert not guest.ask(wire.TRIM, 0, SIZE).error
        assert guest.mirror.local.masks.count(DIRTY) == dirty_chunks
        guest.mirror.commit()
    assert len(guest.punches["h1"]) == punches
    assert read(guest.mirror) == bytes(SIZE)
    seek.assert_not_called()


def test_fetched_zeros_need_no_punch_to_replace_the_remains_of_a_crash(guest: Guest) -> None:
    os.pwrite(guest.mirror.fd, b"never flushed", MIB)
    assert read(guest.mirror) == bytes(SIZE)
    assert not guest.punches["h1"]
    assert guest.mirror.local.allocated_bytes() < MIB


@pytest.mark.parametrize("can_punch", [True, False])
def test_a_merge_punches_long_ranges(guest: Guest, monkeypatch: pytest.MonkeyPatch, can_punch: bool) -> None:
    monkeypatch.setattr(merge_pace, "STEP_MIN_BYTES", SIZE)
    guest.refusing = set() if can_punch else {"h1"}
    guest.write(0, SIZE)
    guest.mirror.seal("old")
    guest.mirror.zero(0, SIZE // 2)
    for offset in range(SIZE // 2 + BLOCK, SIZE, CHUNK_BYTES):
        guest.mirror.write(offset, memoryview(bytes(BLOCK)))
    guest.mirror.seal("new")
    expected = read(guest.mirror)
    guest.punches["h1"].clear()
    guest.mirror.seals.drop("old")
    guest.mirror.seals.merge()
    assert read_seal(guest.mirror, "new") == expected
    assert guest.punches["h1"] == ([(0, SIZE // 2), (0, SIZE)] if can_punch else [])


def test_scattered_blocks_below_a_bookmark_are_freed_once_space_is_short(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merge, "is_nearly_full", is_nearly_full := Mock(return_value=False))
    guest.write(0, SIZE)
    guest.mirror.seal("old")
    guest.write(0, MIB)
    guest.write(2 * MIB, BLOCK)
    guest.mirror.seals.bookmark("old", "backup")
    guest.mirror.seals.drop("old")
    guest.mirror.seals.merge()
    assert guest.punches["h1"] == [(0, MIB)]
    is_nearly_full.return_value = True
    guest.mirror.seals.merge()
    assert guest.punches["h1"] == [(0, MIB), (2 * MIB, 2 * MIB + BLOCK)]
    assert read(guest.mirror) == b"x" * SIZE
