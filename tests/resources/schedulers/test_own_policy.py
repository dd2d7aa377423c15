"""Simulated hosts under a policy of the administrator: it gets its way as far as that does no harm."""

from __future__ import annotations

import json
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest
from central_stories import Story
from msgspec import UNSET
from msgspec.structs import replace
from queue_stories import QUICK, QueueLuc

from lucos.actors import address
from lucos.common.errors import InputError, OperationFailed
from lucos.hypervisors.simulated.energy import Meter
from lucos.model import Boot, Constraint, VmSpec
from lucos.model.energy import PowerDraw, WattsSource
from lucos.policies.settings import OwnPolicySettings
from lucos.resources.host.snapshots import PowerMeasured
from lucos.resources.messages import HOST, Execute, SetDraining
from lucos.resources.schedulers.entropy import EntropySettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.inputs.scenario_files import load_runs
from lucos.simulator.run import run_one
from lucos.volumes.settings import QUIET_S

NAME = "mine.py:Policy"
HEAD = "from lucos.policies import Decision\nclass Policy:\n    def decide(self, state):\n        "


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(line: str) -> None:
    Path("mine.py").write_text(HEAD + line)


def send_all(host: str) -> None:
    write(f"return Decision(places={{vm.name: {host!r} for vm in state.vms}})")


@pytest.fixture
def story():
    write("return Decision()")
    entropy, own = EntropySettings(period_s=8.0), OwnPolicySettings(rest_s=60.0, moves_max=2)
    told = Story(SchedulerSettings(NAME, entropy=entropy, policy=own), 3)
    yield told
    told.luc.policies.close()


def hosts(story: Story) -> dict[str, str]:
    return {vm.partition(".")[2]: nodes[0] for vm, nodes in story.luc.fleet.running().items()}


def test_rules_and_drains_win_and_the_rest_follows(story: Story) -> None:
    story.luc.boot("ve.banned", "h1", 10.0, constraints=(Constraint("ban", ("ve.banned",), ("h3",)),))
    story.boot({"h1": 2, "h2": 2})
    send_all("h3")
    story.pass_time(50.0)
    assert hosts(story) == {"banned": "h1"} | dict.fromkeys(("h1a", "h1b", "h2a", "h2b"), "h3")
    assert max(event.data["actions"] for event in story.events("round.planned")) == 2
    (unmet,) = story.events("policy.unmet")
    assert unmet.text == "ve.banned stays: rules or a lack of capacity keep it from h3"
    assert not story.events("violation.start")
    story.simulation.transmit("h3", "test", address("h3", HOST), SetDraining(0, True))
    story.pass_time(100.0)
    assert "h3" not in hosts(story).values()
    story.check()


def test_a_policy_sees_which_hosts_a_vm_may_use(story: Story) -> None:
    story.luc.boot("ve.banned", "h1", 10.0, constraints=(Constraint("ban", ("ve.banned",), ("h3",)),))
    write("return Decision(places={vm.name: state.hosts_for(vm)[-1].name for vm in state.vms})")
    story.boot({"h1": 1})
    assert hosts(story) == {"banned": "h2", "h1a": "h3"}


def test_a_policy_that_gives_hosts_for_names_is_told_so(story: Story) -> None:
    write("return Decision(places={vm.name: state.hosts_for(vm) for vm in state.vms})")
    story.boot({"h1": 1})
    assert "must have names, not a Host: take its .name" in story.events("policy.failed")[0].text


def test_a_vm_that_follows_its_users_is_not_sent_to_another_site() -> None:
    send_all("h2")
    luc = SimulatedCluster.small(1, 2, sites=2, scheduler=SchedulerSettings(NAME), overlay="oracle")
    for vm, near in (("ve.near", "site:s1"), ("ve.other", UNSET)):
        order = Execute(0, Boot(vm, "h1"), "asked to run", VmSpec(vm, "ve", "mini", near=near))
        luc.simulation.transmit("h1", "test", address("h1", HOST), order)
    with closing(luc.policies):
        luc.simulation.run(100.0)
    assert luc.fleet.running() == {"ve.near": ["h1"], "ve.other": ["h2"]}


def test_a_policy_overloads_no_host_and_makes_no_vm_swing(story: Story) -> None:
    story.boot({"h1": 2, "h2": 2}, cpu_pct=70.0)
    send_all("h3")
    story.pass_time(30.0)
    assert [*hosts(story).values()].count("h3") == 2
    assert not story.events("violation.start")
    story.load("h1", 1, 1)
    story.load("h2", 1, 1)
    write("return Decision(places={vm.name: 'h1' if vm.host == 'h2' else 'h2' for vm in state.vms})")
    story.pass_time(120.0)
    for vm in story.luc.fleet.running():
        at_s = [event.time_s for event in story.events("migration.start") if event.subject == vm]
        assert len(at_s) >= 2
        assert all(later_s - first_s >= 60.0 for first_s, later_s in pairwise(at_s))


def test_large_disks_move_for_a_wish_that_has_lasted_as_long(story: Story) -> None:
    story.boot({"h1": 1})
    (domain,) = story.luc.fleet.lives("ve.h1a")
    domain.disk.written += 10_000
    story.pass_time(QUIET_S + 1.0)
    send_all("h2")
    story.pass_time(95.0)
    assert not story.events("migration.start")
    assert "its move copies 9.8 GiB of disk" in story.events("policy.unmet")[0].text
    story.pass_time(30.0)
    assert story.events("migration.start")


