"""Commands for a VM that neither host reports, because its migration switches over."""

import asyncio

from lucos.api import requests
from lucos.model.vefile import VeFile
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "web"\ncount = 2\nmemory_mib = 64\n'


def test_a_command_reaches_every_vm_at_any_moment_of_a_migration():
    cluster = SimulatedCluster.small(1, 2, sites=2)
    cluster.settle()
    source, destination = cluster.names
    # The destination's own snapshot is older than that of the distant source.
    agent = SimulatedAgent(cluster, destination)

    async def story():
        await agent.call(requests.Run(file=VeFile(SHOP)))
        await agent.call(requests.Migrate("shop.web1", source))
        migration, commands = asyncio.create_task(agent.call(requests.Migrate("shop.web1", destination))), []
        while not migration.done():
            commands.append(asyncio.create_task(agent.call(requests.Workload("shop", "idle"))))
            await asyncio.sleep(0.004)
        assert migration.result().ok
        return await asyncio.gather(*commands)

    results = {tuple((each.vm, each.error) for each in outcomes) for outcomes in agent.run(story())}
    assert results == {(("shop.web1", ""), ("shop.web2", ""))}
