"""Joins autonomous sites through the join port, and lists them."""

import asyncio
import re
from ipaddress import IPv4Network
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.agent import init_and_join
from lucos.api import requests
from lucos.cli.main import main
from lucos.cluster import pki
from lucos.cluster.join import client, host_detection, setup
from lucos.cluster.join.token import read_token
from lucos.common.errors import AlreadyExists, InputError, Refused, Unreachable
from lucos.control.federation.summary import SUMMARIES, last_known
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.records.ves import VES
from lucos.model.vefile import VeFile
from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.alerts.messages import AskAlerts
from lucos.networks import allotments
from lucos.sites import admission, exchange
from lucos.sites.health import examine_sites
from support.cells import cells, in_loop

SHOP = VeFile('[ve]\nname = "shop"\nimage = "mini"\n[network]\nuplink = true\n[[vm]]\nname = "db"\n')


async def luc(agent, capfd, *words):
    def run():
        with pytest.raises(SystemExit, match="0"):
            main([*words, "--socket", str(agent.socket)])

    await asyncio.to_thread(run)
    return [" ".join(line.split()) for line in capfd.readouterr().out.splitlines()]


@in_loop
async def test_a_join_resumes_after_a_lost_answer_and_sends_no_private_key(tmp_path, monkeypatch):
    send, received = admission.send, []

    def lose_answer(place, token, proposal):
        received.append(welcome := send(place, token, proposal))
        if welcome.directory:
            raise Unreachable("the uplink is down")
        return welcome

    async with cells(tmp_path, "paris") as net:
        lyon, request = await net.create("lyon"), requests.SiteJoin(*await net.invite("paris"))
        with monkeypatch.context() as cut:
            cut.setattr(admission, "send", lose_answer)
            with pytest.raises(Unreachable):
                await lyon.call(request)
        assert not lyon.sites.federated
        await lyon.call(request)
        await lyon.call(request)
        assert lyon.sites.cells == net["paris"].sites.cells
        assert [(row.name, row.error) for row in await lyon.call(requests.SiteLs())] == [
            ("lyon", ""),
            ("paris", ""),
        ]
        assert "PRIVATE KEY" not in str(received)
        assert Path(net["paris"].config.security.keyring).read_text().strip() not in str(received)


@pytest.mark.slow
@in_loop
async def test_refused_joins_change_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(host_detection, "check_root", lambda _: None)
    monkeypatch.setattr(host_detection, "check_programs", lambda _: None)
    monkeypatch.setattr(init_and_join, "_start", lambda _: None)
    folder = tmp_path / "etc"

    def options(site):
        return setup.SetupOptions("h9", "127.0.0.1", site, state_dir=str(tmp_path / "state"))

    def begin(site, invitation, *tags):
        return asyncio.to_thread(init_and_join.begin_site, folder, options(site), *invitation, print, tags)

    def enter(site, address, token):
        place = client.read_place(address)
        return asyncio.to_thread(setup.enter, tmp_path / "h9", options(site), place, read_token(token))

    async with cells(tmp_path, "paris", "lyON") as net:
        paris, lyon = await net.invite("paris"), await net.invite("lyON")
        with pytest.raises(Refused, match="lyon needs an admin's login"):
            await begin("nice", lyon)
        for site in ("paris", "lyon", "LYON"):
            with pytest.raises(AlreadyExists):
                await begin(site, paris)
        for site in ("", "a/b"):
            with pytest.raises(InputError, match="name"):
                await begin(site, paris)
        tagged = paris[0], (await net["paris"].call(requests.Invite(("shop",)))).token
        with pytest.raises(Refused, match="lacks the tag office,"):
            await begin("nice", tagged, "shop", "office")
        assert not (folder / "agent.toml").exists()
        assert await begin("nice", tagged, "shop") == await begin("nice", paris)
        with pytest.raises(Refused, match="member already"):
            await begin("metz", paris)

        with pytest.raises(Refused, match="another registry") as error:
            await enter("Lyon", *paris)
        assert f"on a host of lyon ({lyon[0]})" in error.value.hint
        assert (await enter("", *lyon)).agent.site == "lyON"

        await (await net.create("used")).call(requests.Run(file=SHOP))
        with pytest.raises(Refused, match="has VEs"):
            await net.join("used")
        with pytest.raises(Refused, match="site of another cluster"):
            await net["lyON"].call(requests.SiteJoin(*await net.invite("used")))
        assert net["paris"].sites.others == ["lyon"]


