"""The energy meter of a simulated host, as operations show it."""

import asyncio
from types import SimpleNamespace

import pytest

from lucos.api import requests
from lucos.common.errors import Refused, Unreachable
from lucos.control.config import EnergyConfig
from lucos.model.energy import PowerDraw
from lucos.monitoring.energy.accounts import Fit
from lucos.monitoring.energy.meter import EnergyMeter
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent


@pytest.fixture
def agent():
    luc = SimulatedCluster.small(1, 1)
    luc.settle()
    return SimulatedAgent(luc, "h1")


async def metered(agent, time_s, *sensors):
    agent.controllers.start(meter := EnergyMeter(agent, "h1", EnergyConfig((120, 300)), *sensors))
    await asyncio.sleep(time_s + 10)
    await meter.close()
    (row,) = await agent.call(requests.Energy())
    return row


@pytest.mark.parametrize(
    ("bmc", "rapl", "watts", "source", "bmc_calls"),
    [
        (250, 90, 250, "bmc", 13),
        (0, 90, 90, "rapl", 2),
        (Unreachable("silent"), 90, 90, "rapl", 2),
        (Refused("wrong password"), None, 120, "model", 2),
    ],
)
def test_the_best_source_is_used_and_named(agent, bmc, rapl, watts, source, bmc_calls):
    calls = []

    async def read_bmc():
        calls.append(bmc)
        if isinstance(bmc, Exception):
            raise bmc
        return bmc

    async def story():
        return await metered(agent, 360, read_bmc, SimpleNamespace(watts=lambda _: rapl)), await agent.call(
            requests.Metrics()
        )

    row, metrics = agent.run(story())
    assert row.power == row.idle == PowerDraw(watts, source)
    assert row.used_kwh == {source: pytest.approx(watts / 10_000, rel=0.01)}
    assert f'luc_host_power_watts{{source="{source}"}} {watts}\n' in metrics
    assert len(calls) == bmc_calls


def test_the_account_survives_a_restart_during_a_registry_outage(agent):
    async def story():
        await metered(agent, 120)
        agent.luc.registry.unavailable = True
        asyncio.get_running_loop().call_later(80, setattr, agent.luc.registry, "unavailable", False)
        return await metered(agent, 180)

    assert agent.run(story()).used_kwh == {"model": pytest.approx(0.01, rel=0.06)}


def test_idle_power_is_derived_from_readings_under_load():
    assert Fit().add(0.4, 280).add(0.8, 360).curve((100, 300)) == pytest.approx((200, 400))
    assert Fit().add(0.5, 400).curve((100, 300)) == pytest.approx((200, 600))
    assert Fit().add(0.4, 100).add(0.6, 700).curve((100, 300)) == pytest.approx((200, 600))
