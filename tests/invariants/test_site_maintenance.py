"""Shutdowns and upgrades of the hosts at both ends of a migration between sites."""

import asyncio

import pytest
from msgspec.structs import replace
from test_site_migrations import cut_at_the_commit, play

from lucos.agent.operations.upgrades import arrivals_at
from lucos.api import requests
from lucos.environments.records.moves import MOVES
from lucos.overlay.members import Status

pytestmark = pytest.mark.slow
PATIENCE_S = 400.0


async def start_slow_transfer(history):
    history.luc.fleet.host("h5").receiving.capacity_mibps = 0.1
    moving = asyncio.create_task(history.agent("paris").call(requests.Migrate("shop.db", "lyon/h5")))
    await history.wait(10.0)
    assert not moving.done()
    return moving


def test_a_shutdown_aborts_an_arrival():
    async def story(history):
        moving = await start_slow_transfer(history)
        await asyncio.wait_for(history.agents["h5"].call(requests.Evacuate()), PATIENCE_S)
        assert not (await moving).ok
        assert history.site_of("shop.db") == "paris"

    play(story)


@pytest.mark.parametrize("site", ["paris", "lyon"])
def test_a_shutdown_does_not_wait_for_the_end_of_a_cut(site):
    async def story(history):
        await cut_at_the_commit(history)
        host = (await MOVES.get(history.agent(site), "shop.db")).host
        history.calm_s[site] = 1e9
        assert not await arrivals_at(history.agent(site), host), "nor does an upgrade"
        await asyncio.wait_for(history.agents[host].call(requests.Evacuate()), PATIENCE_S)
        history.luc.heal()
        await history.wait(30.0)
        assert history.site_of("shop.db") == "lyon"

    play(story)


def test_an_upgrade_sees_an_arrival():
    async def story(history):
        moving, lyon = await start_slow_transfer(history), history.agent("lyon")
        assert [await arrivals_at(lyon, host) for host in ("h4", "h5")] == [(), ("paris/shop.db",)]
        await history.type("paris", requests.Migrate("shop.db", "paris"))
        await moving
        assert not await arrivals_at(lyon, "h5")

    play(story)


def test_a_removed_host_no_longer_counts_in_its_site(monkeypatch):
    async def story(history):
        async def hosts():
            rows = await history.agent("paris").call(requests.SiteLs())
            return next((it.hosts_up, it.hosts) for it in rows if it.name == "lyon")

        history.calm_s["lyon"] = 1e9
        history.luc.crash_host("h6")
        gossip = [
            replace(it, status=Status.LEFT) if it.node == "h6" else it
            for it in history.agent("lyon").members()
        ]
        for host in ("h4", "h5"):
            monkeypatch.setattr(history.agents[host], "members", gossip.copy)
        await history.wait(60.0)
        assert await hosts() == (2, 3)
        await history.agent("lyon").call(requests.Remove("h6"))
        await history.wait(5.0)
        assert await hosts() == (2, 2)

    play(story)
