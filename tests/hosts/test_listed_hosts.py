"""`luc host ls` lists the members that gossip does not know."""

from __future__ import annotations

import pytest

from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.control.roster import JOINING_S, NAMES, Named, Progress, forgotten
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent


@pytest.mark.parametrize("has_started", [True, False])
def test_a_silent_host_is_dead_from_the_end_of_its_join_until_its_removal(has_started):
    cluster = SimulatedCluster.small(1, 2)
    cluster.settle()
    agent = SimulatedAgent(cluster, "h1")

    async def dead():
        names = [row.name for row in await agent.call(requests.Nodes()) if row.status == "dead"]
        assert names == [host.node for host in forgotten(await NAMES.records(agent), cluster.names)]
        return names

    async def story():
        await agent.roster.claim("h3", Named("key", "192.0.2.3", admitted_s=unix_s()))
        await agent.roster.hold("h3", Named("key", "192.0.2.3"))
        assert await dead() == []
        later = {"progress": Progress()} if has_started else {"admitted_s": unix_s() - 2 * JOINING_S}
        await agent.roster.report("h3", Named("key", "192.0.2.3", **later))
        assert await dead() == ["h3"]
        await agent.roster.remove("h3", "h1", unix_s())
        assert await dead() == []

    agent.run(story())
