"""After a power cut of everything, VEs come back in the order of `after`, and a few guests at a time."""

from __future__ import annotations

import os
from random import Random
from typing import TypeVar

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.api import requests
from lucos.common.errors import InputError
from lucos.control.queries.listings import vm_rows
from lucos.environments.records.ves import VES
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Resources, Restart, to_json
from lucos.model.vefile import VeFile
from lucos.overlay import MembershipSettings
from lucos.resources.host.boots import BOOT_S, RECOVERY_S
from lucos.resources.host.settings import HostSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from support.asking import Client

AT_ONCE = 2
T = TypeVar("T")


class PowerCut(Story):
    """Its guests take some seconds to boot."""

    def __init__(
        self,
        seed: int = 1,
        nodes: int = 3,
        boot_cpu_s: float = 4.0,
        membership: MembershipSettings | None = None,
    ) -> None:
        hosts = tuple(HostPlan(f"h{n + 1}", "s1", Resources(800.0, 4096.0)) for n in range(nodes))
        self.luc = SimulatedCluster(
            seed,
            Platform((SitePlan("s1"),), hosts),
            host=HostSettings(Resources(), boots_at_once=AT_ONCE),
            fleet=FleetSettings(disks_stay=True, boot_cpu_s=boot_cpu_s),
            membership=membership,
        )
        self.luc.settle()
        self.client = Client(self.luc)

    def add(self, name: str, count: int = 1, *after: str, restart: Restart = Restart.NEVER) -> None:
        ve = environment(name, *(f"vm{n}" for n in range(count)), restart=restart)
        assert not self.run(replace(ve, after=after) if after else ve).error

    def cut_power(self, *stays_off: str) -> None:
        for name in self.luc.names:
            self.luc.crash_host(name)
        self.pass_time(30.0)
        for name in sorted({*self.luc.names} - {*stays_off}):
            self.luc.repair_host(name)

    def call(self, request: requests.Request[T]) -> T:
        agent = SimulatedAgent(self.luc, "h1")
        return agent.run(agent.call(request))

    def is_up(self, vm: str) -> bool:
        return bool(host := self.where(vm)) and self.luc.fleet.answers(host, vm)

    def waits(self, ve: str) -> list[str]:
        return [e.text for e in self.luc.simulation.events if (e.kind, e.subject) == ("ve.waits", ve)]


@pytest.mark.parametrize("seed", range(int(os.environ.get("BOOT_ORDER_SEEDS", "4"))))
def test_ves_come_back_in_order_and_few_at_a_time(seed: int) -> None:
    story, chance = PowerCut(seed), Random(seed)
    after: dict[str, list[str]] = {}
    for name in "abcde":
        after[name] = chance.sample(sorted(after), min(len(after), chance.randint(1, 2)))
        story.add(name, chance.randint(2, 4), *after[name], restart=chance.choice(list(Restart)[:2]))
    vms = {ve.name: [vm.id for vm in ve.vms] for ve in story.records.values()}
    story.pass_time(20.0)
    had_vms = {story.where(vm) for each in vms.values() for vm in each}
    story.cut_power(*story.luc.names)
    for name in story.luc.names:  # some so late that others start their VMs
        delay_s = chance.choice((0.0, 3.0, 40.0))
        story.luc.simulation.schedule(delay_s, lambda name=name: story.luc.repair_host(name))
    begun: set[str] = set()
    for _ in range(2000):
        story.pass_time(0.25)
        running = story.luc.fleet.running()
        for name in {vm.partition(".")[0] for vm in running} - begun:
            assert all(story.is_up(vm) for first in after[name] for vm in vms[first]), f"{name} is early"
            begun.add(name)
        booting = [hosts[0] for vm, hosts in running.items() if not story.is_up(vm)]
        assert all(booting.count(host) <= AT_ONCE for host in had_vms)
        if len(running) == sum(map(len, vms.values())):
            break
    else:
        raise AssertionError(f"only these run: {sorted(running)}")
    story.check()


def test_a_ve_says_for_what_it_waits_and_its_owner_may_start_it() -> None:
    story = PowerCut()
    story.add("db")
    story.add("web", 1, "db")
    assert not story.move("db.vm0", "h3").error
    assert not story.move("web.vm0", "h2").error
    story.cut_power("h3")
    story.pass_time(2 * BOOT_S)
    why = "waits for db: db.vm0 does not run yet; luc start web does not wait"
    assert not story.where("web.vm0")
    assert story.waits("web") == [why]
    assert [row.trouble for row in vm_rows(story.survey())] == ["", why]
    assert story.call(requests.Start("web"))[0].ok
    assert story.where("web.vm0") == "h2"
    story.check()


