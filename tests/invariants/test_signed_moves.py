"""The head office moves a VE between two hidden shops, with the agents' real API and signatures."""

from __future__ import annotations

import asyncio

import pytest
from test_whole_moves import Moves

from lucos.api import requests
from lucos.api.web import Role
from lucos.common.errors import LucError
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.model.ve.edits import Edits
from lucos.model.vefile import VeFile
from lucos.sites.cargo import steps
from lucos.sites.copies.records import PROTECTED
from support.history.site_agents import federated

pytestmark = pytest.mark.slow

TILL = '[ve]\nname = "shop"\nimage = "mini"\n{}\n[[vm]]\nname = "web"\n[[vm]]\nname = "db"\n[network]\n'


def play(story, settings=""):
    history = Moves(1)

    async def whole():
        await history.wait(45.0)
        luc = history.agent("paris").submit
        await luc(requests.SiteLogin((await luc(requests.CreateToken("admin", Role.GOVERN))).secret))
        await history.wait(30.0)
        await luc(requests.Run(file=VeFile(TILL.format(settings))), "lyon")
        await history.wait(30.0)
        await story(history, luc)

    with federated(history.luc, ["lyon", "nice"]) as federation:
        history.agents = federation.agents
        try:
            federation.run(whole())
        finally:
            print(*history.lines, sep="\n")


async def until_arriving(history, moving, vm):
    history.luc.fleet.host("h7").receiving.capacity_mibps = 10.0
    while vm not in history.luc.fleet.host("h7").domains:
        assert not moving.done(), moving.result()
        await asyncio.sleep(0.5)
    await asyncio.sleep(2.0)


def test_a_ve_that_has_arrived_needs_neither_the_wan_nor_a_login():
    async def story(history, luc):
        assert (await luc(requests.Migrate("shop", "nice"))).ok
        await history.only_in("nice")
        history.cut(["h7"])
        local = history.agent("nice").submit
        await local(requests.Edit("shop", Edits(memory_mib=256)))
        await local(requests.Checkpoint("shop"))
        assert all(each.ok for each in await local(requests.Stop("shop")))
        await local(requests.Rename("shop", "till"))

    play(story)


def test_the_standby_copy_follows_and_swaps_sites_with_its_ve():
    async def story(history, luc):
        for target, holder in (("nice", "paris"), ("paris", "nice")):
            assert f"standby copy in {holder}" in (await luc(requests.Migrate("shop", target))).note
            await history.wait(90.0)
            assert (await history.only_in(target)).reliability.standby == f"every 5 min to {holder}"
            for site in ("paris", "lyon", "nice"):
                copies = [(it.site, bool(it.copied_s)) for it in await PROTECTED.values(history.agent(site))]
                assert copies == ([(holder, True)] if site == target else [])
            assert sum(not it.void for it in await CHECKPOINTS.values(history.agent(target))) == 1
        assert not [it for it in history.agent("paris").warnings if "could not start" in it]

    play(story, 'durability = "every 5 min to paris"')


def test_a_cancelled_move_brings_the_first_vm_back():
    async def story(history, luc):
        ids = []
        moving = asyncio.create_task(luc(requests.Migrate("shop", "nice"), on_id=ids.append))
        await until_arriving(history, moving, "shop.db")
        await luc(requests.CancelOperation(ids[0]))
        with pytest.raises(LucError, match="stays on"):
            await moving
        assert len((await history.only_in("lyon")).vms) == 2

    play(story)


def test_a_stop_waits_for_the_move_and_follows_the_ve():
    async def story(history, luc):
        assert (await luc(requests.Migrate("db", "paris"))).vm == "shop.db"
        assert (await luc(requests.Migrate("lyon/shop", "paris"))).vm == "shop.web"
        moving = asyncio.create_task(luc(requests.Migrate("shop", "nice")))
        await until_arriving(history, moving, "shop.db")
        assert [each.ok for each in await luc(requests.Stop("shop"))] == [True, True]
        assert (await moving).ok
        await history.wait(70.0)
        assert not (await history.only_in("nice")).on

    play(story)


def test_a_cut_move_is_continued_by_the_same_command():
    async def story(history, luc):
        moving = asyncio.create_task(luc(requests.Migrate("shop", "nice")))
        await until_arriving(history, moving, "shop.db")
        history.cut(["h7"])
        assert "luc migrate shop nice continues" in (await moving).error
        history.luc.heal()
        await history.wait(60.0)
        assert (await luc(requests.Migrate("shop", "nice"))).ok
        assert len((await history.only_in("nice")).on) == 2

    play(story)


def test_a_clone_moves_with_one_vm_stopped():
    async def story(history, luc):
        await luc(requests.Clone("shop", "copy", start=True))
        await luc(requests.Stop("copy.web"))
        assert (await luc(requests.Migrate("copy", "nice"))).ok
        await history.wait(30.0)
        assert (history.site_of("copy.web"), history.site_of("copy.db")) == ("", "nice")
        await luc(requests.Start("copy.web"))
        assert history.site_of("copy.web") == "nice"

    play(story)


def test_a_vm_that_starts_during_its_cold_move_stays(monkeypatch):
    async def story(history, luc):
        async def send_and_start(*arguments, send=steps.send_stopped):
            await send(*arguments)
            await luc(requests.Start("shop.web"), "lyon")

        await luc(requests.Stop("shop"))
        monkeypatch.setattr(steps, "send_stopped", send_and_start)
        assert "has started" in (await luc(requests.Migrate("shop", "nice"))).error
        assert (await history.only_in("lyon")).off == ("shop.db",)
        assert history.site_of("shop.web") == "lyon"

    play(story)