def test_an_overload_is_repaired_while_large_disks_move_for_the_policy() -> None:
    write("return Decision()")
    entropy, own = EntropySettings(period_s=16.0), OwnPolicySettings(rest_s=0.0)
    story = Story(SchedulerSettings(NAME, entropy=entropy, policy=own), 4)
    story.luc.fleet.disks._settings = replace(story.luc.fleet.settings, disk_copy_mibps=100.0)
    with closing(story.luc.policies):
        story.boot({"h1": 3, "h3": 3})
        for vm in ("ve.h1a", "ve.h1b", "ve.h1c"):
            story.luc.fleet.lives(vm)[0].disk.written += 8_000
        story.pass_time(QUIET_S + 1.0)
        write("return Decision(places={vm.name: 'h2' for vm in state.vms if 'h1' in vm.name})")
        assert story.simulation.run(story.simulation.now_s + 300.0, stop=lambda: story.obedience.moves > 0)
        story.load("h3", 90, 90, 90)
        story.pass_time(60.0)
        assert [event.subject[:5] for event in story.events("migration.end")] == ["ve.h3"]
        story.pass_time(400.0)
    assert [hosts(story)[vm] for vm in ("h1a", "h1b", "h1c")] == ["h2"] * 3
    assert not story.events("policy.failed")
    story.check()


def test_a_policy_sees_the_tags_of_hosts() -> None:
    write("assert [host.tags for host in state.hosts] == [(), ('gpu',)]\n        return Decision()")
    scenario = Path("day.toml")
    scenario.write_text('name = "day"\nduration_s = 60\nplatform.hosts = 2\nrules.tags.gpu = ["h2"]\n')
    (run,) = load_runs(scenario, [f"strategy={NAME}"])
    run_one(run.scenario, 1)


def test_a_policy_sees_the_watts_of_hosts(story: Story) -> None:
    seen = "[(host.watts, host.watts_source) for host in state.hosts[:3]]"
    write(f"assert {seen} == [(250, 'bmc'), (90, 'model'), (0, '')]\n        return Decision()")
    story.luc.simulation.transmit("h1", "test", "host", PowerMeasured(PowerDraw(250, WattsSource.BMC), {}))
    story.luc.fleet.host("h2").meter = Meter((90, 90), 0, 0)
    story.boot({"h1": 1})
    story.luc.policies.check()
    assert story.events("policy.active")


def test_entropy_repairs_while_the_policy_fails_or_its_file_is_gone(story: Story) -> None:
    story.boot({"h1": 3})
    write("return 1 / 0")
    story.load("h1", 90, 90, 90)
    story.pass_time(50.0)
    story.check()
    Path("mine.py").unlink()
    story.pass_time(20.0)
    write("return Decision()")
    story.pass_time(10.0)
    told = [event for event in story.simulation.events if event.kind.startswith("policy.")]
    assert [event.kind[7:] for event in told] == ["active", "failed", "failed", "active"]
    assert told[1].text == "mine.py:4: ZeroDivisionError: division by zero; entropy decides instead"
    assert "mine.py: cannot read" in told[2].text


def test_the_queue_runs_what_the_policy_chooses_where_it_says_and_falls_back() -> None:
    write("return Decision([state.jobs[-1].name], {vm.name: 'h3' for vm in state.vms})")
    queue = QueueLuc(3, replace(QUICK, policy=replace(QUICK.policy, policy=NAME)))
    fleet = queue.luc.fleet
    try:
        queue.submit("old", ((50.0, 5000.0),), priority=9)
        queue.until_running("old.a")
        queue.submit("new", ((50.0, 5000.0),))
        queue.until(lambda: fleet.running() == {"new.a": ["h3"]} and fleet.asleep() == {"old.a"})
        assert queue.rows()["old"].why == f"{NAME} does not choose it"
        write("return Decision(['new'], {'new.a': 'h1'})")
        queue.until(lambda: fleet.running() == {"new.a": ["h1"]})
        write("return Decision('new')")
        queue.until_running("old.a", "new.a")
    finally:
        queue.luc.policies.close()
    (failed,) = (event for event in queue.simulation.events if event.kind == "policy.failed")
    assert failed.text == "mine.py:4: run must be a list of names, not 'new'; consolidation decides instead"
    queue.check()


def test_a_scenario_keeps_its_policy_and_stops_when_that_fails() -> None:
    Path("own").mkdir()
    scenario = Path("own/day.toml")
    scenario.write_text('name = "day"\nduration_s = 60\n[platform]\nhosts = 2\n')
    sets = [f"strategy={NAME}", "scheduler.entropy.period_s=9", "scheduler.policy.options.limit_s=30"]
    with pytest.raises(InputError, match=r"mine\.py"):
        load_runs(scenario, sets)
    Path("own/mine.py").write_text(
        f"{HEAD}assert state.time_s < self.limit_s\n        return Decision()\n"
        "    def __init__(self, limit_s): self.limit_s = limit_s"
    )
    (run,) = load_runs(scenario, sets)
    Path("own/mine.py").unlink()
    with pytest.raises(OperationFailed, match=r"mine\.py:4: AssertionError"):
        run_one(run.scenario, 1, Path("out"))
    (again,) = load_runs(Path("out/scenario.toml"))
    assert json.dumps(again.settings) == json.dumps(run.settings)
