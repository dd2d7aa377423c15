"""`luc host power` on simulated hosts, whose shutdowns are checked against invariant 14."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from lucos.actors.ports import Record, RegistryPut, RegistryReply
from lucos.api import requests
from lucos.api.answers import Status
from lucos.cluster.upgrade import package
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.control.context import drop_event
from lucos.control.power_states import POWER, SAVER
from lucos.disks.store.storage_hosts import StorageHosts
from lucos.images.blobs.intents import Intents
from lucos.images.stores.registry import RegistryStore
from lucos.model.vefile import VeFile
from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.doctor.checks.power import examine_power
from lucos.power import watch
from lucos.power.machine import LinuxMachine
from lucos.power.saving.controller import PowerSaver
from lucos.power.workflow import begin_off, begin_on, require_awake
from support.cells.power_cluster import PowerCluster


def simulated(*hosts, **options):
    def as_test(story):
        def test():
            PowerCluster(*hosts, **options).run(story)

        return test

    return as_test


async def alerts(power):
    return [each.alert.key for each in (await Alerter(power.agents["h1"])._poll()).troubles()]


@simulated()
async def test_a_cycle_moves_all_data_and_proves_that_the_host_wakes(power):
    await power.launch("runs", "h4")
    await power.launch("stopped", "h4", durability="host")
    await power.launch("moved", "h4")
    await power.call(requests.Migrate("moved.a", "h2"))
    await asyncio.sleep(30)
    for ve in ("runs", "stopped", "moved"):
        await power.call(requests.Checkpoint(ve))
    await power.call(requests.Stop("stopped"))
    with pytest.raises(Refused, match="has not proved"):
        await begin_off(power.agents["h1"], "h4", SAVER)

    assert (await power.off("h4")).startswith("h4 is off")
    assert "h4" not in power.agents
    assert "shutting down" in power.progress
    assert await alerts(power) == []
    for ve in ("runs", "stopped", "moved"):
        assert all(outcome.ok for outcome in await power.call(requests.Restore(ve, 1)))

    await power.on("h4", at="h3")
    row = await power.row("h4")
    assert (row.status, row.draining) == ("alive", False)
    assert (await power.status("h4")).proved
    power.settings["h4"] = "another address"
    assert not (await power.status("h4")).proved


@pytest.mark.slow
@simulated(3, overlay="full")
async def test_a_forgotten_host_still_sleeps_and_rejoins_when_switched_on_by_hand(power):
    assert "is shutting down" in await power.off("h3", at="h3")
    await asyncio.sleep(250)
    power.cluster.stop_agent("h1")
    power.cluster.start_agent("h1")
    await asyncio.sleep(20)
    assert "h3" not in [member.node for member in power.agents["h1"].members()]
    row = await power.row("h3")
    assert (row.status, row.site) == ("asleep", "s1")
    assert await alerts(power) == []
    assert [finding.status for finding in await examine_power(power.agents["h1"])] == [Status.OK]

    for request in (requests.Drain("h3"), requests.RestartHost("h3"), requests.AddPool("fast", "/fast")):
        with pytest.raises(Refused, match="h3 is asleep"):
            await power.call(request)

    power.press_button("h3")
    await power.until("h3", "on")
    assert not (await power.row("h3")).draining
    assert not (await power.status("h3")).proved
    assert power.record("h3").slept_s > 250


@simulated(8, voters=True)
async def test_status_says_why_each_host_stays_on(power):
    power.image_hosts = {"h1", "h6"}
    del power.settings["h7"]
    reasons = {row.node: row.stays_on for row in await power.call(requests.HostPowerStatus())}
    assert reasons["h1"] == ("is a member of the registry", "stores images")
    assert reasons["h6"] == ("stores images",)
    assert "no BMC" in reasons["h7"][0]
    assert reasons["h8"] == ()
    with pytest.raises(Refused, match="h2 stays on: it is a member of the registry"):
        await power.off("h2")
    with pytest.raises(UnknownObject):
        await power.off("h9")

    power.cluster.crash_host("h6")
    await asyncio.sleep(5)
    with pytest.raises(Refused, match="no answer from h6"):
        await power.off("h8")
    assert "was not asleep" in await power.on("h6")
    assert await alerts(power) == ["host-lost/h6"]


@simulated()
async def test_two_hosts_do_not_sleep_on_the_strength_of_each_other(power):
    await power.launch("one", "h1", 3000)
    await power.launch("two", "h2", 3000)
    results = await asyncio.gather(power.off("h3"), power.off("h4", at="h2"), return_exceptions=True)
    assert "is needed if h1 fails, for one.a" in str(results)
    assert len(power.agents) >= 3
    assert not any([(await power.row(host)).draining for host in power.agents])


@simulated(remote=("h3", "h4"))
async def test_a_site_keeps_a_neighbour_for_wake_on_lan(power):
    power.wake_on_lan.add("h4")
    await power.call(requests.Drain("h4"))
    assert "is shutting down" in await power.off("h4")
    with pytest.raises(Refused, match="last host of its site"):
        await power.off("h3")
    await power.on("h4")
    assert (await power.status("h4")).proved
    assert (await power.row("h4")).draining


@simulated()
async def test_power_on_aborts_a_stop(power):
    await power.launch("web", "h4", 3000)
    off = asyncio.create_task(power.off("h4"))
    await power.until("h4", "stopping")
    await power.on("h4", at="h2")
    with pytest.raises(Refused, match="h4 is on again"):
        await off
    assert not power.cluster.fleet.host("h4").turns
    assert not (await power.row("h4")).draining
    assert not (await power.status("h4")).proved


@simulated(3)
async def test_a_host_that_gets_a_duty_during_its_shutdown_is_woken(power):
    power.on_shutdown.append(power.image_hosts.add)
    with pytest.raises(Refused, match="h3 is on again: it stores images"):
        await power.off("h3")


@simulated(3)
async def test_a_command_that_needs_all_hosts_wakes_those_of_the_saver(power):
    await power.prove_all()
    await begin_off(power.agents["h1"], "h3", SAVER)
    await power.until("h3", "asleep")
    await require_awake(power.agents["h1"], ["h2", "h3"], "a pool changes", drop_event)
    assert (await power.row("h3")).status == "alive"


def test_hosts_that_a_command_needs_are_switched_on_in_groups(monkeypatch):
    monkeypatch.setattr("lucos.power.workflow.WAKES_MAX", 1)

    async def story(power):
        await power.prove_all()
        for host in ("h3", "h4"):
            await begin_off(power.agents["h1"], host, SAVER)
            await power.until(host, "asleep")
        waking = asyncio.create_task(require_awake(power.agents["h1"], ["h3", "h4"], "a test", drop_event))
        await power.until("h3", "waking")
        await asyncio.sleep(5)
        assert power.record("h4").state == "asleep"
        await waking
        assert power.record("h4").state == "on"

    PowerCluster(4).run(story)


@simulated(3)
async def test_a_rule_may_name_a_host_that_an_administrator_has_switched_off(power):
    await power.off("h3")
    power.agents["h1"].controllers.start(saver := PowerSaver(power.agents["h1"]))
    await saver.step()
    text = '[ve]\nname = "web"\nimage = "mini"\n[[vm]]\nname = "a"\n'
    await power.call(requests.Run(file=VeFile(text + '[constraints]\nplasma = "fence(a, {@h2, @h3});"\n')))
    assert power.host_of("web.a") == "h2"
    with pytest.raises(Refused, match="h3 is switched off"):
        await power.call(requests.Migrate("web.a", "h3"))


@simulated(3)
async def test_a_host_that_dies_during_its_drain_does_not_wake_for_ever(power):
    await begin_off(power.agents["h1"], "h3", "root")
    power.cluster.crash_host("h3")
    await begin_on(power.agents["h1"], "h3", SAVER)
    await power.until("h3", "wake-failed")
    assert "host-lost/h3" in await alerts(power)


@simulated(3)
async def test_an_automatic_wake_succeeds_when_a_silent_bmc_returns(power):
    await power.off("h3")
    power.silent.add("h3")
    await begin_on(power.agents["h1"], "h3", SAVER)
    await power.until("h3", "wake-failed")
    power.silent.clear()
    await power.until("h3", "on")


@simulated()
async def test_a_vm_that_cannot_fail_over_anyway_keeps_no_host_on(power):
    text = '[ve]\nname = "web"\nimage = "mini"\n[reliability]\nrestart = "on-failure"\n[[vm]]\nname = "a"\n'
    await power.call(requests.Run(file=VeFile(text + '[constraints]\nplasma = "fence(a, {@h2});"\n')))
    assert (await power.status("h4")).stays_on == ()
    assert "is needed for web.a" in (await power.status("h2")).stays_on[0]


def test_a_real_host_finds_image_hosts_and_writers_and_never_stops_a_lab(monkeypatch):
    commands = []
    monkeypatch.setattr(package, "run", lambda *words: commands.append(words))
    cluster = PowerCluster(3)

    class Connection:
        def answer(self, request, _deadline_s):
            if isinstance(request, RegistryPut):
                cluster.cluster.registry.records[request.key] = Record(request.key, request.value, 1)
            return RegistryReply(0, True, ())

        def close(self):
            pass

    with closing(RegistryStore("records", Connection)) as store:
        StorageHosts(store, "h2", None).join("192.0.2.2:7415")

        async def story(power):
            machine = LinuxMachine(power.agents["h1"])
            assert await machine.duties() == {"h2": ["stores images"]}
            with Intents(store, "h3").held():
                assert "unfinished write" in await machine.work("h3")
                assert not await machine.work("h2")
            assert "service of the package" in await machine.obstacle()
            with pytest.raises(Refused):
                await machine.shut_down()

        cluster.run(story)
    assert not commands


@pytest.mark.parametrize(("hosts", "needed"), [(2, True), (3, False)])
def test_a_floating_ip_keeps_a_spare_host(monkeypatch, hosts, needed):
    monkeypatch.setattr("lucos.power.machine.is_packaged", lambda: True)
    monkeypatch.setattr("lucos.power.machine.shares_images", lambda _: True)
    text = '[ve]\nname = "web"\nimage = "mini"\n[[vm]]\nname = "a"\n'

    async def story(power):
        port = '[[publish]]\nport = 443\nto = "a"\naddress = "192.0.2.9"\n'
        await power.call(requests.Run(file=VeFile(text + port)))
        assert ("floating IP 192.0.2.9" in await LinuxMachine(power.agents["h2"]).obstacle()) == needed

    PowerCluster(hosts).run(story)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("fault", "text"),
    [("wrong_password", "refuses the password"), ("silent", "does not answer"), ("broken", "BMC says on")],
)
def test_a_failed_wake_raises_an_alert_until_the_host_is_back(fault, text):
    async def story(power):
        await power.prove_all()
        await power.off("h3")
        getattr(power, fault).update(("h2", "h3"))
        with pytest.raises(OperationFailed, match=f"h3 did not wake: .*{text}"):
            await power.on("h3")
        assert await alerts(power) == ["wake-failed/h3"]
        assert [finding.status for finding in await examine_power(power.agents["h1"])] == [Status.ERROR]
        assert power.failed_logins["h3"] <= 1
        if fault != "broken":
            with pytest.raises(LucError, match=text):
                await power.off("h2")
            assert power.record("h2").state == "on"
        power.cluster.repair_host("h3")
        await power.until("h3", "on")
        assert await alerts(power) == []
        assert not (await power.status("h3")).proved

    PowerCluster(3).run(story)


def test_a_wake_is_proved_although_its_record_changes_during_the_bmc_call(monkeypatch):
    async def overtaken(agent, host, site, *, switch_on):
        await POWER.update(agent, host, lambda now: now.failed(0.0, "silent").waking(1.0, "anna", ""))
        monkeypatch.undo()
        return await watch.use_switch(agent, host, site, switch_on=switch_on)

    async def story(power):
        await power.off("h3")
        monkeypatch.setattr(watch, "use_switch", overtaken)
        await power.on("h3")
        assert (await power.status("h3")).proved

    PowerCluster(3).run(story)
