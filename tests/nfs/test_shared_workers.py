"""A shared pool under whole disk services, whose workers serve the guests. Run by `make test-nfs`."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import LucError
from lucos.disks.nbd import protocol as nbd
from lucos.disks.pools.table import PoolChange
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import protocol
from support.images.nbd_client import Client
from support.storage.nfs import SHARES, Share
from support.storage.services import BLOCK, IMAGE, Service, filled, services

VM, EVICTS = "shop.db", SHARES == ["cephfs"]


@pytest.fixture
def share() -> Share:
    return Share()


@pytest.fixture
def hosts(tmp_path: Path, share: Share) -> Iterator[list[Service]]:
    """They use the mounts of h1 and h2. The first one has the disk `a`, with block 1 flushed."""
    with services(tmp_path, 2) as hosts:
        for host, mount in zip(hosts, ("h1", "h2"), strict=True):
            host.ask(protocol.Pools(PoolChange("add", "nas", str(share.path(mount)))))
        hosts[0].attach("a", VM, replicated=True, pool="nas")
        hosts[0].write("a", 1, 1)
        hosts[0].wait_replica("a")
        yield hosts


def repeat(host: Service, request: object) -> None:
    """As an agent does while a pool is unavailable."""

    def succeeds() -> bool:
        try:
            host.ask(request)
        except LucError as error:
            print(error)
            return False
        return True

    wait_until(succeeds, 2 * PATIENCE_S, repr(request), poll_s=1.0)


def read_if_served(host: Service, disk: str, block: int) -> bytes | None:
    with suppress(AssertionError, EOFError, ConnectionError), host.guest(disk) as guest:
        return read_or_fail(guest, block)
    return None


def read_or_fail(guest: Client, block: int) -> bytes | None:
    with suppress(EOFError, ConnectionError):
        answer = guest.ask(nbd.READ, block * BLOCK, BLOCK)
        return None if answer.error else answer.data
    return None


def test_a_disk_migrates_and_fails_over_between_workers(hosts: list[Service], share: Share) -> None:
    first, second = hosts
    (inode,) = (it.stat().st_ino for it in share.on_server.glob("*/*/a/disk"))
    precopy = protocol.Precopy("a", second.peer.address)
    wait_until(lambda: first.ask(precopy) is None, PATIENCE_S, "the destination", poll_s=0.5)
    first.ask(protocol.Send("a", second.peer.address))
    second.write("a", 2, 2)
    wait_until(lambda: "a" not in first.listed(), PATIENCE_S, "the release", poll_s=0.5)
    assert [it.stat().st_ino for it in share.on_server.glob("*/*/a/disk")] == [inode]
    assert second.pids()["a"] not in (0, second.process.pid)
    second.wait_replica("a")
    assert second.ask(protocol.Seal("a", "1" * 16))  # so the files are new when their writer is lost
    second.write("a", 3, 3)

    with second.guest("a") as former, ThreadPoolExecutor() as threads:

        def write_late() -> bool:
            with suppress(EOFError, ConnectionError):
                return not (
                    former.ask(nbd.WRITE, 3 * BLOCK, BLOCK, filled(9)).error or former.ask(nbd.FLUSH).error
                )
            return False

        former.sock.settimeout(5 * PATIENCE_S)
        with share.cut_off("h2"):
            acknowledged = threads.submit(write_late)
            repeat(first, protocol.Change(ImageTask(Verb.PROMOTE, VM, fence="b")))
            first.attach("c", VM, again=True, former="b", pool="nas")
            first.write("c", 4, 4)
        assert not acknowledged.result()
    assert first.pids()["c"] not in (0, first.process.pid)
    assert [first.read("c", it) for it in range(5)] == [IMAGE[:BLOCK], *map(filled, (1, 2, 3, 4))]
    (top,) = share.on_server.glob("*/*/c/disk.1")
    assert top.read_bytes()[3 * BLOCK : 5 * BLOCK] == filled(3) + filled(4)


def test_a_guest_never_continues_without_its_unflushed_writes(hosts: list[Service], share: Share) -> None:
    host, expected = hosts[0], None if EVICTS else filled(3)
    host.write("a", 2, 2)
    (path,) = share.path("h1").glob("*/*/a/disk")
    with host.guest("a") as guest:
        assert not guest.ask(nbd.WRITE, 2 * BLOCK, BLOCK, filled(3)).error
        assert read_or_fail(guest, 2) == filled(3)  # from here on, the core serves the block
        with share.cut_off("h1"):
            (share.on_server / path.relative_to(share.path("h1"))).read_bytes()  # waits for an eviction
        share.reconnect("h1")
        assert read_or_fail(guest, 2) == expected
    wait_until(lambda: not host.ask(protocol.Pools())[1].problem, PATIENCE_S, "the pool", poll_s=1.0)
    assert read_if_served(host, "a", 2) == expected
    host.kill_worker("a")
    assert read_if_served(host, "a", 2) == expected
    repeat(host, protocol.Shut("a"))
    repeat(host, protocol.Attach("b", "base", VM, again=True, former="a", pool="nas"))
    assert host.read("b", 1) == filled(1)
    assert host.read("b", 2) in (filled(2), filled(3))
    host.write("b", 2, 4)
