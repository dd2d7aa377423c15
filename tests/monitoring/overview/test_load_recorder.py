"""The controller that records a host's load history."""

import asyncio
from functools import partial

from lucos.common.clock import unix_s
from lucos.monitoring.overview.history import OF_HOST
from lucos.monitoring.overview.messages import LOADS, AskLoads
from lucos.monitoring.overview.recorder import Recorder
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent


def test_a_hosts_load_history_needs_no_web_ui_and_survives_restarts(tmp_path):
    luc = SimulatedCluster.small(1, 1)
    luc.settle()
    agent = SimulatedAgent(luc, "h1")

    async def run_agent(until_s, *, enabled):
        agent.controllers.start(recorder := Recorder(agent, tmp_path / "loads", lambda: enabled))
        await asyncio.sleep(120)
        loads = await agent.runtime.ask(LOADS, partial(AskLoads, vm=OF_HOST, span="hour", until_s=until_s), 5)
        await recorder.close()
        return loads.steps

    async def story():
        until_s = unix_s() + 60
        recorded = await run_agent(until_s, enabled=False)
        assert any(recorded)
        assert await run_agent(until_s, enabled=False) == recorded
        assert await run_agent(until_s, enabled=True) == recorded

    agent.run(story())
