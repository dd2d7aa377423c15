"""Relays for sites that cannot be dialled, over TLS on loopback."""

import asyncio
import os

import pytest

from lucos.api import requests
from lucos.common.backoff import Backoff
from lucos.common.errors import Busy, Unreachable
from lucos.control.federation import relay, resumption, service
from lucos.sites import tls_link
from lucos.sites.health import examine_sites
from lucos.sites.reachability import examine_relays
from support.cells import cells, in_loop
from support.waiting import until


@pytest.fixture(autouse=True)
def no_wait_for_lost_sites(monkeypatch):
    monkeypatch.setattr(relay, "RETURN_S", 0.0)


async def echo(_peer, stream):
    while data := await stream.read():
        await stream.write(data)


async def add_shops(net):
    relays = len(net)
    for name in ("shop1", "shop2"):
        await net.join(name, hidden=True)
        net[name].sites.serve("echo", echo)
        await until(lambda name=name: len(net[name].sites.relays.attached) == relays)
    return net["shop1"].sites, net["shop2"].sites


@in_loop
async def test_a_relay_sees_no_content_and_serves_only_members(tmp_path, monkeypatch):
    seen, write = bytearray(), relay.Carrier.write
    monkeypatch.setattr(relay.Carrier, "write", lambda self, data: seen.extend(data) or write(self, data))
    async with cells(tmp_path, "hq") as net:
        one, two = await add_shops(net)
        text, office = os.urandom(100_000).hex(), net["hq"].sites
        assert await one.call("shop2", "echo", text, str) == text
        assert len(seen) > len(text)
        assert text[:20].encode() not in seen

        stream = await one.open("shop2", "echo")
        await office.remove(one.cells["shop1"].number, "shop1")
        with pytest.raises(Unreachable, match="shop2 is unreachable: the connection was lost"):
            await stream.read()
        await stream.close()
        with pytest.raises(Unreachable, match="has removed it"):
            await one.call("shop2", "echo", "", str)
        with pytest.raises(Unreachable, match="not connected"):
            await two.call("shop1", "echo", "", str)


@in_loop
async def test_a_transfer_continues_through_the_other_relay(tmp_path, monkeypatch):
    monkeypatch.setattr(resumption, "RETRIES", Backoff(0.01, 0.1))
    data, received = os.urandom(6 * resumption.WINDOW_BYTES), bytearray()
    async with cells(tmp_path, "hq", "lyon") as net:
        one, two = await add_shops(net)
        stream = await one.open("shop2", "echo", resumable=True)
        writing = asyncio.create_task(stream.write(data))
        while len(received) < resumption.WINDOW_BYTES:
            received += await stream.read()
        net.cut("hq")
        assert not writing.done()
        while len(received) < len(data):
            received += await stream.read()
        assert received == data
        await stream.finish()
        assert await stream.read() == b""
        await stream.close()
        await until(lambda: not (one._resumption._tasks or two._resumption._tasks))


@in_loop
async def test_a_stream_does_not_wait_for_an_agent_that_has_stopped_or_cannot_resume(tmp_path):
    async with cells(tmp_path, "hq") as net:
        one, two = await add_shops(net)
        net["hq"].sites.serve("echo", echo)
        del net["hq"].sites._handlers[resumption.RESUME]  # as in 0.4.0
        for target in (two, net["hq"].sites):
            stream = await one.open(target.name, "echo", resumable=True)
            await stream.write(b"up")
            assert await stream.read() == b"up"
            await target.close()
            with pytest.raises(Unreachable, match="the connection was lost"):
                await stream.read()
            await stream.close()


@in_loop
async def test_a_lost_relay_is_no_lost_site(tmp_path):
    async def shop2():
        row = (await net["shop1"].call(requests.SiteLs()))[-1]
        fixes = [one.fix for one in await examine_sites(net["shop1"]) if "shop2" in one.fix]
        return bool(row.error), row.relay_lost, "luc site recover" in str(fixes)

    async with cells(tmp_path, "hq", "lyon") as net:
        one, two = await add_shops(net)
        await net["hq"].sites.close()
        assert await shop2() == (False, False, False)
        await until(lambda: "lost a relay in hq" in str(examine_relays(net["shop1"], one)))
        await net["lyon"].sites.close()
        assert await shop2() == (True, True, False)
        await two.close()
        await net["hq"].sites.refresh()
        assert await shop2() == (True, False, True)


@in_loop
async def test_callers_do_not_use_up_the_streams_of_a_hidden_site(tmp_path, monkeypatch):
    async with cells(tmp_path, "hq") as net:
        one, two = await add_shops(net)
        net["hq"].sites.serve("echo", echo)
        monkeypatch.setattr(service, "STREAMS_PER_CELL_MAX", 4)
        streams = [await one.open("shop2", "echo") for _ in range(4)]
        with pytest.raises(Busy):
            await one.call("hq", "echo", "", str)
        assert await two.call("hq", "echo", "up", str) == "up"
        for stream in streams:
            await stream.close()


@in_loop
async def test_stalled_handshakes_do_not_lock_out_a_site_of_the_same_carrier(tmp_path, monkeypatch):
    monkeypatch.setattr(tls_link, "HANDSHAKES_MAX", 40)
    async with cells(tmp_path, "hq", "lyon") as net:
        net["hq"].sites.serve("echo", echo)
        stalled = [await asyncio.open_connection(net["hq"].config.agent.listen, 7416) for _ in range(50)]
        assert await net["lyon"].sites.call("hq", "echo", "up", str) == "up"
        assert len(net["hq"].sites.link._handshakes) < 40
        for _, writer in stalled:
            writer.close()