@in_loop
async def test_a_site_joins_through_any_site_where_an_admin_is_logged_in(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        nice, request = await net.create("nice"), requests.SiteJoin(*await net.invite("lyon"))
        viewer = await net["paris"].call(requests.CreateToken("guest"))
        await net.exchange("lyon")
        await net["lyon"].call(requests.SiteLogin(viewer.secret))
        with pytest.raises(Refused, match="needs an admin's login"):
            await nice.call(request)
        await net["lyon"].call(requests.SiteLogin(*re.findall(r"luc_\w+", "".join(net.printed))))
        await nice.call(request)
        rows = await nice.call(requests.SiteLs())
        assert [(row.primary, row.error) for row in rows] == [(False, ""), (False, ""), (True, "")]
        assert not any(cell.forwarded or cell.relayed for cell in nice.sites.cells.values())


@in_loop
async def test_sites_that_are_cut_off_give_different_addresses(tmp_path):
    async with cells(tmp_path, "paris", "lyon", "nice") as net:
        numbers = allotments.numbers_of(net["nice"].sites.cells["nice"].number)
        await LAST_NUMBER.update(net["nice"], "", lambda _: numbers[-1])
        for site, agent in net.items():
            net.cut(site)
            await agent.call(requests.Run(file=SHOP))
        ves = [await VES.get(agent, "shop") for agent in net.values()]
        assert (ves[0].network.number, ves[2].network.number) == (1, numbers.start)
        assert len({ve.vms[0].interface.mac for ve in ves}) == 3
        pools = [
            "10.64.0.0/10",
            *(allotments.pool_of(allotments.cell_of(ve.network.number)) for ve in ves[1:]),
        ]
        assert len({*pools}) == 3
        assert [(await agent.call(requests.ShowNetwork())).pools[0] for agent in net.values()] == pools
        for ve, pool in zip(ves, pools, strict=True):
            assert IPv4Network(ve.network.subnet).subnet_of(IPv4Network(pool))


@pytest.mark.slow
@in_loop
async def test_an_unreachable_site_is_listed_and_reported(tmp_path, capfd):
    async with cells(tmp_path, "paris", "lyon") as net:
        paris = net["paris"]
        await net["lyon"].call(requests.Run(file=SHOP))
        assert (await luc(paris, capfd, "site", "ls"))[1].startswith("lyon lyon 1/1 1 fails")
        assert not await examine_sites(paris)
        net.cut("lyon")
        lines = await luc(paris, capfd, "site", "ls")
        assert lines[1].startswith("lyon lyon 1/1 1 fails unknown fails unreachable, seen ")
        assert "lyon: unreachable: no answer" in lines
        (finding,) = await examine_sites(paris)
        assert "luc site rm lyon" in finding.fix
        assert "site-lost" in str(await Alerter(paris).status(AskAlerts(1, look=True)))
        net.heal("lyon")
        await net.exchange()
        assert not await examine_sites(paris)


@in_loop
async def test_a_join_trusts_only_the_ca_of_its_token(tmp_path):
    async with cells(tmp_path, "paris") as net:
        other = await net.create("other")
        (address, text), (elsewhere, _) = await net.invite("paris"), await net.invite("other")
        greeting, _ = await asyncio.to_thread(client.meet, client.Place(address), token := read_token(text))
        both = replace(greeting, ca=greeting.ca + Path(other.config.security.ca).read_text())
        host = pki.create_key()[0], "h9", ("127.0.0.1",)
        with pytest.raises(Refused, match="cannot prove that it belongs"):
            await asyncio.to_thread(client.join, client.Place(elsewhere), token, both, *host)


@in_loop
async def test_an_unchanged_summary_is_only_confirmed(tmp_path, monkeypatch):
    monkeypatch.setattr(exchange, "SUMMARY_AGE_S", 0.0)
    async with cells(tmp_path, "paris", "lyon") as net:
        await net.exchange("paris")
        stored, before = await SUMMARIES.records(net["paris"]), (await last_known(net["paris"]))["lyon"]
        with monkeypatch.context() as unchanged:
            unchanged.delattr(exchange, "site_rows")
            await net.exchange("paris")
        assert await SUMMARIES.records(net["paris"]) == stored
        assert (await last_known(net["paris"]))["lyon"].heard_s > before.heard_s
        await net["lyon"].call(requests.Run(file=SHOP))
        await net.exchange("paris")
        assert [vm.id for vm in (await last_known(net["paris"]))["lyon"].summary.vms] == ["shop.db"]
