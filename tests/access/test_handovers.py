"""What an owner keeps and loses when names and VEs change hands."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

import pytest

from lucos.agent.catalog import answer
from lucos.api import requests as r
from lucos.common.errors import AlreadyExists, Refused
from lucos.common.jsonlines import OPENED
from lucos.control.context import Caller, Context, Permission
from support.web.owners import OwnedLuc, ve_file


class Viewer:
    """A client that types nothing."""

    def __init__(self) -> None:
        self.seen = b""

    async def read(self) -> bytes:
        return await asyncio.Future[bytes]()

    async def write(self, data: bytes) -> None:
        self.seen += data


@pytest.mark.parametrize("change", [r.Give("web", "bob"), r.RemoveQuota("anna")], ids=lambda it: it.op)
def test_a_console_ends_with_the_right_to_it(luc: OwnedLuc, change: r.Request[None]) -> None:
    (host,), viewer = luc.anna(r.Launch("mini", "web")).nodes, Viewer()
    guest, line = socket.socketpair()
    luc.agents[host].hypervisor = SimpleNamespace(console=lambda _: asyncio.sleep(0, line.detach()))

    async def story() -> None:
        console = asyncio.create_task(luc.call("anna", r.Console("web"), host, viewer))
        await asyncio.sleep(20)
        assert not console.done()
        await luc.call("root", change)
        await asyncio.wait_for(console, 6)

    with guest, line:
        luc.run(story())
        assert (viewer.seen, guest.recv(1, socket.MSG_DONTWAIT)) == (OPENED, b"")


def test_a_refused_command_of_a_governor_takes_nothing(queue: OwnedLuc) -> None:
    job = r.Submit(files=(r.JobFile(ve_file("sums")),))
    queue.anna(job)
    with pytest.raises(AlreadyExists):
        queue.root(job)
    assert queue.anna(r.Quotas())[0].used_cpus == 1
    queue.anna(r.Launch("mini", "web"))
    queue.anna(r.Delete("web"))
    with pytest.raises(Refused, match="the largest host"):
        queue.root(r.Launch("mini", "web", memory_mib=900_000))
    assert queue.anna(r.Undo("web"))[0].ok


def test_a_disk_that_a_governor_took_over_does_not_fall_back(luc: OwnedLuc) -> None:
    luc.anna(r.Run(file=ve_file("shop", '[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 2')))
    luc.anna(r.DetachDisk("data"))
    luc.anna(r.DeleteDisk("data"))
    luc.root(r.Recover(luc.anna(r.Disks(set_aside=True))[0].id))
    luc.root(r.DeleteDisk("data"))
    assert luc.root(r.Disks(set_aside=True))
    assert luc.anna(r.Disks(set_aside=True)) == []


def test_the_page_lacks_the_ve_of_a_namesake_on_a_host(luc: OwnedLuc) -> None:
    luc.anna(r.Launch("mini", "web"))
    on_host = Context(luc.agent, Caller("anna", 0, frozenset(Permission)), lambda _: asyncio.sleep(0))
    luc.run(answer(on_host, r.Launch("mini", "vault")))
    assert [row.ve for row in luc.anna(r.VmWindow()).rows] == [row.ve for row in luc.anna(r.Ps())] == ["web"]
