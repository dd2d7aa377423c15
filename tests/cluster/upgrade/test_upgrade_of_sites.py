"""One command upgrades paris, lyon and nice. The installers and the site link are real; apt is played."""

import asyncio
import dataclasses
import os
import re
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from lucos.agent.catalog import TABLE, answer
from lucos.agent.operations import upgrades
from lucos.api import Client
from lucos.api import requests as r
from lucos.api.releases import HostRelease
from lucos.cluster.upgrade import installer
from lucos.cluster.upgrade.all_sites import upgrade_sites
from lucos.cluster.upgrade.package import FILE, Package
from lucos.cluster.upgrade.rollout import Rollout
from lucos.common.errors import OperationFailed, Refused, UnknownObject, Unreachable
from lucos.control.context import Caller, Context, Permission
from lucos.control.federation.link import FramedStream
from support.cells import cells, in_loop

pytestmark = pytest.mark.slow
SIZE_BYTES = 6 * 2**20
ORDER = [f"{site}/{node}" for site in ("lyon", "nice") for node in ("h1", "h2")] + ["paris/h2", "paris/h1"]


class Host(installer.Installer):
    def __init__(self, net, site, node):
        agent = net[site]
        (folder := agent.socket.parent / node).mkdir()
        config = replace(agent.config, agent=replace(agent.config.agent, state_dir=str(folder)))
        runtime = SimpleNamespace(
            ask=agent.runtime.ask, deliver=lambda reply, message, _: reply.set_result(message)
        )
        super().__init__(SimpleNamespace(node=node, config=config, runtime=runtime))
        self.net, self.id = net, f"{site}/{node}"
        self.release = HostRelease(node, version="1", installed="1", installs=True)

    def _unit_state(self):
        return "inactive"

    def _install(self, digest):
        assert sha256((self._folder / FILE).read_bytes()).hexdigest() == digest
        (self._folder / FILE).unlink()
        self.net.done.append(self.id)
        self.release = replace(self.release, version="2", installed="2")

    async def _reboot(self, order):
        if order.now:
            self.net.done.append(f"reboot {self.id}")
            self.release = replace(self.release, rebooted=True)


@asynccontextmanager
async def three_sites(folder, monkeypatch):
    async def ask(site, simulated, to, question, timeout_s):
        if "installer" not in to:
            return await simulated(to, question, timeout_s)
        net.hosts[site, re.search(r"h\d", to)[0]].receive(question(0), reply := asyncio.Future())
        await asyncio.wait([reply])
        net.after_order()
        return await reply

    async def release_of(context, node):
        return net.hosts[context.agent.sites.name, node].release

    async def healthy(_context, _request):
        return []

    async def counted(stream, read=FramedStream.read):
        data = await read(stream)
        net.wan_bytes += len(data)
        return data

    async with cells(folder, "paris", "lyon", "nice", hosts=2) as net:
        for site, agent in net.items():
            agent.runtime.ask = partial(ask, site, agent.runtime.ask)
        net.hosts = {(site, node): Host(net, site, node) for site in net for node in ("h1", "h2")}
        net.done, net.wan_bytes, net.after_order = [], 0, lambda: None
        monkeypatch.setattr(installer, "is_packaged", lambda: True)
        monkeypatch.setattr(upgrades, "_release_of", release_of)
        monkeypatch.setattr(FramedStream, "read", counted)
        for kind in (r.Doctor, r.ExamineHost):
            monkeypatch.setitem(TABLE, kind, dataclasses.replace(TABLE[kind], handler=healthy))
        (path := folder / "luc.deb").write_bytes(data := os.urandom(SIZE_BYTES))
        package = Package(path, "2", "amd64", sha256(data).hexdigest())
        rollout = partial(Rollout, Client(net["paris"].socket), package, print, timeout_s=0.1)
        net.upgrade = lambda *only, **options: asyncio.to_thread(upgrade_sites, rollout(**options), only)
        yield net


@in_loop
async def test_the_package_crosses_once_for_each_site_and_the_own_host_reboots_last(tmp_path, monkeypatch):
    async with three_sites(tmp_path, monkeypatch) as net:
        await net["lyon"].call(r.SendPackage("h2", 0, b"a part of another package"))
        assert "lyon, nice" in await net.upgrade()
        assert net.done == ORDER
        await net.upgrade(reboot=True)
        assert net.done == ORDER + [f"reboot {host}" for host in ORDER]
        assert 2 * SIZE_BYTES < net.wan_bytes < 2.1 * SIZE_BYTES


@in_loop
async def test_unreachable_sites_are_named_and_a_repeat_resumes_the_upload(tmp_path, monkeypatch):
    async with three_sites(tmp_path, monkeypatch) as net:
        staged = net.hosts["lyon", "h2"]._folder / FILE
        net.after_order = lambda: (
            staged.exists() and staged.stat().st_size > SIZE_BYTES / 3 and net.cut("lyon")
        )
        net.cut("nice")
        with pytest.raises(Unreachable, match="luc 2: paris; unreachable: lyon, nice"):
            await net.upgrade()
        net.after_order, net.wan_bytes = lambda: None, 0
        net.heal("lyon")
        await net.upgrade("Lyon")
        assert net.done == ORDER[4:] + ORDER[:2]
        assert net.wan_bytes < 0.7 * SIZE_BYTES


@in_loop
async def test_a_site_that_falls_silent_after_an_installation_stops_all(tmp_path, monkeypatch):
    async with three_sites(tmp_path, monkeypatch) as net:
        net.after_order = lambda: net.done and net.cut("lyon")
        with pytest.raises(OperationFailed, match="the upgrade stops"):
            await net.upgrade()
        assert net.done == ORDER[:1]
        net.after_order, net.wan_bytes = lambda: None, 0
        net.heal("lyon")
        await net.upgrade()
        assert net.done == ORDER
        assert net.wan_bytes < 1.1 * SIZE_BYTES


@in_loop
async def test_refusals_come_before_any_installation(tmp_path, monkeypatch):
    async with three_sites(tmp_path, monkeypatch) as net:
        paris, last = net["paris"], net.hosts["nice", "h2"]
        last.release = replace(last.release, architecture="arm64")
        with pytest.raises(Refused, match="h2 is arm64"):
            await net.upgrade()
        with pytest.raises(UnknownObject, match="metz"):
            await net.upgrade("metz")
        await net["lyon"].call(r.LeadUpgrade(600))
        with pytest.raises(Refused, match="runs on h1"):
            await net.upgrade("lyon")
        by_https = Context(paris, Caller("boss", None, frozenset(Permission), "boss"), None)
        with pytest.raises(Refused, match="only on a host"):
            await answer(by_https, r.InstallPackage("h1", ""))
        await paris.call(r.SiteLogin((await paris.call(r.CreateToken("viewer"))).secret))
        with pytest.raises(Refused, match="lacks the admin role"):
            await net.upgrade("lyon")
        await paris.call(r.SiteLogout())
        with pytest.raises(Refused, match="not logged in"):
            await net.upgrade()
        assert not net.done
        assert await net.upgrade("paris") == "all hosts run luc 2"


@in_loop
async def test_a_piece_whose_answer_was_lost_is_not_sent_again(tmp_path, monkeypatch):
    def lose_answer():
        net.after_order = lambda: None
        raise Unreachable("h2 did not answer")

    async with three_sites(tmp_path, monkeypatch) as net:
        for offset, data in enumerate((b"a", b"b")):
            net.after_order = lose_answer
            await net["paris"].call(r.SendPackage("h2", offset, data))
        assert (net.hosts["paris", "h2"]._folder / FILE).read_bytes() == b"ab"
