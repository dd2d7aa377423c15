"""The site link and the exchange between cells, over TLS on loopback."""

import asyncio
import os
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from lucos.api.requests import EnableWeb
from lucos.common.errors import Forbidden, InputError, Refused, Unreachable
from lucos.control.federation.link import MESSAGE_BYTES_MAX
from lucos.control.federation.summary import last_known
from support.cells import cells, in_loop


async def echo(peer, stream):
    while data := await stream.read():
        await stream.write(data)
    await stream.write(peer.encode())


@in_loop
async def test_streams_carry_bytes_errors_and_the_peer(tmp_path):
    async def refuse(_peer, _request):
        raise Forbidden("no\x1b[2J", hint="log in")

    async with cells(tmp_path, "paris", "lyon", "nice") as net:
        lyon, nice = net["lyon"].sites, net["nice"].sites
        lyon.serve("echo", echo)
        lyon.answer("refuse", str, refuse)
        stream, sent, received = await nice.open("lyon", "echo"), os.urandom(100_000), b""
        await stream.write(sent)
        await stream.finish()
        while data := await stream.read():
            received += data
        await stream.close()
        assert received == sent + b"nice"
        with pytest.raises(Forbidden, match="no\ufffd") as error:
            await nice.call("lyon", "refuse", "", str)
        assert error.value.hint == "log in"
        for request, why in ((7, "malformed"), ("x" * MESSAGE_BYTES_MAX, "more than")):
            with pytest.raises(Refused, match=why):
                await nice.call("lyon", "refuse", request, str)
        with pytest.raises(Refused, match="has no service"):
            await nice.call("lyon", "later", "", str)

        stream = await nice.open("lyon", "echo")
        await stream.write(b"open")
        assert await stream.read() == b"open"
        await lyon.remove(lyon.cells["nice"].number, "nice")
        with pytest.raises(Unreachable, match="connection was lost"):
            await stream.read()
        await stream.close()
        await net.exchange()
        with pytest.raises(Unreachable, match="has removed it"):
            await nice.call("lyon", "echo", "", str)


@in_loop
async def test_a_certificate_counts_only_for_its_own_cell(tmp_path):
    async with cells(tmp_path, "paris", "lyon", "nice") as net:
        net["nice"].config = replace(net["nice"].config, security=net["lyon"].config.security)
        for source, target in (("nice", "paris"), ("paris", "nice")):
            with pytest.raises(Unreachable):
                await net[source].sites.call(target, "any", "", str)


@in_loop
async def test_a_cut_keeps_the_last_state_and_healing_brings_new_sites(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        await net.exchange()
        before = (await last_known(net["paris"]))["lyon"]
        assert [host.site for host in before.summary.hosts] == ["lyon"]
        net.cut("lyon")
        await net.join("nice")
        await net.exchange()
        during = (await last_known(net["paris"]))["lyon"]
        assert during == replace(before, failed_s=during.failed_s, error="no answer")
        assert (await last_known(net["nice"]))["lyon"].summary is None
        assert net["lyon"].sites.others == ["paris"]
        net.heal("lyon")
        await net.exchange()
        assert net["lyon"].sites.others == ["nice", "paris"]
        assert not any(state.failed_s for state in (await last_known(net["nice"])).values())


@in_loop
async def test_two_sites_that_both_moved_find_each_other_through_a_third(tmp_path):
    async with cells(tmp_path, "paris", "lyon", "nice") as net:
        for site in ("lyon", "nice"):
            agent = net[site]
            await agent.sites.close()
            agent.config = replace(agent.config, agent=replace(agent.config.agent, listen=net.address()))
        await net.exchange("lyon", "nice")
        assert "refused" in (await last_known(net["lyon"]))["nice"].error
        await net.exchange()
        await net.exchange()
        for agent in net.values():
            assert [state.error for state in (await last_known(agent)).values()] == ["", ""]


@in_loop
async def test_one_cell_opens_no_port(tmp_path):
    async with cells(tmp_path, "paris") as net:
        await net["paris"].sites.refresh()
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(net["paris"].config.agent.listen, 7416)
        assert net["paris"].sites.ports == ()
        await net.join("lyon")
        with pytest.raises(InputError, match="among each other"):
            await net["paris"].call(EnableWeb(port=7416))


@in_loop
async def test_a_cancelled_exchange_contacts_no_site(tmp_path, monkeypatch):
    async with cells(tmp_path, "paris", "lyon") as net:
        exchange = net["paris"].site_controllers["site-exchange"]
        monkeypatch.setattr(exchange, "record_ranges", AsyncMock(side_effect=asyncio.CancelledError))
        monkeypatch.setattr(exchange, "_visit", visit := AsyncMock())
        with pytest.raises(asyncio.CancelledError):
            await exchange.step()
        visit.assert_not_called()
