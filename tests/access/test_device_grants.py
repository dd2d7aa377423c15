"""The jobs of an owner take turns within the device quota, which they share with the owner's VMs."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from lucos.access.owners.device_grants import grant_devices
from lucos.agent.web.service import DeviceGranter
from lucos.api import requests as r
from lucos.common.errors import Refused
from lucos.model.events import EventKind
from support.web.owners import OwnedLuc, ve_file

slow = pytest.mark.slow
VM = r.Launch("mini", "vm", devices={"a100": 1})


@pytest.fixture
def luc(queue: OwnedLuc) -> OwnedLuc:
    for name in queue.luc.names:
        queue.luc.fleet.host(name).counted = {"device:a100": 4}
    queue.run(asyncio.sleep(10))
    for owner in ("anna", "bob"):
        queue.root(r.SetQuota(owner, -1, -1, -1, devices={"a100": 2}))
    return queue


def job(name: str, count: int = 1, keys: str = "") -> r.Submit:
    return r.Submit(
        files=(r.JobFile(ve_file(name, f"devices = {{ a100 = {count} }}\n[job]\ncpu_pct = 10\n{keys}")),)
    )


def running(luc: OwnedLuc) -> set[str]:
    async def rounds() -> None:
        for _ in range(3):
            await asyncio.sleep(5)
            for agent in luc.agents.values():
                await DeviceGranter(agent).step()
        await asyncio.sleep(5)

    luc.run(rounds())
    return {vm.partition(".")[0] for vm in luc.luc.fleet.running()}


def test_jobs_take_turns_and_delay_no_other_owner(luc: OwnedLuc) -> None:
    with pytest.raises(Refused, match="is 2 a100 devices, and large alone needs 3"):
        luc.anna(job("large", 3))
    luc.anna(job("a", keys="array = 4"))
    luc.bob(job("b"))
    assert running(luc) == {"a-1", "a-2", "b"}
    assert [row.why for row in luc.anna(r.Queue())][2:] == ["it waits for the device quota of anna"] * 2
    assert luc.anna(r.Quotas())[0].used_devices == {"a100": 2}
    with pytest.raises(Refused, match="is 2 a100 devices"):
        luc.anna(VM)
    luc.anna(r.Cancel("a-1"))
    luc.anna(r.Cancel("a-3"))
    assert running(luc) == {"a-2", "a-4", "b"}
    assert [row.name for row in luc.anna(r.Queue())] == ["a-2", "a-4"]


@slow
def test_a_large_job_is_passed_only_while_vms_are_in_its_way(luc: OwnedLuc) -> None:
    luc.anna(VM)
    luc.anna(r.Stop("vm"))
    for request in (job("large", 2), job("a"), job("b")):
        luc.anna(request)
    assert running(luc) == {"a"}
    luc.anna(r.Delete("vm"))
    assert running(luc) == {"a"}
    luc.anna(r.Cancel("a"))
    assert running(luc) == {"large"}


@slow
@pytest.mark.parametrize("lead_ms", range(-10, 50, 4))
def test_a_vm_and_two_leaders_race_for_the_last_device(luc: OwnedLuc, lead_ms: int) -> None:
    luc.root(r.SetQuota("anna", devices={"a100": 1}))
    luc.anna(job("a", keys="array = 2"))

    async def launch() -> None:
        await asyncio.sleep(max(-lead_ms, 0) / 1000)
        with suppress(Refused):
            await luc.call("anna", VM, "h2")

    async def grant(host: str) -> None:
        await asyncio.sleep(max(lead_ms, 0) / 1000)
        await grant_devices(luc.agents[host])

    async def race() -> None:
        await asyncio.gather(launch(), grant("h1"), grant("h2"))

    luc.run(race())
    assert running(luc) in ({"vm"}, {"a-1"})


@slow
def test_a_new_leader_keeps_the_quota(luc: OwnedLuc) -> None:
    luc.anna(job("a", keys="array = 4"))
    assert running(luc) == {"a-1", "a-2"}
    luc.luc.stop_agent("h1")
    luc.agent = luc.agents["h1"] = luc.agents["h2"]
    luc.run(asyncio.sleep(120))
    leaders = [it.subject for it in luc.luc.simulation.events if it.kind == EventKind.QUEUE_LEADER]
    assert (running(luc), "h2" in leaders) == ({"a-1", "a-2"}, True)
    luc.root(r.SetQuota("anna", devices={"a100": 3}))
    assert running(luc) == {"a-1", "a-2", "a-3"}


@slow
@pytest.mark.parametrize("change", [r.SetQuota("anna", devices={"a100": 0}), r.RemoveQuota("anna")])
def test_a_lowered_quota_takes_back_an_unused_grant(luc: OwnedLuc, change: r.Request[None]) -> None:
    for name in ("x", "y"):
        luc.root(r.Launch("mini", name, devices={"a100": 4}))
    luc.anna(job("a"))
    assert running(luc) == {"x", "y"}
    assert luc.anna(r.Quotas())[0].used_devices == {"a100": 1}
    luc.root(change)
    running(luc)
    luc.root(r.Delete("x"))
    luc.root(job("admins", 3))
    assert running(luc) == {"y", "admins"}


@slow
def test_a_job_takes_no_turn_before_its_dependencies_end(luc: OwnedLuc) -> None:
    luc.anna(job("first", 2, "priority = -1"))
    luc.anna(job("second", 2, 'after = ["first"]'))
    assert running(luc) == {"first"}
