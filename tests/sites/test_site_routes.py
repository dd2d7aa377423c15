"""The choice of relays, alone and in simulated sites whose routers change."""

import asyncio
from collections import Counter
from contextlib import closing

import pytest

from lucos.common.errors import Refused, Unreachable
from lucos.control.federation import routes
from lucos.control.federation.directory import Cell
from lucos.control.federation.router import LINGER_S
from lucos.control.federation.routes import Reach
from lucos.model import Resources
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites.liveness import PROBE, check_silent

OFFICE = Cell("hq", 0, (), "", ("a", "b", "c"))
SHOPS = {f"shop{n}": Cell(f"shop{n}", n, (), "", (), hidden=True) for n in range(1, 200)}


def test_200_shops_spread_over_the_office_and_rarely_visit_each_other():
    cells, load = {"hq": OFFICE, **SHOPS}, Counter()
    for shop in SHOPS:
        relays = routes.candidates(routes.relay_sites(cells, "hq", shop), shop, shop, ())
        load.update(routes.wanted(relays, (), relays[:1]))
    assert load.total() == 2 * len(SHOPS)
    assert max(load.values()) < 150
    rounds = [[name for name in cells if routes.is_visit_due(cells, "shop1", name, n)] for n in range(40)]
    assert all("hq" in visited and len(visited) <= 6 for visited in rounds)
    assert {name for visited in rounds for name in visited} == cells.keys()


def test_only_the_primary_hides_or_exposes_a_site():
    others = ["hq", "shop2"]
    assert not routes.after_probe(OFFICE, ["shop2"], "hq", "shop2", Reach.NAT).hidden
    assert routes.after_probe(SHOPS["shop1"], others, "hq", "shop2", Reach.DIRECT).hidden
    assert not routes.after_probe(SHOPS["shop1"], others, "hq", "hq", Reach.DIRECT).relayed


@pytest.fixture
def world():
    hosts = {"h1": "hq", "h2": "hq", "h3": "hq", "h4": "lyon", "h5": "shop"}
    platform = Platform(
        tuple(SitePlan(site, autonomous=True) for site in ("hq", "lyon", "shop")),
        tuple(HostPlan(host, site, Resources(800.0, 4096.0)) for host, site in hosts.items()),
        between_rtt_ms=80.0,
        registry="voters",
    )
    cluster = SimulatedCluster(1, platform, overlay="oracle")
    with closing(Federation(cluster, hidden=["shop"])) as federation:
        yield federation


def failed_calls(world, after_s):
    async def fails(sites, target):
        try:
            await (await sites.open(target, "exchange")).close()
        except Unreachable:
            return True
        return False

    world.run(asyncio.sleep(after_s))
    hosts = [agent.sites for agent in world.agents.values()]
    return {(host.name, cell) for host in hosts for cell in host.others if world.run(fails(host, cell))}


def relays_of(world, host):
    return sorted(relay.site for relay in world.agents[host].sites.relays.attached)


@pytest.mark.slow
@pytest.mark.parametrize(("host", "target"), [("h1", "shop"), ("h5", "hq")])
def test_a_stream_survives_new_addresses_and_ends_in_a_long_cut(world, host, target):
    ended = []

    async def echo(_peer, stream):
        try:
            while data := await stream.read():
                await stream.write(data)
        finally:
            ended.append(True)

    async def story():
        await asyncio.sleep(10)
        stream = await world.agents[host].sites.open(target, "echo", resumable=True)
        await asyncio.sleep(1)
        for offline_s in (0, 120):
            world.wan.reset_router("shop")
            world.wan.one_way = {("shop", "hq"), ("shop", "lyon")}
            await stream.write(b"%d" % offline_s)
            await asyncio.sleep(offline_s)
            world.wan.one_way = set()
            assert await stream.read() == b"%d" % offline_s
        await asyncio.sleep(400)
        assert not ended
        world.wan.one_way = {("shop", "hq"), ("shop", "lyon")}
        with pytest.raises(Unreachable, match="the connection was lost"):
            await stream.read()
        await asyncio.sleep(20)
        assert ended

    for agent in world.agents.values():
        agent.sites.serve("echo", echo)
    world.run(story())


@pytest.mark.slow
def test_relays_follow_a_replaced_router(world):
    assert not failed_calls(world, 10)
    assert (relays_of(world, "h5"), relays_of(world, "h4")) == (["hq", "lyon"], [])
    world.wan.reset_router("shop")
    assert not failed_calls(world, 0)

    world.wan.hidden.add("lyon")
    assert not failed_calls(world, 60)
    assert relays_of(world, "h5") == relays_of(world, "h4") == ["hq", "hq"]
    assert not world.agents["h2"].sites.cells["lyon"].addresses

    world.wan.hidden.clear()
    for _ in range(20):
        assert not failed_calls(world, 20)
    assert not failed_calls(world, LINGER_S)
    assert relays_of(world, "h5") == relays_of(world, "h4") == []


@pytest.mark.slow
def test_relays_follow_firewall_rules_in_either_direction(world):
    for rule in (("hq", "lyon"), ("lyon", "hq"), ("shop", "lyon"), ("shop", "hq")):
        world.wan.firewalled = {rule}
        assert not failed_calls(world, 90), rule
    world.wan.firewalled, world.wan.one_way = set(), {("hq", "shop")}
    assert failed_calls(world, 90) == {("hq", "shop")}


@pytest.mark.slow
def test_a_site_is_lost_only_if_no_host_hears_it_and_its_relays_work(world):
    world.run(asyncio.sleep(30))
    world.wan.one_way = {("hq", "shop"), ("lyon", "shop"), ("shop", "lyon")}
    world.run(asyncio.sleep(200))
    for host in ("h1", "h2", "h3", "h4"):
        with pytest.raises(Refused, match="shop answers hq, or has called"):
            world.run(check_silent(world.agents[host], "shop"))
    world.wan.one_way = set()
    world.wan.hidden.add("lyon")
    world.run(asyncio.sleep(90))
    (cluster := world.agents["h1"].luc).crash_host("h5")
    world.run(asyncio.sleep(90))
    assert world.run(check_silent(world.agents["h4"], "shop"))
    for host in ("h1", "h2", "h3"):
        cluster.crash_host(host)
    with pytest.raises(Refused, match="nothing shows that shop is off"):
        world.run(check_silent(world.agents["h4"], "shop"))


@pytest.mark.slow
@pytest.mark.parametrize(("relays", "survivor"), [(["h4"], "h2"), (["h1", "h2", "h3"], "h4")])
def test_a_shop_that_is_lost_with_one_of_its_relays_counts_as_lost(world, relays, survivor):
    world.run(asyncio.sleep(30))
    for host in (*relays, "h5"):
        world.agents[survivor].luc.crash_host(host)
    world.run(asyncio.sleep(90))
    assert world.run(check_silent(world.agents[survivor], "shop")) is False


@pytest.mark.slow
def test_a_shop_that_returns_while_other_sites_are_asked_is_not_lost(world):
    async def answer_late(_peer, _site):
        await asyncio.sleep(15)
        world.wan.one_way = set()
        await asyncio.sleep(12)
        return False

    world.run(asyncio.sleep(30))
    world.wan.one_way = {("shop", "hq"), ("shop", "lyon")}
    world.run(asyncio.sleep(90))
    world.agents["h4"].sites.answer(PROBE, str, answer_late)
    with pytest.raises(Refused, match="shop answers hq"):
        world.run(check_silent(world.agents["h1"], "shop"))
