"""VE files, owners, tags and revisions, from the command line through the real operations."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from fake_agent import FakeAgent
from msgspec.structs import replace

from lucos.actors.process import login_name, user_name
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import InputError
from lucos.environments.vefile.reader import parse_ve
from lucos.model import Event, VirtualEnvironment, from_json
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

Luc = Callable[..., Any]
ME = login_name(os.getpid(), os.getuid())
VE = '[ve]\nname = "shop"\nimage = "mini"\n{tags}\n[[vm]]\nname = "db"\n'


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedAgent]:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    monkeypatch.setenv("HOME", str(tmp_path))
    agent = SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings())
    yield agent
    agent.close()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "shop.luc"
    path.write_text(VE.format(tags='tags = ["prod", "team=web"]'))
    return path


def done(luc: Luc, line: str) -> Any:
    """What a command that must work answers as JSON."""
    ran = luc(*line.split(), "-o", "json")
    assert ran.code == 0, ran.err
    return msgspec.json.decode(ran.out)


def record(host: SimulatedAgent, name: str) -> VirtualEnvironment:
    return from_json(host.luc.registry.records[f"ve/{name}"].value, VirtualEnvironment)


def test_tags_select_what_commands_hit(host: SimulatedAgent, luc: Luc, file: Path) -> None:
    (row,) = done(luc, f"run {file}")
    assert (row["owner"], row["tags"]) == (ME, ["prod", "team=web"])
    done(luc, "launch mini a --tag test --tag team=web")
    done(luc, "launch mini b")
    assert luc("ve", "tag", "b", "test").out == "b has the tag test\n"
    assert [vm["id"] for vm in done(luc, "ps --tag team=web")] == ["a.a", "shop.db"]
    assert [ve["name"] for ve in done(luc, "ve ls --tag team=web --tag test")] == ["a"]
    for verb in ("pause", "resume", "checkpoint", "reboot", "suspend", "resume", "stop", "start"):
        assert [outcome["vm"] for outcome in done(luc, f"{verb} --tag test")] == ["a.a", "b.b"], verb
    assert [
        ran["vm"] for ran in msgspec.json.decode(luc("exec", "--tag=test", "-o", "json", "true").out)
    ] == [
        "a.a",
        "b.b",
    ]

    asked = luc("rm", "--tag", "test")
    assert asked.code == 2
    assert "selected: a, with 1 VM\nselected: b, with 1 VM\n" in asked.err
    done(luc, "rm --tag test --yes")
    assert [*host.luc.fleet.running()] == ["shop.db"]


@pytest.mark.usefixtures("host")
def test_a_selection_that_means_nothing_is_an_error(luc: Luc, file: Path) -> None:
    done(luc, f"run {file}")
    for line, said in (
        ("ps --tag prd", "no VE has the tag prd\nhint: VEs have the tags prod, team=web"),
        ("stop --tag prod --tag test", "no VE has all of the tags prod, test"),
        ("rm --yes", "no VM or VE is named"),
        ("stop shop --tag prod", "both shop and --tag"),
        ("exec shop --tag prod true", "both shop and --tag"),
        ("stop --tag Prod", "'Prod' is not a tag"),
        ("ve tag shp prod", "no VE is called shp"),
        ("disk ls --tag prod", "no disk has the tag prod"),
        ("disk tag data prod", "no disk is called data"),
    ):
        ran = luc(*line.split())
        assert (ran.code, said in ran.err) == (2, True), ran.err


@pytest.mark.usefixtures("host")
def test_an_empty_list_speaks_only_of_the_selection(luc: Luc, file: Path) -> None:
    done(luc, f"run {file}")
    done(luc, "launch mini a --tag test")
    done(luc, "stop a")
    for line, said in (("ps a", "no VM of a runs;"), ("ps --tag test", "no VM tagged test runs;")):
        ran = luc(*line.split())
        assert said in ran.out + ran.err


def test_one_ve_that_fails_does_not_keep_the_others_from_their_turn(host: SimulatedAgent, luc: Luc) -> None:
    for name in "ab":
        done(luc, f"launch mini {name} --tag test")
    done(luc, "stop a")
    ran = luc("suspend", "--tag", "test")
    assert (ran.code, "failed for 1 of 2 VMs, a: " in ran.err) == (6, True), ran.err
    assert record(host, "b").state == "sleeping"


def test_data_disks_keep_their_owner_and_tags(host: SimulatedAgent, luc: Luc, file: Path) -> None:
    file.write_text(f'{file.read_text()}[[disk]]\nname = "orders"\nvm = "db"\nsize_gib = 1\n')
    done(luc, f"run {file}")
    done(luc, "disk create logs --size 1 --tag old")
    done(luc, "disk tag logs prod --remove old")
    done(luc, "disk attach logs shop.db")
    rows = [(row["name"], row["owner"], row["tags"]) for row in done(luc, "disk ls --tag prod")]
    assert rows == [("logs", ME, ["prod"]), ("orders", ME, ["prod", "team=web"])]
    assert [e.by for e in host.luc.simulation.events if e.kind == "vm.disk"] == [ME]


def test_only_a_file_that_names_tags_changes_them(host: SimulatedAgent, luc: Luc, file: Path) -> None:
    done(luc, f"run {file}")
    done(luc, "checkpoint shop")
    done(luc, "ve tag shop new --remove team=web")
    done(luc, "restore shop --yes")
    file.write_text(VE.format(tags="") + "count = 2\n")
    done(luc, f"apply {file} --yes")
    assert record(host, "shop").tags == ("new", "prod")
    file.write_text(VE.format(tags="tags = []") + "count = 2\n")
    assert "- tags: new, prod -> none" in luc("apply", file, "--yes").out
    assert (record(host, "shop").tags, record(host, "shop").owner) == ((), ME)


def test_apply_refuses_a_revision_that_is_over(host: SimulatedAgent, luc: Luc, file: Path) -> None:
    done(luc, f"run {file}")
    file.write_text(f'{file.read_text()}[[vm]]\nname = "web"\n')
    revision = done(luc, f"plan {file}")["revision"]
    assert f"--revision {revision}" in luc("plan", file).err
    done(luc, "ve tag shop frozen")
    ran = luc("apply", file, "--yes", "--revision", revision)
    assert (ran.code, "shop has changed since the plan was made" in ran.err) == (5, True)
    assert len(record(host, "shop").vms) == 1
    revision = done(luc, f"plan {file}")["revision"]
    done(luc, "migrate shop.db")
    host.pass_time(120.0)
    assert len(done(luc, f"apply {file} --yes --revision {revision}")) == 1


@pytest.mark.usefixtures("host")
def test_the_agent_names_the_line_of_a_mistake(luc: Luc, file: Path) -> None:
    file.write_text(f"{file.read_text()}[constraints]\nplasma = 'ban(dc, {{@h1}});'\n")
    with pytest.raises(InputError) as local:
        parse_ve(file.read_text(), file=str(file))
    assert f"{file}:8:" in local.value.message
    for command in ("run", "plan", "apply", "deploy"):
        assert luc(command, file)[::2] == (2, f"error: {local.value.message}\n")


def test_plan_checks_a_file_where_no_agent_runs(luc: Luc, file: Path) -> None:
    assert "no agent runs here" in luc("plan", file).err
    file.write_text(f"{file.read_text()}[constraints]\nplasma = 'ban(dc, {{@h1}});'\n")
    assert f"{file}:8:" in luc("plan", file).err


def test_rules_bind_vms_of_other_ves_only_when_asked(host: SimulatedAgent, luc: Luc, file: Path) -> None:
    rules = "runningCapacity(@h1, 2); overbook(@h1, cpu_pct, 2);"
    file.write_text(f"{file.read_text()}[constraints]\nplasma = '{rules}'\n")
    ran = luc("run", file)
    assert "overbook({h1}, cpu_pct, 2)" in ran.err
    assert "--rules-for-all has it bind them" in ran.err
    assert [rule.vms for rule in record(host, "shop").constraints] == [("shop.db",)]
    assert "no effect" not in luc("apply", file, "--yes", "--rules-for-all").err
    assert [rule.vms for rule in record(host, "shop").constraints] == [(), ()]


def test_one_line_starts_a_vm_and_stands_for_a_file(host: SimulatedAgent, luc: Luc, tmp_path: Path) -> None:
    key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIA anna@laptop"
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "authorized_keys").write_text(f"# who may log in here\n{key}\n")
    done(luc, "launch mini web --cpu 2 --memory 0.5G --disk 20.5GiB --publish 443:8443 --restart")
    ve = parse_ve(luc("info", "web", "--file").out)
    for (vm,) in (ve.vms, record(host, "web").vms):
        assert (vm.id, vm.image, vm.cpu, vm.memory_mib, vm.disk_gib) == ("web.web", "mini", 2, 512, 21)
        assert vm.cloud_init.ssh_keys == (key,)
    assert [(entry.port, entry.at) for entry in ve.publish] == [(443, 8443)]
    assert (ve.reliability.restart, "durability" in ve.source) == ("on-failure", False)
    for typed, said in (
        ("--memory 2", "write 512m or 2g"),
        ("--publish http", "'http' is not a port"),
        ("--publish 443:99999", "--publish: '443:99999' is not a port"),
        ("--publish 53/sctp", "write 443, 443:8443 or 53/udp"),
        ("--ipv6", "add --publish 443"),
        ("--disk 99999g", "error: vm.disk_gib: "),
    ):
        ran = luc("launch", "mini", "other", *typed.split())
        assert (ran.code, said in ran.err) == (2, True), ran.err


def test_one_line_publishes_udp_and_ipv6(host: SimulatedAgent, luc: Luc) -> None:
    done(luc, "launch mini dns --publish 53/tcp --publish 53:5353/UDP --ipv6")
    ports = [(entry.protocol, entry.at, entry.ipv6) for entry in record(host, "dns").published]
    assert ports == [("tcp", 53, True), ("udp", 5353, True)]
    assert ":53/udp leads to port 5353 of dns, also by IPv6" in luc("info", "dns").out


def test_load_reaches_all_vms_of_a_ve_or_a_host(host: SimulatedAgent, luc: Luc, file: Path) -> None:
    file.write_text(f"{file.read_text()}count = 3\n")
    done(luc, f"run {file}")
    assert [each["vm"] for each in done(luc, "load shop cpu:20")] == ["shop.db1", "shop.db2", "shop.db3"]
    done(luc, "load h1 cpu:5")
    loads = {(vm["node"], vm["workload"]) for vm in done(luc, "ps")}
    assert loads == {("h1", "cpu:5"), ("h2", "cpu:20")}
    assert {e.by for e in host.luc.simulation.events if e.kind == "vm.workload"} == {ME}
    assert "no VM is called h9" in luc("load", "h9", "idle").err


@pytest.mark.usefixtures("host")
def test_more_cpus_than_any_host_has_get_a_warning(luc: Luc, file: Path) -> None:
    for cpu, warned in ((2, False), (64, True)):
        file.write_text(f"{VE.format(tags='')}cpu = {cpu}\n")
        assert (f"shop.db asks for {cpu} CPUs, and the largest host has 2" in luc("plan", file).err) is warned


def test_events_show_who_caused_them(agent: FakeAgent, luc: Luc) -> None:
    event = Event(0.0, "h1", "vm.boot", "shop.db", "asked to run", {"by": "anna"})
    agent.events = (event, replace(event, data={}))
    first, second = luc("events").out.splitlines()
    assert first == f"{second} (by anna)"


def test_under_sudo_the_owner_is_who_logged_in(host: SimulatedAgent) -> None:
    login = "echo 4711 > /proc/self/loginuid || exit 77"
    program = "from lucos.api import Client, requests; Client().call(requests.Launch('mini', 'web'))"
    ran = subprocess.run(
        ["sh", "-c", f'{login}; exec "$@"', "sh", sys.executable, "-c", program], check=False
    )
    if ran.returncode == 77:
        pytest.skip("this process may not begin a login")
    assert record(host, "web").owner == user_name(4711)
    assert [e.by for e in host.luc.simulation.events if e.kind == "vm.boot"] == [user_name(4711)]


def test_only_the_reboot_that_a_user_asked_for_names_that_user(host: SimulatedAgent, luc: Luc) -> None:
    done(luc, "launch mini web")
    node = done(luc, "reboot web")[0]["node"]
    host.luc.fleet.reboot(node, "web.web")
    host.pass_time(5.0)
    assert [e.by for e in host.luc.simulation.events if e.kind == "vm.rebooted"] == [ME, ""]


def test_the_removal_of_a_host_names_who_asked(host: SimulatedAgent, luc: Luc) -> None:
    host.luc.crash_host("h2")
    host.pass_time(60.0)
    assert luc("node", "remove", "h2", "--yes").code == 0
    assert [(e.kind, e.subject, e.by) for e in host.recorded] == [("node.removed", "h2", ME)]


def test_batch_jobs_name_who_asked_and_take_no_tags(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, luc: Luc, file: Path
) -> None:
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    with closing(SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings(strategy="queue"))) as host:
        ran = luc("queue", "submit", file)
        assert (ran.code, f"{file}:4:1: batch jobs have no tags" in ran.err) == (2, True), ran.err
        file.write_text(VE.format(tags=""))
        done(luc, f"queue submit {file}")
        Client().call(requests.Prioritize("shop", 5))
        Client().call(requests.Cancel("shop"))
        named = [e.kind for e in host.luc.simulation.events if e.by == ME]
        assert named == ["vjob.submitted", "vjob.priority", "vjob.cancelled"]


def test_an_agent_of_an_earlier_release_is_named_as_the_cause(agent: FakeAgent, luc: Luc, file: Path) -> None:
    agent.answers["run"] = InputError("run: Object contains unknown field `file`")
    assert "the agent is of an earlier release" in luc("run", file).err


def test_a_program_of_an_earlier_release_runs_its_record(host: SimulatedAgent, file: Path) -> None:
    Client().call(requests.Run(parse_ve(file.read_text())))
    assert [*host.luc.fleet.running()] == ["shop.db"]


def test_what_cloud_init_ignores_is_said_once_with_or_without_an_agent(
    host: SimulatedAgent, luc: Luc, tmp_path: Path
) -> None:
    (file := tmp_path / "site.luc").write_text(
        '[ve]\nname = "site"\nimage = "mini"\n[[vm]]\nname = "a"\n'
        '[cloud-init]\nuser_data = "#cloud-config\\nnetwork: {}"\n'
    )
    said = "warning: cloud-init.user_data: cloud-init ignores network"
    assert luc("plan", file, "--socket", tmp_path / "none.sock").err.count(said) == 1
    ran = luc("apply", file, "--yes")
    assert (ran.code, ran.err.count(said)) == (0, 1)
    assert record(host, "site").vms
