"""The site link in a burst, beside a host without its registry, and through a cut that drops packets."""

import asyncio
import os
import subprocess
import tempfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from hostnet.namespaces import ip, run_apart
from lucos.common.errors import Unreachable
from lucos.control.federation.link import tolerate_outage
from lucos.control.federation.service import Sites
from lucos.sites import tls_link
from lucos.sites.tls_link import TlsLink
from support.cells import cells, in_loop

pytestmark = pytest.mark.slow


@in_loop
async def test_a_burst_of_requests_is_no_outage(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        net["lyon"].sites.answer("echo", int, lambda _, number: asyncio.sleep(0, number))
        calls = (net["paris"].sites.call("lyon", "echo", number, int, 100) for number in range(80))
        assert await asyncio.gather(*calls) == [*range(80)]


@in_loop
async def test_a_host_without_its_registry_does_not_hide_its_site(tmp_path, monkeypatch):
    async def no_quorum(*_, **__):
        raise Unreachable("no quorum")

    monkeypatch.setattr(tls_link, "YIELD_S", 100)
    async with cells(tmp_path, "paris", "lyon") as net:
        paris, lyon, second = net["paris"].sites, net["lyon"], net.address()
        lyon.config = replace(lyon.config, agent=replace(lyon.config.agent, listen=second))
        await (other := Sites(lyon, TlsLink)).refresh()
        try:
            lyon.sites.answer("who", str, lambda *_: asyncio.sleep(0, "first"))
            other.answer("who", str, lambda *_: asyncio.sleep(0, "second"))
            assert await paris.call("lyon", "who", "", str) == "first"
            cell = paris.cells["lyon"]
            paris.cells["lyon"] = replace(cell, addresses=(*cell.addresses, f"{second}:7416"))
            lyon.runtime.ask = no_quorum
            with pytest.raises(Unreachable):
                await lyon.site_controllers["site-directory"].step()
            assert await paris.call("lyon", "who", "", str) == "second"
        finally:
            del lyon.runtime.ask
            await other.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="makes a network namespace")
def test_a_cut_ends_a_sending_stream_and_a_slow_reader_does_not():
    run_apart(__file__)


async def send_through_a_cut(folder):
    async def sink(_peer, stream):
        tolerate_outage(stream, 600.0)
        await asyncio.sleep(4 * tls_link.SILENT_MAX_S)
        while await stream.read():
            pass

    async with cells(folder, "paris", "lyon") as net, asyncio.timeout(120):
        net["lyon"].sites.serve("sink", sink)
        stream = await net["paris"].sites.open("lyon", "sink")
        await stream.write(bytes(2**25))
        patient = await net["paris"].sites.open("lyon", "sink")
        tolerate_outage(patient, 600.0)
        drop = "add table ip cut; add chain ip cut in { type filter hook input priority 0; policy drop; }"
        await asyncio.to_thread(subprocess.run, ["nft", drop], check=True)
        sending = asyncio.create_task(patient.write(bytes(2**25)))
        with pytest.raises(Unreachable, match="connection was lost"):
            await stream.write(bytes(2**25))
        assert not (await asyncio.wait([sending], timeout=2 * tls_link.SILENT_MAX_S))[0]
        await asyncio.to_thread(subprocess.run, ["nft", "delete table ip cut"], check=True)
        await sending


if __name__ == "__main__":
    ip("link set lo up")
    tls_link.SILENT_MAX_S = 1.0
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(send_through_a_cut(Path(temporary)))
