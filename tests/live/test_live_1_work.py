"""The daily work of a LUC of real guests: moving them, watching them, relieving and emptying hosts."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest
from live_luc import LiveLuc, Pulse, figure

from lucos.lab.demo import calibrate
from lucos.lab.demo_report import Account, Report
from lucos.lab.processes import PATIENCE_S, wait_until

pytestmark = pytest.mark.lab


def test_a_guest_counts_on_while_it_moves(luc: LiveLuc) -> None:
    where = luc.where()
    mate = next(vm for vm in ("live.a1", "live.a2") if where[vm] != where["live.c"])
    with Pulse(luc, "live.c") as pulse:
        luc.wait_ticks(["live.c"])
        ran = luc.luc("migrate", "c", where[mate], "-o", "json")
        assert ran.returncode == 0, ran.stderr
        luc.wait_ticks(["live.c"], count=4)
    (outcome,) = json.loads(ran.stdout)
    assert (outcome["vm"], outcome["ok"], outcome["node"]) == ("live.c", True, where[mate])
    ticks = luc.assert_one_life("live.c")
    assert [tick.host for tick in ticks] == sorted(
        (tick.host for tick in ticks), key=[where["live.c"], where[mate]].index
    )
    assert {tick.host for tick in ticks} == {where["live.c"], where[mate]}

    assert outcome["downtime_ms"] > 0
    frozen_s = max(wall_s - guest_s for wall_s, guest_s, _ in pulse.gaps())
    longest_s = max(wall_s for wall_s, _, _ in pulse.gaps())
    figure(
        f"moved in {outcome['duration_s']:.1f} s, {outcome['downtime_ms']:.0f} ms of downtime reported; "
        f"clock stood still {frozen_s * 1000:.0f} ms, longest silence {longest_s * 1000:.0f} ms"
    )
    luc.assert_each_runs_once()


@pytest.mark.slow
def test_connections_outlive_a_move_to_another_site(luc: LiveLuc) -> None:
    """One guest keeps asking another, by name and by address, while that moves from site to site."""
    where, asked = luc.where(), ("ping:c", "talk:c", f"ping:{luc.address('live.c', 6)}")
    watcher = next(vm for vm in ("live.a1", "live.a2") if where[vm] != where["live.c"])
    luc.load(watcher, "+".join(("tick", *asked)))

    def heard(more: int, than: dict[str, tuple[int, int, str]]) -> bool:
        now = luc.peers(watcher)
        return all(peer in now and now[peer][0] >= than.get(peer, (0, 0, ""))[0] + more for peer in asked)

    wait_until(lambda: heard(5, {}), PATIENCE_S, "answers", poll_s=0.2)
    for host in ("h3", "h1") if where["live.c"] != "h3" else ("h1", "h3"):
        ran = luc.luc("migrate", "c", host)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        before = luc.peers(watcher)
        wait_until(lambda before=before: heard(10, before), PATIENCE_S, "answers after the move", poll_s=0.2)
    after = luc.peers(watcher)
    figure(", ".join(f"{peer} silent for {after[peer][1]} ms at most" for peer in asked))
    assert {state for _, _, state in after.values()} == {"ok"}


def test_the_console_shows_a_guest_of_another_host(luc: LiveLuc) -> None:
    vm, host = next((vm, host) for vm, host in sorted(luc.where().items()) if host != "h1")
    said = len(luc.ticks(vm))
    with luc.start("console", vm, host="h1") as console:
        try:
            assert console.stdout is not None
            heard = [console.stdout.readline().split() for _ in range(6)]
        finally:
            console.kill()
    # The first line may be the rest of one.
    numbers = [int(words[1]) for words in heard[1:]]
    assert numbers == list(range(numbers[0], numbers[0] + 5)), (vm, host)
    assert numbers[-1] > said
    assert {words[3] for words in heard[1:]} == {f"boot={luc.ticks(vm)[0].boot}"}


def test_a_command_runs_in_all_guests(luc: LiveLuc) -> None:
    ran = luc.luc("exec", "-o", "json", "live.*", "hostname")
    assert ran.returncode == 0, ran.stderr
    assert {said["vm"]: said["out"].strip() for said in json.loads(ran.stdout)} == {
        vm: vm for vm in luc.where()
    }


def test_an_overloaded_host_is_relieved_by_a_move_its_neighbours_agreed_on(luc: LiveLuc) -> None:
    # Two such guests are too much for a host, and one fits on any.
    workload, _ = calibrate(luc.client(), "live.c", 0.6 * luc.nodes()["h1"].cpu_capacity_pct, "tick")
    luc.wait_calm()
    where = luc.where()
    host = where.pop("live.c")
    busy = ["live.c", min(where, key=lambda vm: where[vm] != host)]
    if where[busy[1]] != host:
        ran = luc.luc("migrate", busy[1], host)
        assert ran.returncode == 0, ran.stderr
    began_s = time.time()
    luc.load(busy[1], workload)
    start = luc.news.wait("violation.start", host, since_s=began_s)
    end = luc.news.wait("violation.end", host, since_s=start.time_s)
    luc.wait_calm()

    def during(kind: str) -> list[float]:
        return [event.time_s - start.time_s for event in luc.news.past(kind, since_s=start.time_s)]

    solved, moves = during("partition.solved"), during("migration.start")
    figure(
        f"first migration {moves[0] * 1000:.0f} ms after the overload, which ended after "
        f"{end.time_s - start.time_s:.1f} s; {len(during('partition.grown'))} joined, {len(moves)} VMs moved"
    )
    assert during("partition.started")[0] < solved[0] < moves[0]
    # One neighbour is enough, unless that is busy itself.
    assert during("partition.grown")[0] < solved[0]
    assert len(during("migration.end")) == len(moves)
    dissolved = luc.news.past("partition.dissolved", since_s=start.time_s)
    assert dissolved
    assert dissolved[0].subject.startswith(f"{host}#")

    after = luc.where()
    assert {after[vm] for vm in busy} > {host}
    account = Account(Report(len(luc.hosts), len(luc.vms), {}), print, 0.0)
    account.check_rules(luc.ve.constraints, after)
    assert account.report.constraints_broken == []
    luc.assert_each_runs_once()
    luc.wait_ticks()
    for vm in luc.vms:
        luc.assert_one_life(vm)


def extra(tmp_path: Path, host: str) -> Path:
    """A VE of one guest that must be on `host`."""
    path = tmp_path / "extra.luc"
    rule = f"fence({{x}}, {{@{host}}});"
    path.write_text(
        f'[ve]\nname = "extra"\nimage = "mini"\n[[vm]]\nname = "x"\nworkload = "tick"\n'
        f"[constraints]\nplasma = '{rule}'\n"
    )
    return path


@pytest.mark.slow
def test_what_a_plan_shows_is_what_apply_does(luc: LiveLuc, tmp_path: Path) -> None:
    def planned(host: str) -> dict[str, Any]:
        """The plan once the guests are idle. While they are busy, it also moves others to make room."""
        actions: list[dict[str, Any]] = []

        def needs_no_room() -> bool:
            luc.wait_calm()
            ran = luc.luc("plan", str(extra(tmp_path, host)), "-o", "json")
            assert ran.returncode == 0, ran.stderr
            actions[:] = (step["action"] for step in json.loads(ran.stdout)["plan"]["actions"])
            return len(actions) <= 1

        wait_until(needs_no_room, PATIENCE_S, "a plan that moves no other guest", poll_s=0.5)
        (action,) = actions
        return action

    def applied(host: str) -> None:
        ran = luc.luc("apply", str(extra(tmp_path, host)), "--yes")
        assert ran.returncode == 0, ran.stderr
        assert luc.running()["extra.x"] == [host]

    try:
        assert planned("h2") == {"type": "boot", "vm": "extra.x", "node": "h2"}
        assert "extra.x" not in luc.running()
        began_s = time.monotonic()
        applied("h2")
        figure(f"planned and started in {time.monotonic() - began_s:.1f} s")
        luc.load("extra.x", "tick")
        assert planned("h1") == {"type": "migrate", "vm": "extra.x", "source": "h2", "destination": "h1"}
        assert luc.running()["extra.x"] == ["h2"]
        applied("h1")
        events = map(json.loads, luc.luc("events", "--limit", "1000", "-o", "json").stdout.splitlines())
        causes = {(e["kind"], e["node"], e["data"].get("by")) for e in events if e["subject"] == "extra.x"}
        assert {("vm.boot", "h2", "root"), ("migration.end", "h2", "root")} <= causes
        again = luc.luc("apply", str(extra(tmp_path, "h1")))
        assert (again.returncode, "nothing to do" in again.stdout) == (0, True)
    finally:
        luc.luc("rm", "extra", "--yes")
    luc.wait_calm()
    assert "extra.x" not in luc.running()


@pytest.mark.slow
def test_a_drained_host_is_empty_and_takes_guests_again(luc: LiveLuc) -> None:
    host = luc.where()["live.a1"]
    there = sorted(vm for vm, node in luc.where().items() if node == host)
    ran = luc.luc("node", "drain", host, "-o", "json")
    assert ran.returncode == 0, ran.stderr
    report = json.loads(ran.stdout)
    assert (report["node"], sorted(report["moved"]), report["stuck"]) == (host, there, {})
    assert luc.virsh(host, "list", "--name").split() == []
    assert luc.nodes()[host].draining
    refused = luc.luc("migrate", "c", host)
    assert refused.returncode == 6
    assert f"{host} is draining" in refused.stderr

    assert luc.luc("node", "undrain", host).returncode == 0
    luc.wait_calm()
    assert not luc.nodes()[host].draining
    assert luc.luc("migrate", "c", host).returncode == 0
    luc.wait_ticks()
    for vm in luc.vms:
        luc.assert_one_life(vm)
    luc.assert_each_runs_once()


@pytest.mark.slow
def test_what_must_not_leave_a_drained_host_stays_and_says_why(luc: LiveLuc, tmp_path: Path) -> None:
    try:
        assert luc.luc("run", str(extra(tmp_path, "h1"))).returncode == 0
        ran = luc.luc("node", "drain", "h1")
        assert ran.returncode == 6
        assert "extra.x stays on h1: no solution anywhere: " in ran.stdout
        assert "fence({extra.x}, {h1})" in ran.stdout
        assert luc.virsh("h1", "list", "--name").split() == ["extra.x"]
    finally:
        luc.luc("rm", "extra", "--yes")
        assert luc.luc("node", "undrain", "h1").returncode == 0
