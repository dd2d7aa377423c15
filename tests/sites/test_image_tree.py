"""A pinned image reaches many simulated sites."""

import asyncio
from contextlib import closing, contextmanager
from random import Random
from unittest.mock import patch

import pytest

from lucos.common.errors import Busy
from lucos.control.context import Caller, Context, drop_event
from lucos.model import Resources
from lucos.simulator import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.pin_store import PIECES
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.simulator.runtime import EPOCH_S
from lucos.sites.copies import pins
from lucos.sites.copies.distribution import ensure, pin_image
from lucos.sites.copies.pins import Reply, Search, receivers_with, with_pins
from lucos.sites.shared.changes import publish


def spread(names, hidden, is_up, rounds, upload_rounds=3):
    """The decisions alone. Returns the receivers of each site that has the image."""
    holders, uploads = {names[0]: ()}, {}
    searches = {name: Search(name, names[0]) for name in names[1:]}

    def reply(source, name):
        if source not in holders:
            return Reply.MISSING
        if sum(source == each for each, _ in uploads.values()) >= pins.UPLOADS_MAX:
            return Reply.BUSY
        holders[source] = receivers_with(holders[source], name, insists=searches[name].insists)
        return Reply.SENDING if name in holders[source] else Reply.EXHAUSTED

    for now in range(rounds):
        up = {name for name in names if is_up(name, now, holders)}
        uploads = {name: it for name, it in uploads.items() if {name, it[0]} <= up and name not in holders}
        holders |= {name: () for name, (_, end) in uploads.items() if end <= now}
        for name in sorted(up - {*holders, *uploads}):
            asked = searches[name].next_round(names, hidden)
            assert len(asked) <= 4
            for source in filter(up.__contains__, asked):
                searches[name].note(source, answer := reply(source, name))
                if answer is Reply.SENDING:
                    uploads[name] = source, now + upload_rounds
                    break
    return holders


def test_200_sites_get_the_image_although_the_origin_is_lost_after_one_upload():
    names = [f"s{number:03}" for number in range(200)]
    cut = {names[1], *Random(1).sample(names[3:], 19)}

    def is_up(name, now, holders):
        return len(holders) == 1 if name == names[0] else name not in cut or now > 40

    holders = spread(names, {*names[4:]}, is_up, 70)
    assert len(holders) == 200
    assert max(map(len, holders.values())) <= 10


def test_an_exhausted_origin_serves_a_site_that_finds_no_other_source():
    names = [f"s{number:02}" for number in range(12)]
    holders = spread(names, (), lambda name, _, holders: name == names[0] or name not in holders, 100, 1)
    assert len(holders) == 12
    assert len(holders[names[0]]) > pins.RECEIVERS_MAX


@contextmanager
def chain(count):
    names = [f"s{number:03}" for number in range(count)]
    sites = tuple(SitePlan(name, autonomous=True) for name in names)
    hosts = tuple(HostPlan(name, name, Resources(800.0, 4096.0)) for name in names)
    cluster = SimulatedCluster(1, Platform(sites, hosts, registry="voters"), overlay="oracle")
    for cell in cluster.cells:
        cell.pins.upload_s = 30.0
    clock = patch("time.time", lambda: EPOCH_S + cluster.simulation.now_s)
    with clock, closing(Federation(cluster, hidden=names[3:])) as federation:
        yield names, cluster, federation


@pytest.mark.slow
@pytest.mark.parametrize("count", [14])
def test_shops_behind_routers_pass_the_image_on_after_the_loss_of_the_primary(count):
    with chain(count) as (names, cluster, federation):
        context = Context(federation.agents[names[0]], Caller.local(0), drop_event)
        pin, cut = federation.run(pin_image(context, "till")), names[3::10]

        async def reaches(sites):
            async with asyncio.timeout(1800):
                while any(cluster.cell_of[name].pins.pieces[pin.image] < PIECES for name in sites):
                    await asyncio.sleep(5)
            await asyncio.sleep(5)
            assert {await ensure(federation.agents[name], pin) for name in sites} == {pin.image}

        federation.run(asyncio.sleep(30 + 4 * count))  # all sites learn of each other
        for name in cut:
            cluster.cut([name])
        federation.run(publish(context, "pin", lambda entries: with_pins(entries, "test", [pin], "all")))
        federation.run(reaches(names[1:2]))
        with pytest.raises(Busy, match="till"):
            federation.run(ensure(federation.agents[cut[0]], pin))
        cluster.crash_host(names[0])
        federation.run(reaches([name for name in names[1:] if name not in cut]))
        cluster.heal()
        federation.run(reaches(cut))
        sends = [cell.pins.sent_pieces[pin.image] / PIECES for cell in cluster.cells]
        assert max(sends) <= 10
        assert sum(sends) < 1.1 * count
        assert not cluster.simulation.failures
