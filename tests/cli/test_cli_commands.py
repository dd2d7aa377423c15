"""Every command against a fake agent: what is asked, and what is shown as table, JSON and YAML."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from fake_agent import ANSWERS, DB, EVENTS, H1, SHOP, WEB1, WEB2, FakeAgent
from rich.markup import render
from typer.main import get_command

from lucos.api import requests
from lucos.api.alerts import ReceiverRow
from lucos.api.answers import DrainReport, GuestRan, Info, Outcome
from lucos.api.auth.sessions import OidcSettings
from lucos.api.backups import TargetRow
from lucos.api.web import UserRow, WebSettings, WebState
from lucos.cli.main import app
from lucos.cli.output.columns import VM_COLUMNS
from lucos.cli.output.render import delay_printer, event_printer, table
from lucos.common.errors import Refused, UnknownObject
from lucos.model import Event, VmSpec

Luc = Callable[..., Any]

LISTINGS = {
    ("ps",): "ps",
    ("ve", "ls"): "ves",
    ("node", "ls"): "nodes",
    ("disk", "ls"): "disks",
    ("disk", "attach", "data", "shop.db"): "attachdisk",
    ("info", "shop.web1"): "info",
    ("pause", "shop.db"): "pause",
    ("suspend", "shop"): "suspend",
    ("resume", "shop.db"): "resume",
    ("stop", "shop.db"): "stop",
    ("start", "shop.db"): "start",
    ("reboot", "shop.db"): "reboot",
    ("reset", "shop.db", "--yes"): "reboot",
    ("rm", "shop.db", "--yes"): "delete",
    ("kill", "shop.db", "--yes"): "kill",
    ("node", "drain", "h2"): "drain",
}


@pytest.mark.parametrize("command", LISTINGS, ids=" ".join)
def test_programs_get_the_protocols_structs(agent: FakeAgent, luc: Luc, command: tuple[str, ...]) -> None:
    expected = msgspec.json.decode(msgspec.json.encode(ANSWERS[LISTINGS[command]]))
    assert msgspec.json.decode(luc(*command, "-o", "json").out) == expected
    assert yaml.safe_load(luc(*command, "-o", "yaml").out) == expected


@pytest.mark.parametrize("command", LISTINGS, ids=" ".join)
def test_pipes_get_whole_cells_and_no_colour(agent: FakeAgent, luc: Luc, command: tuple[str, ...]) -> None:
    long = "x" * 60
    agent.answers["ps"] = [WEB1, msgspec.structs.replace(WEB2, id=f"shop.{long}", workload=long)]
    agent.answers["nodes"] = [msgspec.structs.replace(H1, violation=long)]
    agent.answers["ves"] = [msgspec.structs.replace(SHOP, nodes=tuple(f"host{n}" for n in range(40)))]
    ran = luc(*command)
    assert ran.code == 0
    assert "\033" not in ran.out
    assert "…" not in ran.out


def test_a_terminal_keeps_state_and_address_beside_a_long_name() -> None:
    row = msgspec.structs.replace(WEB1, id="x" * 53, address="192.0.2.100")
    _, line = table([row], VM_COLUMNS, width=100, colour=False)
    assert (len(line) <= 100, line.split()[1:4]) == (True, ["running", "h1", "192.0.2.100"])


def test_ps_shows_states_units_and_migrations(agent: FakeAgent, luc: Luc) -> None:
    assert luc("ps", "shop").out.splitlines() == [
        "VM         STATE            HOST  CPUS  CPU USED  WANTED   MEMORY  IMAGE  WORKLOAD",
        "shop.db    paused           h2       2       0 %     0 %   96 MiB  mini",
        "shop.web1  running          h1       1      41 %    83 %   96 MiB  mini   cpu:80",
        "shop.web2  migrating to h3  h2       1       5 %     5 %  1.5 GiB  mini   tick+cpu:5",
    ]
    assert agent.asked(requests.Ps) == [requests.Ps("shop")]


def test_ps_sorts_numbers_by_value_in_text_only(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, id=vm) for vm in ("shop.w10", "shop.w2")]
    text, data = luc("ps").out, luc("ps", "-o", "json").out
    assert text.index("w2") < text.index("w10")
    assert data.index("w10") < data.index("w2")


def test_ps_and_info_show_a_shutdown(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, doing="shutdown")]
    assert "shop.web1  shutting down" in luc("ps").out
    assert '"state": "running"' in luc("ps", "-o", "json").out
    assert "may take 600 s (shutdown_timeout_s)" in luc("info", "shop.web1").out


def test_ps_does_not_promise_saved_memory_of_a_vm_that_waits_for_others(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, state="sleeping", trouble="waits for db")]
    assert "shop.web1  waiting" in luc("ps").out
    assert '"state": "sleeping"' in luc("ps", "-o", "json").out


def test_watch_thins_out_progress_that_only_counts(capsys: pytest.CaptureFixture[str]) -> None:
    tell = event_printer()
    for at_s in range(60):
        tell(Event(at_s, "h1", "vm.progress", "shop.db", f"its power is cut in {60 - at_s} s"))
    tell(Event(60, "h1", "vm.progress", "shop.db", "being switched off"))
    told = [line.split()[-2] for line in capsys.readouterr().err.splitlines()]
    assert told == ["60", "30", "switched"]


def test_keepalives_are_not_printed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.cli.output.render.PROGRESS_S", 0.0)
    tell, keepalive = delay_printer(), Event.keepalive(0.0, "h1", "shop")
    tell(msgspec.structs.replace(keepalive, text="other words"))
    tell(msgspec.structs.replace(keepalive, data={}))  # as 0.4.0 sends it
    tell(Event(0.0, "h1", "vm.progress", "shop", "booting"))
    (line,) = capsys.readouterr().err.splitlines()
    assert "booting" in line


def test_ps_shows_the_addresses_that_vms_have(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, address="10.1.0.2"), DB]
    titles, _, web1 = luc("ps").out.splitlines()
    assert web1[titles.index("ADDRESS") :].startswith("10.1.0.2 ")


def test_node_ls_says_what_is_wrong(agent: FakeAgent, luc: Luc) -> None:
    out = luc("node", "ls").out
    assert "83 of 50 %" in out
    assert "1.6 GiB of 1 GiB" in out
    assert "cpu, partition h1-7" in out
    assert out.count("draining") == 1


def test_empty_listings_say_what_to_do(agent: FakeAgent, luc: Luc) -> None:
    agent.answers |= {"ps": [], "ves": []}
    assert "luc run" in luc("ps").out
    assert "luc run" in luc("ve", "ls").out
    assert luc("ps", "-o", "json").out.strip() == "[]"


@pytest.mark.parametrize("silent", ["hosts", "registry"])
def test_ps_on_an_isolated_host_does_not_say_that_no_vm_runs(agent: FakeAgent, luc: Luc, silent: str) -> None:
    agent.answers["ps"] = []
    agent.warnings = (Event(0, "h2", "warning", silent, "no answer from h1, h3"),)
    assert luc("ps").out == "no VM found on the hosts that answer\n"


def test_info_shows_facts_and_constraints(agent: FakeAgent, luc: Luc) -> None:
    out = luc("info", "shop.web1").out
    assert out.startswith("vm shop.web1\n")
    assert "accel      tcg" in out
    assert "up         yes" in out
    assert "cpu model  EPYC" in out
    assert "spread({shop.web1, shop.web2})" in out
    large = VmSpec("shop.web1", "shop", "mini", disk_gib=40)
    agent.answers["info"] = msgspec.structs.replace(ANSWERS["info"], spec=large)
    assert "disk      at least 40 GiB" in luc("info", "shop.web1").out
    agent.answers["info"] = Info("ve", "shop", SHOP, vms=(WEB1,))
    assert "luc info shop.web1 says more" in luc("info", "shop").out


def test_events_are_aligned_lines(agent: FakeAgent, luc: Luc) -> None:
    time.tzset()
    before_s = time.time()
    ran = luc("events", "--since", "10m", "--limit", "5")
    assert ran.out.splitlines() == [
        "22:13:20.250  h1      violation.start       h1              wants 83 % of 50 %",
        "22:13:21.500  h1      migration.end         shop.web1       h1 -> h3",
    ]
    (asked,) = agent.asked(requests.Events)
    assert before_s - 600 <= asked.since_s <= time.time() - 600
    assert (asked.limit, asked.follow) == (5, False)


def test_followed_events_as_json_lines_and_yaml_documents(agent: FakeAgent, luc: Luc) -> None:
    expected = [msgspec.to_builtins(event) for event in EVENTS]
    ran = luc("events", "--follow", "-o", "json")
    assert [msgspec.json.decode(line) for line in ran.out.splitlines()] == expected
    assert agent.asked(requests.Events)[0].follow
    assert list(yaml.safe_load_all(luc("events", "-o", "yaml").out)) == expected


def test_top_once(agent: FakeAgent, luc: Luc) -> None:
    ran = luc("top", "--once")
    lines = ran.out.splitlines()
    assert "1 of 2 hosts" in lines[0]
    assert "violations: h1" in lines[0]
    assert "████████████" in ran.out
    assert "violation.start" in ran.out
    assert max(map(len, lines)) <= 100


def test_run_sends_the_file_and_shows_its_vms(agent: FakeAgent, luc: Luc) -> None:
    file = Path(__file__).parents[2] / "examples" / "web.luc"
    ran = luc("run", file, "--watch", "--timeout", "60")
    assert ran.code == 0
    assert "violation.start" in ran.err
    assert "shop.web1  running" in ran.out
    (asked,) = agent.asked(requests.Run)
    assert (asked.timeout_s, asked.ve, asked.file.text) == (60, None, file.read_text())
    assert msgspec.json.decode(luc("run", file, "-o", "json").out) == [
        msgspec.json.decode(msgspec.json.encode(SHOP))
    ]


def test_bad_file_is_refused_before_an_agent_is_sought(tmp_path: Path, luc: Luc) -> None:
    file = tmp_path / "bad.luc"
    file.write_text('[ve]\nname = "a"\nimage = "mini"\n[[vm]]\nname = "x"\ncpu = "two"\n')
    ran = luc("run", file)
    assert ran.code == 2
    assert ran.err == f"error: {file}:6:1: vm.cpu: must be a whole number from 1 to 255, not 'two'\n"


def test_adopt_and_release(agent: FakeAgent, luc: Luc) -> None:
    assert "shop.web1" in luc("adopt", "Web (old)", "--ve", "shop").out
    assert agent.asked(requests.Adopt) == [requests.Adopt("Web (old)", "shop")]
    assert agent.asked(requests.Ps) == [requests.Ps("shop")]
    assert msgspec.json.decode(luc("release", "shop", "-o", "json").out)[0]["state"] == "released"
    assert agent.asked(requests.Release) == [requests.Release("shop")]


def test_what_libvirt_calls_a_vm_gives_a_terminal_no_orders(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, image="db\x9b2J (libvirt)")]
    assert "db\ufffd2J (libvirt)" in luc("ps").out
    agent.answers["adopt"] = UnknownObject("no VM of libvirt is called x", hint="there are: d\x9b2Jb")
    assert "hint: there are: d\ufffd2Jb" in luc("adopt", "x").err


def test_migrate_and_load(agent: FakeAgent, luc: Luc) -> None:
    out = luc("migrate", "web1", "h3", "--force").out
    assert out.splitlines()[1].split() == ["shop.web1", "ok", "running", "h3", "2.9", "s", "61", "ms"]
    assert agent.asked(requests.Migrate) == [requests.Migrate("web1", "h3", force=True)]
    assert luc("load", "web1", "tick+cpu:20").code == 0
    assert agent.asked(requests.Workload) == [requests.Workload("web1", "tick+cpu:20", 300.0)]
    ran = luc("load", "web1", "cpu:200")
    assert ran.code == 2
    assert "cpu needs a whole number from 1 to 100" in ran.err


def test_failed_outcomes_are_shown_and_exit_6(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["stop"] = [
        Outcome("shop.a", True, "ready"),
        Outcome("shop.b", False, "running", "h1", "did not power off within 30 s"),
    ]
    ran = luc("stop", "shop")
    assert ran.code == 6
    assert "did not power off" in ran.out
    assert "failed for 1 of 2 VMs, shop.b: did not power off within 30 s" in ran.err
    assert "hint: luc events" in ran.err


def test_stop_can_keep_the_disks_and_stops_nothing_if_that_fails(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["checkpoint"] = [Outcome("shop.db", True, "running", "h2")]
    assert luc("stop", "shop.db", "--keep").code == 0
    assert [request.op for request in agent.requests] == ["checkpoint", "stop"]
    agent.requests.clear()
    agent.answers["checkpoint"] = [Outcome("shop.db", False, "running", "h1", "the store is away")]
    ran = luc("stop", "shop.db", "--keep")
    assert ran.code == 6
    assert "the store is away" in ran.err
    assert [request.op for request in agent.requests] == ["checkpoint"]


def test_kill_and_leave_ask_first(agent: FakeAgent, luc: Luc) -> None:
    for command in (["kill", "shop.db"], ["node", "leave"]):
        ran = luc(*command)
        assert ran.code == 2
        assert "--yes" in ran.err
    assert agent.requests == [requests.Info("shop.db")]
    assert luc("node", "leave", "--yes").code == 0
    assert agent.asked(requests.Leave)
    assert luc("node", "remove", "h3", "--yes").code == 0
    assert agent.asked(requests.Remove) == [requests.Remove("h3")]


def test_node_remove_names_the_secrets_that_the_host_keeps(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["targets"] = [TargetRow("nas", "/mnt/nas/luc"), TargetRow("far", "s3://bucket/luc")]
    agent.answers["receivers"] = [ReceiverRow("ops", "mail", ""), ReceiverRow("chat", "webhook", "")]
    agent.answers["showoidc"] = OidcSettings("https://id.example.org", "luc", {}, "groups", (), "")
    agent.answers["users"] = [UserRow("anna", "look", login="password"), UserRow("bob", "look", login="oidc")]
    agent.answers["webstatus"] = WebState(WebSettings(key="/etc/ssl/luc.key"), [])
    said = luc("node", "remove", "h3", "--yes").err
    assert "backup target nas: close /mnt/nas/luc to the host" in said
    assert "backup target far: revoke its S3 credentials" in said
    for command in ("alert add ops --mail", "alert add chat --webhook", "user password anna", "token rm"):
        assert f"luc {command}" in said
    assert "luc web oidc enable https://id.example.org" in said
    assert "/etc/ssl/luc.key" in said
    assert "user_data" in said
    assert "bob" not in said

    agent.answers["receivers"] = Refused("no quorum")
    said = luc("node", "remove", "h3", "--yes").err
    assert "webhook URLs: not listed (no quorum); see luc alert receivers" in said
    assert "luc user password anna" in said


def test_drain_and_undrain(agent: FakeAgent, luc: Luc) -> None:
    ran = luc("node", "drain", "h2", "--no-wait", "--timeout", "9")
    assert ran.out == "shop.db left h2\n"
    assert agent.asked(requests.Drain) == [requests.Drain("h2", wait=False, timeout_s=9)]
    agent.answers["drain"] = DrainReport("h2", (), {"shop.db": "ban leaves it nowhere to go"})
    ran = luc("node", "drain", "h2")
    assert ran.code == 6
    assert "ban leaves it nowhere to go" in ran.out
    assert luc("node", "undrain", "h2").code == 0
    assert agent.asked(requests.Undrain) == [requests.Undrain("h2")]


@pytest.mark.parametrize(
    ("error", "code"), [(UnknownObject("no VM x", hint="luc ps"), 2), (Refused("busy"), 5)]
)
def test_the_agents_errors_keep_their_exit_code(
    agent: FakeAgent, luc: Luc, error: Exception, code: int
) -> None:
    agent.answers["info"] = error
    ran = luc("info", "x")
    assert (ran.code, ran.out) == (code, "")
    assert ran.err.startswith(f"error: {error}\n")


def test_console_piped(agent: FakeAgent, luc: Luc, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "typed").write_bytes(b"ls\r")
    with open(tmp_path / "typed") as typed:
        monkeypatch.setattr("sys.stdin", typed)
        ran = luc("console", "web1")
    assert ran.out.replace("\r", "") == "welcome to shop.web1\nyou typed ls"
    assert agent.asked(requests.Console) == [requests.Console("web1")]


def test_a_ve_of_one_row_keeps_its_order(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [DB]
    assert luc("ps").out.splitlines()[1].startswith("shop.db  paused")


def test_data_disks(agent: FakeAgent, luc: Luc) -> None:
    assert luc("disk", "attach", "data", "shop.db").out == "attached data: shop.db has it\n"
    assert agent.requests[-1] == requests.AttachDisk("data", vm="shop.db")
    luc("disk", "create", "data", "--size", "100")
    assert agent.requests[-1] == requests.CreateDisk("data", size_gib=100)
    luc("disk", "revert", "data@3", "--yes")
    assert agent.requests[-1] == requests.RevertDisk("data", version=3)
    mistakes = (
        (("create", "data"), "how large?"),
        (("create", "my disk", "--size", "1"), "cannot be called 'my disk'"),
        (("revert", "data"), "names no snapshot"),
    )
    for command, said in mistakes:
        ran = luc("disk", *command, "--yes") if "revert" in command else luc("disk", *command)
        assert ran.code == 2
        assert said in ran.err


@pytest.mark.parametrize(
    ("typed", "restart"),
    [
        ("debian web", "never"),
        ("debian web --restart", "on-failure"),
        ("--restart debian web", "on-failure"),
        ("debian --restart always web", "always"),
        ("debian web --restart=always", "always"),
    ],
)
def test_one_line_says_when_its_vm_restarts(agent: FakeAgent, luc: Luc, typed: str, restart: str) -> None:
    assert luc("launch", *typed.split()).code == 0
    (asked,) = agent.asked(requests.Launch)
    assert (asked.restart or "never") == restart


def test_a_command_in_one_guest_is_as_if_it_ran_here(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["exec"] = [GuestRan("shop.db", 3, "out\n", "err\n")]
    ran = luc("exec", "db", "--", "sh", "-c", "echo 'a  b'; exit 3")
    assert (ran.code, ran.out, ran.err) == (3, "out\n", "err\n")
    (asked,) = agent.asked(requests.Exec)
    assert (asked.target, asked.line) == ("db", """sh -c 'echo '"'"'a  b'"'"'; exit 3'""")


def test_commands_and_their_output_are_text(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["exec"] = [GuestRan("shop.db", 0, b"\xff".decode(errors="replace"), "")]
    assert "not UTF-8 were replaced" in luc("exec", "db", "cat /bin/sh").err
    refused = luc("exec", "db", "echo", b"\xff".decode(errors="surrogateescape"))
    assert (refused.code, "is not UTF-8 text" in refused.err) == (2, True)


def test_what_many_guests_say_alike_is_shown_once(agent: FakeAgent, luc: Luc) -> None:
    alike = [GuestRan(f"shop.web{n}", 0, "6.1.0\n") for n in range(1, 10)]
    agent.answers["exec"] = [
        *alike,
        GuestRan("shop.db", 1, "", "no \033[31mmodule\n"),
        GuestRan("old.a", error="why"),
    ]
    ran = luc("exec", "shop*", "uname", "-r")
    assert ran.out.splitlines() == [
        f"{', '.join(f'shop.web{n}' for n in range(1, 9))} and 1 more:",
        "  6.1.0",
        "shop.db (exit code 1):",
        "  no \ufffd[31mmodule",
        "old.a (failed):",
        "  why",
    ]
    assert (ran.code, "2 of 11 VMs: 9 with exit code 0, 1 with exit code 1" in ran.err) == (6, True)


@pytest.mark.parametrize(
    ("typed", "line", "timeout_s"),
    [
        ("db --timeout 5 -- ls -l", "ls -l", 5),
        ("--timeout 5 db -- ls -l", "ls -l", 5),
        ("--each db --timeout=5 -o json ls -l", "ls -l", 5),
        ("db curl --timeout 5 -- x", "curl --timeout 5 -- x", 60),
        ("db -- --timeout 5", "--timeout 5", 60),
    ],
)
def test_options_of_exec_end_where_the_command_begins(
    agent: FakeAgent, luc: Luc, typed: str, line: str, timeout_s: float
) -> None:
    assert luc("exec", *typed.split()).code == 0
    assert agent.asked(requests.Exec) == [requests.Exec("db", line, timeout_s, 0, shell="any")]


@pytest.mark.parametrize("typed", ["db --timeout", "db --timeout 5", "db --timeout 5 --", "db --tmeout 5 ls"])
def test_exec_runs_nothing_of_a_mistyped_line(agent: FakeAgent, luc: Luc, typed: str) -> None:
    assert (luc("exec", *typed.split()).code, agent.asked(requests.Exec)) == (2, [])


def test_ps_has_no_column_for_workloads_where_no_vm_has_one(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, image="debian", workload="idle")]
    assert luc("ps").out.splitlines()[0].split()[-1] == "IMAGE"
    assert '"workload": "idle"' in luc("ps", "-o", "json").out


def test_help_shows_everyday_commands_first(luc: Luc) -> None:
    shown = luc("--help").out
    places = [shown.index(word) for word in ("Everyday", " ps ", "Hosts", " cluster", "Labs", " sim ")]
    assert places == sorted(places)


def test_sizes_of_disks_may_have_units(agent: FakeAgent, luc: Luc) -> None:
    sizes = ("3", "2g", "1 TiB", "512m", "0", "17t", "big")
    assert [luc("disk", "resize", "data", size).code for size in sizes] == [0, 0, 0, 0, 2, 2, 2]
    assert [request.size_gib for request in agent.asked(requests.ResizeDisk)] == [3, 2, 1024, 1]


def test_exec_names_the_vm_once(agent: FakeAgent, luc: Luc) -> None:
    agent.answers["exec"] = [GuestRan("shop.db", error="shop.db: no agent")]
    assert luc("exec", "db", "true").err == "error: failed for shop.db: no agent\n"


def test_help_loses_no_word_to_markup() -> None:
    commands: list[Any] = [get_command(app)]
    for command in commands:
        if hasattr(command, "list_commands"):
            commands.extend(command.get_command(None, name) for name in command.list_commands(None))
        for text in filter(None, (command.help, command.epilog, *(each.help for each in command.params))):
            assert render(text).plain == text.replace("\b", "")
