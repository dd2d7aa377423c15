"""Hosts go off and on while a fault strikes at each step in turn."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from random import Random

import pytest

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.power import departure
from support.cells.power_cluster import PowerCluster

pytestmark = pytest.mark.slow

SLEEPERS = ("h6", "h7", "h8")
STEPS = {
    "draining": lambda record: record.state == "stopping",
    "recorded": lambda record: record.state == "asleep",
    "off": lambda record: record.off,
    "asked": lambda record: record.state == "waking",
    "booting": lambda record: record.signalled,
}


async def cycle(power, host, at, pause_s):
    with suppress(LucError):
        await power.off(host, at)
    await asyncio.sleep(pause_s)
    with suppress(LucError):
        await power.on(host, at if at in power.agents else min(power.agents))


async def strike(power, random, host, asker, step):
    with suppress(TimeoutError):
        async with asyncio.timeout(120):
            while not ((record := power.record(host)) and STEPS[step](record)):
                await asyncio.sleep(0.2)
    await asyncio.sleep(random.choice((0.0, 5.0, 35.0)) * random.random())
    cluster, victim = power.cluster, random.choice((host, host, asker, "h1"))
    faults = {
        "power cut": (cluster.crash_host, cluster.repair_host),
        "agent crash": (lambda name: cluster.simulation.nodes[name].crash(), cluster.start_agent),
        "partition": (lambda name: cluster.cut([name]), lambda _: cluster.heal()),
        "silent BMC": (lambda _: power.silent.add(host), lambda _: power.silent.clear()),
    }
    begin, end = faults[fault := random.choice([*faults])]
    print(f"{cluster.simulation.now_s:.0f} s: {host} {step}: {fault} at {victim}")
    begin(victim)
    await asyncio.sleep(random.choice((2, 20, 100)))
    end(victim)


async def history(seed, power):
    random = Random(seed)
    for host in SLEEPERS:
        await power.launch(f"ve-{host}", host)
    await asyncio.sleep(30)
    for host in SLEEPERS:
        await power.call(requests.Checkpoint(f"ve-{host}"))
    for step in random.sample([*STEPS], len(STEPS)):
        (host, other), asker = random.sample(SLEEPERS, 2), random.choice(("h1", "h3"))
        with suppress(LucError):
            await power.call(requests.Migrate(f"ve-{host}.a", host))
        await asyncio.gather(
            cycle(power, host, asker, random.choice((1, 30))),
            cycle(power, other, "h2", 1),
            strike(power, random, host, asker, step),
        )
        await asyncio.sleep(30)
        while any(record and record.is_changing for record in map(power.record, SLEEPERS)):
            await asyncio.sleep(5)
        for each in SLEEPERS:
            await power.on(each)
        rows = await power.call(requests.Nodes())
        assert {(row.status, row.draining) for row in rows} == {("alive", False)}
        assert not power.cluster.cells[0].storage.disks.leaving
    assert any(record and record.proof for record in map(power.record, SLEEPERS))
    assert [row.state for row in await power.call(requests.Ps())] == ["running"] * len(SLEEPERS)
    for host in SLEEPERS:
        assert all(outcome.ok for outcome in await power.call(requests.Restore(f"ve-{host}", 1)))


def test_power_history(power_seed):
    PowerCluster(8, seed=power_seed, voters=True).run(partial(history, power_seed))


def test_the_invariant_finds_a_replica_that_was_left_behind(monkeypatch):
    monkeypatch.setattr(departure, "hand_replicas_over", lambda *_: asyncio.sleep(0))
    monkeypatch.setattr(departure, "remaining_data", lambda *_: iter(()))

    async def story(power):
        await power.launch("web", "h1")
        await asyncio.sleep(30)
        (replica,) = power.cluster.cells[0].storage.store.replicas.values()
        power.agents[replica.host.name].mark_leaving = lambda _: None
        await power.off(replica.host.name)

    with pytest.raises(AssertionError, match="shuts down with the replica"):
        PowerCluster().run(story)
