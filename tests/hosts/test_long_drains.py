"""Commands that drain a host wait for long work on its VMs, and a cancel aborts their migrations."""

import asyncio

import pytest

from lucos.agent.catalog import answer
from lucos.api import requests
from lucos.common.clock import now_s
from lucos.common.errors import Refused
from lucos.control.context import Caller, Context, drop_event
from lucos.hosts.drain import IDLE_S
from support.cells.power_cluster import PowerCluster


async def migrating(power):
    return (await power.call(requests.Ps()))[0].migrating_to


async def with_large_vm(power):
    await power.launch("shop", "h3", durability="host")
    power.cluster.fleet.host("h3").domains["shop.a"].disk.written += 100 * 1024


@pytest.mark.parametrize("command", [requests.Drain("h3"), requests.HostPowerOff("h3")])
def test_a_drain_waits_for_a_checkpoint(command):
    async def story(power):
        await power.launch("shop", "h3", durability="host")
        began_s = now_s()
        checkpoint = asyncio.create_task(power.call(requests.Checkpoint("shop", memory=True)))
        await asyncio.sleep(10.0)
        drain = asyncio.create_task(power.call(command))
        assert (await checkpoint)[0].ok
        assert now_s() - began_s > 1.5 * IDLE_S
        await drain
        assert power.host_of("shop.a") not in ("", "h3")
        assert any("waiting for the checkpoint of shop.a" in text for text in power.progress)

    PowerCluster(save_mibps=1.0).run(story)


def test_a_drain_ends_when_its_host_is_undrained():
    async def story(power):
        await with_large_vm(power)
        drain = asyncio.create_task(power.call(requests.Drain("h3")))
        while not await migrating(power):
            await asyncio.sleep(0.5)
        await power.call(requests.Undrain("h3"))
        with pytest.raises(Refused, match="undrained meanwhile"):
            await drain

    PowerCluster().run(story)


def test_a_cancelled_power_off_aborts_its_migration():
    async def story(power):
        await with_large_vm(power)
        context = Context(power.agents["h1"], Caller.local(0), drop_event)
        command = asyncio.create_task(answer(context, requests.HostPowerOff("h3")))
        while not await migrating(power):
            await asyncio.sleep(0.5)
        context.cancellation.abort.set()
        await asyncio.wait([command])
        await power.until("h3", "on")
        assert (power.host_of("shop.a"), await migrating(power)) == ("h3", "")
        assert not (await power.row("h3")).draining

    PowerCluster().run(story)


@pytest.mark.parametrize("command", [requests.Pause("shop"), requests.Suspend("shop")])
def test_a_drain_names_a_vm_that_must_resume_first(command):
    async def story(power):
        await power.launch("shop", "h3", durability="host")
        await power.call(command)
        began_s, report = now_s(), await power.call(requests.Drain("h3"))
        assert now_s() - began_s < IDLE_S
        await power.call(requests.Resume(report.stuck["shop.a"].partition("luc resume ")[2]))
        assert not (await power.call(requests.Drain("h3"))).stuck

    PowerCluster().run(story)