def test_guests_that_never_answer_hold_nobody_permanently() -> None:
    story = PowerCut(nodes=1, boot_cpu_s=1e6)
    story.add("db", AT_ONCE + 1)
    story.add("web", 1, "db")
    story.cut_power()
    story.pass_time(BOOT_S / 2)
    assert len(story.luc.fleet.running()) == AT_ONCE
    story.until(lambda: bool(story.where("web.vm0")), 3 * BOOT_S)
    story.check()


def test_nobody_waits_for_a_ve_that_is_stopped_or_gone_or_in_a_cycle() -> None:
    story = PowerCut()
    for name in ("stopped", "gone", "ring"):
        story.add(name)
    story.add("web", 1, "stopped", "gone", "ring")
    assert not story.manage("shutdown", "stopped").error
    assert not story.manage("remove", "gone").error
    records, key = story.luc.registry.records, VES.key("ring")
    records[key] = replace(records[key], value=to_json(replace(story.records[key], after=("web",))))
    story.cut_power()
    story.until(lambda: story.luc.fleet.running().keys() == {"web.vm0", "ring.vm0"})
    assert not story.waits("web")


def test_a_ve_that_still_runs_in_part_does_not_wait() -> None:
    story = PowerCut()
    story.add("db")
    story.add("web", 2, "db", restart=Restart.ON_FAILURE)
    for vm, host in (("db.vm0", "h3"), ("web.vm0", "h3"), ("web.vm1", "h2")):
        assert not story.move(vm, host).error
    story.luc.crash_host("h3")
    story.until(lambda: bool(story.where("web.vm0")), 20.0)
    story.check()


@pytest.mark.parametrize("all_hosts", [False, True])
def test_a_vm_that_waits_for_its_host_holds_others_only_after_a_power_cut(all_hosts: bool) -> None:
    story = PowerCut()
    story.add("db", 2)
    story.add("web", 1, "db", restart=Restart.ON_FAILURE)
    for vm, host in (("db.vm0", "h2"), ("db.vm1", "h3"), ("web.vm0", "h3")):
        assert not story.move(vm, host).error
    story.pass_time(BOOT_S)
    if all_hosts:
        story.cut_power("h3")
        story.pass_time(RECOVERY_S / 2)
        assert not story.where("web.vm0")
    else:
        story.luc.crash_host("h3")
    story.until(lambda: bool(story.where("web.vm0")), RECOVERY_S if all_hosts else 20.0)
    story.check()


def test_the_order_holds_beyond_the_view() -> None:
    story = PowerCut(nodes=7, membership=MembershipSettings(view_max=5, successors=1))
    story.add("db", restart=Restart.ON_FAILURE)
    story.add("web", 1, "db", restart=Restart.ON_FAILURE)
    story.cut_power()
    story.until(lambda: bool(story.where("web.vm0")), 200.0)
    assert story.is_up("db.vm0")
    story.check()


def test_unknown_names_and_cycles_are_refused() -> None:
    story = PowerCut()

    def file(name: str, after: str) -> VeFile:
        return VeFile(
            f'[ve]\nname = "{name}"\nimage = "mini"\nafter = {after}\n[[vm]]\nname = "vm"\n', "x.luc"
        )

    for name, after in (("dns", "[]"), ("db", '["DNS", "dns"]'), ("web", '["db"]')):
        story.call(requests.Run(file=file(name, after)))
    assert story.records["ve/db"].after == ("dns",)
    for after, said in (
        ('["mail"]', "dns is to start after mail, and no VE has that name"),
        ('["web"]', "dns would wait for itself: dns after web after db after dns"),
        ('["dns"]', "dns would wait for itself: dns after dns"),
        ('"db"', "x.luc:4.*after"),
    ):
        with pytest.raises(InputError) as refusal:
            story.call(requests.Plan(file=file("dns", after)))
        assert refusal.match(said)
    changed = file("web", '["dns"]')
    proposal = story.call(requests.Plan(file=changed))
    assert proposal.settings == ("after: db -> dns",)
    story.call(requests.Apply(file=changed, plan=proposal.plan))
    assert story.records["ve/web"].after == ("dns",)
