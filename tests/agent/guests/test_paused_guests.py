"""A command for a guest that a checkpoint has paused."""

from functools import partial

from lucos.actors import address
from lucos.actors.ports import Hold
from lucos.agent.catalog import answer
from lucos.api import requests
from lucos.control.context import Caller, Context
from lucos.model.vefile import VeFile
from lucos.resources.messages import HOST
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "web"\n'


def test_the_command_waits_beyond_its_timeout_and_says_why():
    cluster, events = SimulatedCluster.small(1, 1), []
    cluster.settle()
    agent = SimulatedAgent(cluster, "h1")
    hold = partial(Hold, vm="shop.web", hold=7, for_s=50.0, still=True)

    async def emit(event):
        events.append(event.text)

    async def story():
        await agent.call(requests.Run(file=VeFile(SHOP)))
        assert (await agent.runtime.ask(address("h1", HOST), hold, 5.0)).ok
        return await answer(Context(agent, Caller.local(0), emit), requests.Exec("shop.web", "true", 10.0))

    (ran,) = agent.run(story())
    assert (ran.code, ran.error) == (0, "")
    assert events == ["waiting: shop.web is paused: checkpoint is under way"]
