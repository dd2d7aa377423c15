"""From the hosts' history files to the estimate."""

import asyncio

import msgspec
import pytest

from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import Refused
from lucos.control.config import EnergyConfig
from lucos.monitoring.energy.meter import EnergyMeter
from lucos.monitoring.overview.history import OF_HOST, History, Load
from lucos.monitoring.overview.recorder import Recorder
from lucos.simulator.sleep.saving_estimate import estimate
from support.cells.power_cluster import PowerCluster


def history_of(folder, demands_pct, memory_mib=1024, hosts=7):
    """Five voters and some more hosts, each with these hourly demands. A sleeping host saves 100 W."""
    found = []

    async def story(cluster):
        history = History()
        for age_h, pct in enumerate([*reversed(demands_pct), 0], 1):
            history.add(OF_HOST, unix_s() - age_h * 3600, Load(pct, pct, 800, memory_mib, 4096))
        for host, agent in cluster.agents.items():
            (folder / host).write_bytes(msgspec.msgpack.encode(history.rings))
            meter = EnergyMeter(agent, host, EnergyConfig((110, 200)))
            agent.controllers.start(meter, Recorder(agent, folder / host, lambda: False))
        await asyncio.sleep(10)
        found.append(await cluster.call(requests.EnergyHistory()))

    PowerCluster(hosts, voters=True).run(story)
    return found[0]


def test_idle_hosts_save_their_idle_power_and_voters_stay_on(tmp_path):
    found = estimate(history_of(tmp_path, [80] * 3))
    assert found.always_on_kwh == pytest.approx(7 * 3 * 0.119)
    assert 0.4 < found.saved_kwh < 0.6
    text = "\n".join(found.lines())
    assert "3 hours of 7 hosts; less than a week" in text
    assert "model (not measured)" in text
    assert "can never sleep:\n  h1, h2, h3, h4, h5: is a member of the registry" in text
    assert "h6, h7: has not proved that it wakes" in text


@pytest.mark.slow
@pytest.mark.parametrize(("cpu_pct", "memory_mib", "hosts"), [(700, 1024, 7), (80, 3600, 7), (0, 0, 5)])
def test_a_busy_full_or_small_cluster_saves_nothing(tmp_path, cpu_pct, memory_mib, hosts):
    assert estimate(history_of(tmp_path, [cpu_pct] * 2, memory_mib, hosts)).saved_kwh == 0


@pytest.mark.slow
def test_hosts_sleep_only_at_night(tmp_path):
    found = estimate(history_of(tmp_path, ([80] * 12 + [640] * 12) * 2))
    assert found.shutdowns == 4
    assert 4.2 < found.saved_kwh < 5


def test_no_history_gives_no_estimate(tmp_path):
    with pytest.raises(Refused, match="less than an hour"):
        estimate(history_of(tmp_path, []))
