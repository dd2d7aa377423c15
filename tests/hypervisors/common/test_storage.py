"""The libvirt adapter's replies about disks, with a fake disk service and a fake libvirt."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import astuple

from lucos.actors import Message, UnderWay
from lucos.actors.disks import Attachment, CloseDisk, DiskStored, ListDisks, LocalDisk, StoreDisk
from lucos.disks.guest.locks import UPLOADS_MAX
from lucos.hypervisors.common.volumes import Storage
from lucos.hypervisors.disk_client import Disks
from lucos.model import VmSpec


class Host:
    """A fake without VMs, whose uploads block until `go` is set."""

    def __init__(self) -> None:
        self.go, self.news = Event(), asyncio.Event()
        self.answers: dict[int, Any] = {}
        self.under_way: set[int] = set()
        self.disks: Any = Disks(Path(), 0)
        self.store = Mock(side_effect=lambda *_: self.go.wait(60.0) and 7)
        self.shut = Mock()
        self.local = Mock(return_value=((LocalDisk("a", "shop.db"),), False, 1 << 30))
        service = {"store": self.store, "shut": self.shut, "list": self.local, "fetch_status": Mock()}
        self.disks.ask = lambda request: service[request.op](*astuple(request))
        self.storage = Storage(self._call, self.disks, self._deliver)

    async def _call(self, *_: object) -> Any:
        return []

    def _deliver(self, _to: str, message: Any) -> None:
        if isinstance(message, UnderWay):
            self.under_way.add(message.call_id)
        else:
            self.answers[message.call_id] = message
        self.news.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(60.0):
            while not condition():
                self.news.clear()
                await self.news.wait()

    async def ask(self, request: Any) -> Message:
        self.storage.receive(request, "test")
        await self.until(lambda: request.call_id in self.answers)
        return self.answers.pop(request.call_id)


def test_a_thousand_uploads_wait_their_turn_and_hold_up_nothing() -> None:
    async def story() -> None:
        host = Host()
        for number in range(1000):
            host.storage.receive(StoreDisk(number, f"disk{number}", "shop.db"), "test")
        host.storage.receive(StoreDisk(1000, "disk0", "shop.db"), "test")
        await host.until(lambda: len(host.under_way) == 1001 and host.store.call_count >= UPLOADS_MAX)
        assert host.store.call_count == UPLOADS_MAX
        assert (await host.ask(ListDisks(2000))).disks
        assert (await host.ask(CloseDisk(2001, "disk999"))).ok
        host.go.set()
        await host.until(lambda: len(host.answers) == 1001)
        assert "aborted" in host.answers.pop(999).error
        assert all(answer == DiskStored(number, 7) for number, answer in host.answers.items())
        assert host.store.call_count == 999
        await host.storage.close()

    asyncio.run(story())


def test_a_small_upload_does_not_wait_for_large_ones() -> None:
    async def story() -> None:
        host = Host()
        large = [LocalDisk(f"disk{n}", "shop.db", unsaved_bytes=1 << 40) for n in range(UPLOADS_MAX + 1)]
        host.local.return_value = (*large, LocalDisk("a", "shop.web", unsaved_bytes=2 << 30)), False, 0
        host.store.side_effect = lambda disk, *_: (disk == "a" or host.go.wait(120.0)) and 7
        await host.ask(ListDisks(100))
        for number, disk in enumerate(large):
            host.storage.receive(StoreDisk(number, disk.disk, disk.volume), "test")
        assert await host.ask(StoreDisk(101, "a", "shop.web")) == DiskStored(101, 7)
        host.store.assert_any_call("a", "shop.web", 2 << 30)
        assert host.store.call_count <= UPLOADS_MAX + 1
        host.go.set()
        await host.storage.close()

    asyncio.run(story())


def test_the_disk_of_a_vm_that_is_starting_is_that_vms() -> None:
    async def story() -> None:
        host = Host()
        with host.disks.promise(VmSpec("shop.db", "shop", "debian"), {"shop.db": Attachment("a")}):
            assert (await host.ask(ListDisks(1))).disks[0].vm == "shop.db"
            assert (await host.ask(CloseDisk(2, "a"))).kind == "Refused"
        assert (await host.ask(CloseDisk(3, "a"))).ok
        await host.storage.close()

    asyncio.run(story())


def test_calls_that_hang_in_a_pool_hold_up_no_other_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lucos.hypervisors.common.volumes._HUNG_POLL_S", 0.001)

    async def story() -> None:
        host = Host()
        hung = [LocalDisk(f"disk{n}", "shop.db", unavailable="it hangs") for n in range(20)]
        host.local.return_value = hung, False, 0
        host.shut.side_effect = lambda disk: disk == "a" or host.go.wait(120.0)
        for number, disk in enumerate(2 * hung):
            assert "waits for its pool" in (await host.ask(CloseDisk(number, disk.disk))).error
        assert (await host.ask(CloseDisk(99, "a"))).ok
        assert host.shut.call_count <= len(hung) + 1
        host.go.set()
        await host.storage.close()

    asyncio.run(story())
