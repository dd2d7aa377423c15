"""Shutdowns and upgrades of the hosts at both ends of a migration between sites."""

import asyncio

import pytest
from test_site_migrations import cut_at_the_commit, play

from lucos.agent.operations.upgrades import arrivals_at
from lucos.api import requests
from lucos.environments.records.moves import MOVES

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
