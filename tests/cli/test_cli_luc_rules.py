"""The administrator's rules, as typed: real commands and operations over simulated hosts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from house import documents
from lucos.common.errors import Refused
from lucos.environments.cluster_rules import followers
from lucos.environments.cluster_rules.messages import ApplyRules
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.messages import ENVIRONMENTS
from lucos.model import Plan, Resources
from lucos.model.rules.script import ClusterRules, RulesChange
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from support.simulated_agent import SimulatedAgent

SEEDS_HOSTS = [*(f"wn{n}" for n in range(1, 12)), "sn1"]


class Office:
    """Somebody at the first host of a cluster."""

    def __init__(self, luc: Callable[..., Any], folder: Path) -> None:
        self._luc, self._folder = luc, folder
        self.agent: SimulatedAgent | None = None

    def open(self, hosts: list[str], strategy: str = "dvms", later: str = "") -> SimulatedCluster:
        """The last two hosts are in Lyon, the others in Paris. The host `later` is off."""
        plans = tuple(
            HostPlan(name, "Lyon" if name in hosts[-2:] else "Paris", Resources(400.0, 4096.0))
            for name in hosts
        )
        platform = Platform((SitePlan("Paris"), SitePlan("Lyon")), plans, rules=ClusterRules())
        self.luc = SimulatedCluster(
            1, platform, scheduler=SchedulerSettings(strategy=strategy), overlay="oracle"
        )
        self.agent = SimulatedAgent(self._folder / "agent.sock", self.luc.scheduler, luc=self.luc)
        if later:
            self.luc.crash_host(later)
        self.wait(10.0)
        return self.luc

    def wait(self, seconds: float) -> None:
        self.luc.simulation.run(self.luc.simulation.now_s + seconds)

    def says(self, *words: object, code: int = 0) -> str:
        ran = self._luc(*words)
        assert ran.code == code, ran.out + ran.err
        return str(ran.out + ran.err)

    def apply(self, script: str, *options: str, code: int = 0) -> str:
        Path("infra.plasma").write_text(script)
        return self.says("rules", "apply", "infra.plasma", *(options or ["--yes"]), code=code)

    def run(self, name: str, count: int, rules: str = "", memory_mib: int = 256, code: int = 0) -> str:
        return self.says("run", self.file(name, count, rules, memory_mib), code=code)

    def file(self, name: str, count: int, rules: str = "", memory_mib: int = 256, more: str = "") -> str:
        text = f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "vm"\ncount = {count}\n'
        Path(f"{name}.luc").write_text(
            f'{text}memory_mib = {memory_mib}\n{more}[constraints]\nplasma = "{rules}"\n'
        )
        return f"{name}.luc"

    def hosts_of(self, ve: str) -> set[str]:
        running = self.luc.fleet.running().items()
        return {host for vm, hosts in running if vm.startswith(f"{ve}.") for host in hosts}


@pytest.fixture
def office(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, luc: Callable[..., Any]) -> Iterator[Office]:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    monkeypatch.chdir(tmp_path)
    office = Office(luc, tmp_path)
    yield office
    if office.agent:
        office.agent.close()
        assert not office.luc.simulation.failures


def printed(kind: str, containing: str) -> str:
    (text,) = (block.text for block in documents.blocks(kind) if containing in block.text)
    return text


def test_the_two_scripts_of_the_manual_run_as_printed(office: Office) -> None:
    luc = office.open(SEEDS_HOSTS)
    plan = office.apply(printed("plasma infrastructure", "$R1"))
    assert "+ fence($a1, {wn5, wn6, wn7, wn8, wn9, wn10, wn11, sn1}) (infra.plasma:13)" in plan
    assert "a VE called a1; there is none yet" in plan
    Path("a1.luc").write_text(printed("toml ve-with-names", "$small"))
    office.says("run", "a1.luc")
    assert office.hosts_of("A1") <= {f"wn{n}" for n in range(6, 12)}
    first, second = luc.fleet.where("A1.VM8"), luc.fleet.where("A1.VM9")
    assert {first, second} < {"wn9", "wn10", "wn11"}

    refusal = office.says("migrate", "A1.VM1", "wn1", code=5)
    assert "keep A1 off wn1: fence($a1" in refusal
    luc.drain(first)
    office.wait(60.0)
    assert {luc.fleet.where("A1.VM8"), luc.fleet.where("A1.VM9")} == {"wn9", "wn10", "wn11"} - {first}
    assert office.hosts_of("A1") <= {f"wn{n}" for n in range(6, 12)}
    shown = office.says("rules", "show")
    assert "$small = {{wn9, wn10, wn11, sn1}}" in shown
    assert "against" not in shown
    assert "warnings" not in shown
    assert office.says("rules", "show", "--script") == Path("infra.plasma").read_text()


def test_a_change_is_a_plan_first_and_moves_vms_even_without_a_scheduler(office: Office) -> None:
    office.open(["h1", "h2", "h3", "h4"], "none")
    office.run("shop", 4, "spread(vm[1..2]);")
    before = office.hosts_of("shop")
    script = "fence($shop, $site.lyon);"
    assert "migrate" in office.apply(script, "--dry-run")
    assert "add --yes" in office.apply(script, "--watch", code=2)
    assert office.hosts_of("shop") == before
    assert "no rules" in office.says("rules", "show")
    office.apply(script)
    assert office.hosts_of("shop") == {"h3", "h4"}
    assert "nothing to do" in office.apply(script)
    assert "- fence($shop" in office.apply("")
    office.says("migrate", "shop.vm1", "h1")


def test_a_rule_that_cannot_hold_names_the_ves_against_it(office: Office) -> None:
    office.open(["h1", "h2", "h3", "h4"])
    office.run("wide", 3, "spread($me);")
    office.run("idle", 1, "fence($me, h1);")
    office.run("small", 1)
    office.says("stop", "idle")
    said = office.apply("fence($ALL_VMS, $site.lyon);", code=5)
    assert "cannot hold for idle, wide\n" in said
    assert "infra.plasma:1" in said
    assert "luc stop" not in said
    office.run("large", 2, memory_mib=3000)
    assert "cannot hold for large\n" in office.apply("fence($large + $small, h4);", code=5)
    assert "no rules" in office.says("rules", "show")


def test_sites_have_their_names_without_a_script(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3", "h4"], later="h4")
    assert "did you mean $site.lyon" in office.run("typo", 1, "fence($me, $site.lion);", code=2)
    office.says("plan", office.file("shop", 1, "fence($me, $site.lyon);"))
    assert CLUSTER_RULES.prefix not in luc.registry.records
    office.says("run", "shop.luc")
    assert office.hosts_of("shop") == {"h3"}
    luc.repair_host("h4")
    office.wait(10.0)
    office.says("migrate", "shop.vm1", "h4")


def test_a_change_for_a_ve_on_a_host_that_is_shut_down_changes_nothing(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3"], "none")
    office.apply("$fast = {h2};")
    office.run("shop", 1, "fence($me, $fast);")
    luc.stop_agent("h2")
    office.wait(10.0)
    before = luc.registry.records[CLUSTER_RULES.prefix]
    assert "shop.vm1, but LUC OS is stopped on h2" in office.apply("$fast = {h3};", code=4)
    assert luc.registry.records[CLUSTER_RULES.prefix] == before
    office.apply("$fast = {h2}; $slow = {h1};")
    luc.start_agent("h2")
    office.wait(10.0)
    office.apply("$fast = {h3};")
    assert office.hosts_of("shop") == {"h3"}


def test_a_vm_whose_host_was_held_for_dead_gets_the_rules_that_it_missed(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3"])
    office.apply("$fast = {h2};")
    office.says(
        "run", office.file("shop", 1, "fence($me, $fast);", more='[reliability]\nrestart = "never"\n')
    )
    luc.cut(["h2"])
    office.wait(20.0)
    office.apply("$fast = {h3};")
    luc.heal()
    office.wait(120.0)
    assert office.hosts_of("shop") == {"h3"}


def test_a_ve_that_cannot_follow_yet_keeps_no_other_from_moving_and_follows_later(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def busy(*_: object) -> None:
        raise Refused("it is busy")

    office.open(["h1", "h2", "h3"])
    office.apply("$fast = {h2}; fence($blog, h1);")
    office.run("shop", 1, "fence($me, $fast);")
    office.run("blog", 1)
    with monkeypatch.context() as patch:
        patch.setattr(followers, "_rebind", busy)
        assert "try again by themselves" in office.apply("$fast = {h3}; fence($blog, h3);", code=6)
    assert (office.hosts_of("blog"), office.hosts_of("shop")) == ({"h3"}, {"h2"})
    office.wait(400.0)
    assert office.hosts_of("shop") == {"h3"}


def test_ves_follow_the_names_that_they_use(office: Office) -> None:
    office.open(["h1", "h2", "h3", "h4"], "none")
    office.says("node", "tag", "h1", "gpu", "--yes")
    office.apply("$fast = $tag.gpu + {H2};")
    office.run("shop", 2, "fence($me, $fast - {H2});")
    assert office.hosts_of("shop") == {"h1"}
    assert "no host is called h9" in office.run("typo", 1, "fence($me, $fast + {h9});", code=2)
    office.says("node", "tag", "h4", "gpu", "--yes")
    assert "the rules of shop use these names" in office.says("node", "tag", "h1", "--remove", "gpu", "--yes")
    assert office.hosts_of("shop") == {"h4"}
    office.says("stop", "shop")
    office.apply("$fast = {h2, h3};")
    office.says("start", "shop")
    assert office.hosts_of("shop") == {"h3"}
    assert "nothing to do" in office.says("plan", "shop.luc")
    office.says("checkpoint", "shop")
    office.apply("$fast = {h1, h2};")
    office.says("restore", "shop", "--yes")
    assert office.hosts_of("shop") == {"h1"}
    assert "shop: shop.luc:9:22: undefined variable $fast" in office.apply("$quick = {h2, h3};", code=5)


def test_a_host_that_joins_is_in_the_sets_before_it_takes_a_vm(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3", "h4"], later="h4")
    office.apply("ban($shop, $site.lyon);")
    office.run("shop", 1)
    office.run("blog", 1, "ban($me, $site.lyon);")
    office.run("wiki", 1, "fence($me, $site.lyon);")
    luc.repair_host("h4")
    office.wait(10.0)
    assert "$site.lyon = {h3, h4}" in office.says("rules", "show")
    assert "keep shop off h4" in office.says("migrate", "shop.vm1", "h4", code=5)
    assert "blog.vm1 on h4 would break ban({blog.vm1}, {h3, h4})" in office.says(
        "migrate", "blog.vm1", "h4", code=6
    )
    office.says("migrate", "wiki.vm1", "h4")


def test_a_ve_on_a_host_that_is_shut_down_keeps_no_other_ve_off_a_new_host(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3", "h4"], later="h4")
    office.apply("$far = $site.lyon;")
    office.run("blog", 2, "ban($me, $far); fence(vm1, h1); fence(vm2, h2);")
    office.run("wiki", 1, "fence($me, $far);")
    luc.stop_agent("h2")
    office.wait(10.0)
    luc.repair_host("h4")
    office.wait(10.0)
    office.says("migrate", "wiki.vm1", "h4")
    office.run("shop", 1, "fence($me, h4);")
    assert "h4 is not yet part of the sets" in office.says("migrate", "blog.vm1", "h4", code=5)
    assert "takes no VM of blog" in office.says("rules", "show")
    luc.start_agent("h2")
    office.wait(60.0)
    assert "warning" not in office.says("rules", "show")
    assert "ban({blog.vm1, blog.vm2}, {h3, h4})" in office.says("migrate", "blog.vm1", "h4", code=6)


def test_another_host_finishes_a_change_whose_host_has_failed(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3"])
    office.apply("$fast = {h2};")
    office.run("shop", 1, "fence($me, $fast);")
    luc.registry.on_write.append(
        lambda key: (
            luc.simulation.schedule(0.0, luc.crash_host, None, ("h1",))
            if key == CLUSTER_RULES.prefix and luc.fleet.host("h1").up
            else None
        )
    )
    order = ApplyRules(1, RulesChange("$fast = {h2, h3};"), 1, Plan())
    luc.simulation.transmit("h1", "test", ENVIRONMENTS, order)
    office.wait(30.0)
    luc.migrate("shop.vm1", "h2", "h3")
    office.wait(30.0)
    assert office.hosts_of("shop") == {"h2"}
    office.wait(300.0)
    luc.migrate("shop.vm1", "h2", "h3")
    office.wait(30.0)
    assert office.hosts_of("shop") == {"h3"}


@pytest.mark.parametrize("strategy", ["dvms", "entropy", "threshold", "snooze", "queue"])
def test_the_scheduler_empties_a_host_that_was_cut_off_when_it_was_banned(
    office: Office, strategy: str
) -> None:
    luc = office.open(["h1", "h2", "h3"], strategy)
    luc.boot("shop.vm1", "h3", 10.0)
    office.wait(20.0)
    luc.cut(["h3"])
    office.wait(20.0)
    office.apply("ban($ALL_VMS, {h1, h3});")
    assert office.hosts_of("shop") == {"h3"}
    luc.heal()
    office.wait(5.0)
    assert "shop.vm1: ban($ALL_VMS, {h1, h3})" in office.says("rules", "show")
    office.wait(150.0)
    assert office.hosts_of("shop") == {"h2"}


def test_a_policy_cannot_send_vms_where_the_rules_forbid(office: Office) -> None:
    wish = "return Decision(places={vm.name: 'h3' for vm in state.vms})"
    Path("mine.py").write_text(
        f"from lucos.policies import Decision\nclass Policy:\n    def decide(self, state):\n        {wish}"
    )
    luc = office.open(["h1", "h2", "h3"], "mine.py:Policy")
    try:
        office.apply("ban($shop, h3);")
        luc.boot("shop.vm1", "h1", 10.0)
        luc.boot("blog.vm1", "h1", 10.0)
        office.wait(120.0)
    finally:
        luc.policies.close()
    assert luc.fleet.running() == {"shop.vm1": ["h1"], "blog.vm1": ["h3"]}
    assert not any(event.kind == "migration.failed" for event in luc.simulation.events)


def test_reserved_memory_is_emptied_and_stays_free(office: Office) -> None:
    luc = office.open(["h1", "h2"])
    office.run("shop", 3, memory_mib=1000)
    for vm in ("shop.vm1", "shop.vm2", "shop.vm3"):
        if luc.fleet.where(vm) != "h1":
            office.says("migrate", vm, "h1")
    office.apply("headroom($ALL_NODES, memory_mib, 0.5);")
    assert office.hosts_of("shop") == {"h1", "h2"}
    office.run("blog", 2, memory_mib=1000, code=5)
    (moved,) = (vm for vm, hosts in luc.fleet.running().items() if hosts == ["h2"])
    assert "headroom({h1, h2}, memory_mib, 0.5)" in office.says("migrate", moved, "h1", code=6)
    assert "cannot hold for shop" in office.apply("headroom($ALL_NODES, memory_mib, 0.7);", code=5)


def test_a_host_that_missed_a_change_reads_it_before_it_takes_a_vm(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3"], "none")
    office.run("shop", 1, "fence($me, {h1, h3});")
    luc.registry.cut_off.add("h3")
    office.apply("ban($ALL_VMS, h3);")
    luc.registry.cut_off.clear()
    luc.migrate("shop.vm1", "h1", "h3")
    luc.boot("new.vm", "h3", 10.0)
    office.wait(15.0)
    assert luc.fleet.running() == {"shop.vm1": ["h1"]}
    assert sum("the rules of the cluster keep" in event.text for event in luc.simulation.events) == 2


def test_an_agent_that_restarts_without_the_registry_keeps_the_rules(office: Office) -> None:
    luc = office.open(["h1", "h2", "h3"])
    office.apply("ban($ALL_VMS, h3);")
    luc.registry.unavailable = True
    luc.simulation.nodes["h3"].crash()
    luc.start_agent("h3")
    office.wait(2.0)
    luc.boot("new.vm", "h3", 10.0)
    office.wait(15.0)
    host = luc.host("h3")
    assert host
    assert "ban($ALL_VMS, {h3})" in host._inventory.node.refusal("new")
    assert not luc.fleet.running()


def test_batch_jobs_run_only_where_the_rules_allow(office: Office) -> None:
    office.open(["h1", "h2", "h3"], "queue")
    office.apply("ban($ALL_VMS, {h1, h2});")
    office.says("queue", "submit", office.file("job", 3, more="[job]\ncpu_pct = 100\n"))
    refusal = office.says("queue", "submit", office.file("big", 5, more="[job]\ncpu_pct = 100\n"), code=5)
    assert "ban($ALL_VMS, {h1, h2})" in refusal
    office.wait(60.0)
    assert office.hosts_of("job") == {"h3"}
    office.apply("ban($ALL_VMS, {h1, h3});")
    office.wait(60.0)
    assert office.hosts_of("job") == {"h2"}
