"""Upgrades and renewals reach the sleeping hosts of a simulated cluster, through the power workflow."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.cluster import pki
from lucos.cluster.renewal import plan
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.errors import Refused
from lucos.control.config import EnergyConfig, Security
from lucos.control.maintenance import LOCK, reboot_holder
from lucos.control.power_states import POWER
from lucos.control.roster import NAMES, named
from lucos.monitoring.energy.meter import EnergyMeter
from lucos.power.upkeep import SLEEP_MAX_S
from lucos.power.upkeep_waker import LINGER_S, UpkeepWaker
from support.cells.power_cluster import PowerCluster


class Cluster(PowerCluster):
    """Three hosts with real key files."""

    def __init__(self, folder):
        super().__init__(3)
        self.folder, self.security = folder, {}
        self.on_start.append(self._start)
        ca, keyring = pki.create_authority(folder)[0], pki.create_keyring(folder / "keyring")
        for name in self.cluster.names:
            pair = pki.issue_certificate(folder, name, ["192.0.2.1"])
            self.security[name] = Security(*map(str, (ca, *pair, shutil.copy(keyring, folder / name))))

    def _start(self, agent):
        agent.use_key_files(self.security[agent.node], lambda *_: None)
        meter = EnergyMeter(agent, agent.node, EnergyConfig((110, 200)))
        agent.controllers.start(UpkeepWaker(agent), agent.services[Renewer], meter)

    def keys(self, name):
        return KeyFiles(self.security[name])

    def run(self, story):
        """Run `story(agent of h1)` once h3 is off."""

        async def whole(_):
            for name in self.agents:
                await self.register(name)
            await asyncio.sleep(5)
            await self.off("h3")
            await story(self.agents["h1"])

        super().run(whole)

    async def register(self, name):
        own = self.keys(name).certificate()
        await NAMES.update(self.agents["h1"], name, lambda _: named(own.public_key(), "192.0.2.1", own))


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path)


def test_an_upgrade_wakes_hosts_and_keeps_them_on_but_a_reboot_does_not(cluster):
    async def story(agent):
        await LOCK.lease(reboot_holder("h1", "h2", "1"), 30).acquire(agent, create=b"")
        await asyncio.sleep(60)
        assert cluster.record("h3").state == "asleep"
        await agent.call(requests.LeadUpgrade(600))
        await cluster.until("h3", "on")
        with pytest.raises(Refused, match="upgrade runs on h1"):
            await agent.call(requests.HostPowerOff("h3"))

    cluster.run(story)


@pytest.mark.slow
@pytest.mark.parametrize("wanted_on", [False, True])
def test_a_rotation_wakes_a_host_which_then_follows_the_administrators_last_word(cluster, wanted_on):
    async def story(agent):
        old = cluster.keys("h3").keyring()
        await agent.services[Renewer].ask(authority=False)
        await cluster.until("h3", "on")
        assert (await cluster.row("h3")).draining
        if wanted_on:
            await agent.call(requests.HostPowerOn("h3"))
        await asyncio.sleep(LINGER_S + 200)
        assert cluster.record("h3").state == ("on" if wanted_on else "asleep")
        assert cluster.keys("h3").keyring() == cluster.keys("h1").keyring()
        assert old.keys().isdisjoint(cluster.keys("h3").keyring())
        if not wanted_on:
            await cluster.on("h3")
        assert not (await cluster.row("h3")).draining

    cluster.run(story)


@pytest.mark.slow
def test_a_long_sleep_is_interrupted_to_renew_the_certificate(cluster, monkeypatch):
    async def story(agent):
        for file in ("h3.pem", "h3.key"):
            (cluster.folder / file).unlink()
        with monkeypatch.context() as aged:
            aged.setattr(pki, "HOST_DAYS", 100)
            pki.issue_certificate(cluster.folder, "h3", ["192.0.2.1"])
        old = cluster.keys("h3").certificate()
        await cluster.register("h3")
        await POWER.update(agent, "h3", lambda it: replace(it, since_s=it.since_s - SLEEP_MAX_S))
        await cluster.until("h3", "on")
        await cluster.until("h3", "asleep")
        assert (cluster.keys("h3").certificate().not_valid_after_utc - old.not_valid_after_utc).days > 1000

    cluster.run(story)


def test_a_host_whose_certificate_could_expire_stays_on(tmp_path, monkeypatch):
    monkeypatch.setattr(pki, "HOST_DAYS", 100)
    monkeypatch.setattr(plan, "CERTIFICATE_LEFT_S", 0)
    with pytest.raises(Refused, match="certificate"):
        Cluster(tmp_path).run(None)


def test_sleep_is_counted_once_and_is_no_concern(cluster):
    async def story(agent):
        await POWER.update(agent, "h3", lambda it: replace(it, since_s=it.since_s - 36_000))
        asleep = (await agent.call(requests.Energy()))[2]
        overview = await agent.call(requests.Overview())
        assert (overview.totals.hosts_asleep, overview.totals.hosts_down, overview.concerns) == (1, 0, [])
        await agent.call(requests.HostPowerOn("h3"))
        await asyncio.sleep(10)
        awake = (await agent.call(requests.Energy()))[2]
        assert [(row.status, row.power.watts) for row in (asleep, awake)] == [("asleep", 10), ("alive", 110)]
        assert [asleep.saved_kwh, awake.saved_kwh] == pytest.approx([1, 1], rel=0.01)

    cluster.run(story)
