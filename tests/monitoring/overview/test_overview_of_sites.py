"""The overview and its lists, for all autonomous sites."""

import asyncio
from contextlib import closing

import pytest

from lucos.api import requests
from lucos.api.answers import NodeRow, VmRow
from lucos.common.clock import now_s
from lucos.control.federation.summary import Fault, State, Summary
from lucos.model import Resources
from lucos.monitoring.overview.census import Census, Owner
from lucos.monitoring.overview.other_sites import Stored
from lucos.monitoring.overview.summary import Summary as Overview
from lucos.simulator import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.sites.exchange import contact, query_of


@pytest.mark.parametrize("shops", [2, pytest.param(39, marks=pytest.mark.slow)])
def test_the_overview_counts_all_sites_without_asking_them(shops):
    names = ["hq", *(f"shop{number}" for number in range(1, shops + 1))]
    cut = names[1::10]
    hosts = (HostPlan(f"h{i}", site, Resources(800.0, 4096.0)) for i, site in enumerate(names))
    platform = Platform(
        tuple(SitePlan(site, autonomous=True) for site in names), tuple(hosts), registry="voters"
    )

    async def story(world):
        hq = world.agents["h0"]

        async def exchange(sites):
            await asyncio.gather(*(contact(hq, hq.sites, it, query_of(hq.sites, fresh=True)) for it in sites))

        await asyncio.gather(*(it.call(requests.Launch("mini", "till")) for it in world.agents.values()))
        await asyncio.sleep(2)
        await exchange(names[1:])
        world.wan.one_way |= {pair for site in cut for pair in (("hq", site), (site, "hq"))}
        await exchange(cut)
        began_s = now_s()
        seen = await hq.call(requests.Overview(all_sites=True))
        assert seen.complete
        assert now_s() - began_s < 3  # simulated time
        assert (seen.totals.hosts, seen.totals.vms, seen.ves) == (len(names),) * 3
        assert seen.totals.hosts_down == len(cut)
        assert [it.name for it in seen.other_sites if it.state == "unreachable"] == cut
        assert seen.concerns[0].subject == ("shop1" if len(cut) == 1 else f"{len(cut)} sites")
        listed = await hq.call(requests.VmWindow(site="hq,shop1", all_sites=True))
        assert [(row.id, row.node) for row in listed.rows] == [
            ("till.till", "h0"),
            ("shop1/till.till", "shop1/h1"),
        ]
        assert len(await hq.call(requests.SiteVes(cached=True))) == shops
        assert (await hq.call(requests.Overview())).totals.hosts == 1
        await hq.overview.close()

    with closing(Federation(SimulatedCluster(1, platform, overlay="oracle"))) as federation:
        federation.run(story(federation))


def test_an_owner_sees_only_the_vms_of_the_own_account():
    owners = {"wiki": "anna", "old": "anna", "till": "bob"}
    vms = (VmRow(f"{ve}.a", ve, "lost", "", 1, 64, 0, 0, "mini", "", owner=it) for ve, it in owners.items())
    summary = Summary(
        hosts=(NodeRow("h1", "hq", "alive", ""),),
        vms=tuple(vms),
        accounts={"wiki": 2.0, "old": 1.0, "till": 2.0},
        faults=(Fault("vm-down", "till.a", "till.a is down", "", 0),),
    )
    stored = Stored("hq", {"lyon": State(summary, 1.0), "nice": State(failed_s=1.0)})
    anna = Overview(Census(), Owner("anna", {}, frozenset({("anna", 2.0)})), stored)
    assert [row.id for row in anna.vms] == [it.subject for it in anna.concerns] == ["lyon/wiki.a"]
    assert not anna.hosts
    admin = Overview(Census(), None, stored)
    assert [it.text for it in admin.concerns] == ["has never answered", "till.a is down"]
    assert [(row.name, row.site) for row in admin.hosts] == [("lyon/h1", "lyon")]
