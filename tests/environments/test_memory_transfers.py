"""While memory is saved or loaded for minutes, VMs can be killed, and crashed VMs restart."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, Evacuate, RestoreVe, SwitchVe
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Constraint, Resources, Restart
from lucos.overlay import MembershipSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from support.asking import Client

DB, WEB, PASS_S = "shop.db", "shop.web", 80
SUSPEND, RESUME = (partial(SwitchVe, ve="shop", event=event) for event in ("suspend", "resume"))
CHECKPOINT, RESTORE = partial(CheckpointVe, ve="shop", memory=True), partial(RestoreVe, ve="shop")
HISTORIES = {
    "suspend": [SUSPEND],
    "resume": [SUSPEND, RESUME],
    "checkpoint": [CHECKPOINT],
    "restore": [CHECKPOINT, RESTORE],
}


class Shop(Story):
    def __init__(self, **reliability) -> None:
        hosts = tuple(HostPlan(f"h{n}", "s1", Resources(200.0, 2.0**16)) for n in (1, 2, 3))
        fleet = FleetSettings(disks_stay=True, save_mibps=500.0, store_mibps=2000.0)
        seldom = MembershipSettings(period_s=2.0)
        self.luc = SimulatedCluster(1, Platform((SitePlan("s1"),), hosts), fleet=fleet, membership=seldom)
        self.luc.settle()
        self.client = Client(self.luc)
        rules = Constraint("ban", (DB,), ("h1",)), Constraint("fence", (WEB,), ("h1",))
        ve = environment("shop", "db", "web", rules=rules, restart=Restart.ALWAYS, **reliability)
        assert not self.run(replace(ve, vms=(replace(ve.vms[0], memory_mib=500 * PASS_S), ve.vms[1]))).error

    def begin(self, *requests) -> int:
        """Finish all requests but the last."""
        for request in requests[:-1]:
            assert not self.wait(self.client.tell("h1", ENVIRONMENTS, request)).error
        call = self.client.tell("h1", ENVIRONMENTS, requests[-1])
        self.pass_time(10.0)
        return call

    def is_loading(self) -> bool:
        domains = (self.luc.fleet.host(name).domains.get(DB) for name in self.luc.names)
        return any(domain and domain.busy == "resume" for domain in domains)


@pytest.mark.parametrize("target", ["shop", DB, WEB])
@pytest.mark.parametrize("history", HISTORIES)
def test_a_kill_does_not_wait_and_the_other_vm_reaches_the_goal(history: str, target: str) -> None:
    story = Shop()
    call = story.begin(*HISTORIES[history])
    killed, began_s = (DB, WEB) if target == "shop" else (target,), story.luc.simulation.now_s
    assert tuple(o.vm for o in story.manage("kill", target, at="h3").outcomes if o.ok) == killed
    assert story.luc.simulation.now_s < began_s + 20.0
    story.wait(call)
    story.until(lambda: story.records["ve/shop"].settled)
    story.pass_time(10.0)
    assert story.records["ve/shop"].off == killed
    states = {vm.spec.id: vm.state for host in story.luc.names for vm in story.luc.fleet.sample(host)}
    assert states == dict.fromkeys({DB, WEB} - {*killed}, "sleeping" if history == "suspend" else "running")
    if history != "suspend" or target == "shop":
        assert not story.switch("start", "shop").error
        assert all(map(story.where, killed))
    story.check()


@pytest.mark.parametrize("cause", ["failover", "reboot"])
def test_a_crashed_vm_restarts_while_another_loads_its_memory(cause: str) -> None:
    story = Shop(checkpoint_every_s=1e6, checkpoint_memory=True)
    host = story.where(DB)
    if cause == "failover":
        assert not story.wait(story.begin(CHECKPOINT)).error
        story.luc.crash_host(host)
    else:
        story.wait(story.client.tell(host, ENVIRONMENTS, partial(Evacuate, move_s=0.0)))
        story.luc.fleet.crash_host(host)
        story.luc.fleet.repair_host(host)
    story.until(story.is_loading)
    story.luc.fleet.crash_vm(WEB)
    story.until(lambda: bool(story.where(WEB)), 40.0)
    assert story.switch("suspend", "shop").error == f"{DB} is loading its memory"
    story.until(lambda: bool(story.where(DB)) and story.records["ve/shop"].settled, 2 * PASS_S)
    assert [story.kinds(DB).count(kind) for kind in ("vm.boot", "vm.resume")] == [1, 1]
    story.check()


def test_a_suspend_does_not_call_a_killed_ve_suspended() -> None:
    story = Shop()
    call = story.begin(SUSPEND)
    story.pass_time(PASS_S)
    assert not story.manage("kill", "shop").error
    assert "resumed or stopped before" in story.wait(call).error
