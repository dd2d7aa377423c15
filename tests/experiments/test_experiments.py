"""Experiments in the simulator and with local steps: results, interruptions, reports, bad input, the fit."""

from __future__ import annotations

import csv
import re
import subprocess
import sys
from pathlib import Path

import pytest
from matplotlib.figure import Figure
from pyarrow import parquet

from lucos import __version__
from lucos.api import requests
from lucos.api.answers import Info
from lucos.cli.main import main
from lucos.common.errors import InputError, LucError, OperationFailed, Refused
from lucos.experiments import Experiment, Results, fit, write_report
from lucos.experiments.real import Lab
from lucos.experiments.report import missing_of
from lucos.experiments.testbeds import Simulator
from lucos.simulator.reports.compare import Spread
from lucos.simulator.reports.plots import draw_series

ROOT = Path(__file__).parents[2]
MOVES = """\
[experiment]
name = "moves"
[sweep]
guests = [1, 2, 4]
size = [100, 200]
link = [50, 100]
[hosts]
count = 2
link_mibps = "{{link}}"
[ve]
name = "x"
image = "mini"
[[vm]]
name = "w"
count = "{{guests}}"
memory_mib = "{{size}}"
[[step]]
do = "migrate"
to = "h1"
[[step]]
name = "move"
do = "migrate"
at_once = 4
"""
ONE = {"guests": 2, "size": 100, "link": 100}
LOCAL = """\
[experiment]
name = "sums"
description = "<b>"
repeat = 2
[sweep]
n = [1, 3]
sign = ["*", "/"]
[[step]]
name = "sum"
do = "local"
command = "test ! -e broken{{n}} && echo >>calls && echo $((6 {{sign}} {{n}}))"
[[step]]
name = "calls"
do = "local"
command = "wc -l <calls"
[[published]]
claim = "products are larger"
source = "a textbook"
figure = "sum.value"
of = { sign = "*" }
over = { sign = "/" }
"""
KILLED_IN_THE_SIXTH_RUN = """
import os, sys
from lucos.cli.main import main
from lucos.experiments.steps import Steps
keep = Steps._keep
def dying(self, *moves):
    if self._run.keys == {"guests": 2, "size": 100, "link": 100}:
        os.kill(os.getpid(), 9)
    keep(self, *moves)
Steps._keep = dying
main(sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def written(text: str, *steps: str) -> Path:
    Path("x.toml").write_text(text + "".join(f"[[step]]\n{step}\n".replace("; ", "\n") for step in steps))
    return Path("x.toml")


def luc(line: str) -> object:
    with pytest.raises(SystemExit) as end:
        main(["experiment", *line.split()])
    return end.value.code


def test_after_kill_9_it_ends_as_if_undisturbed_and_repeats_nothing() -> None:
    undisturbed = Experiment(written(MOVES)).run("calm", simulated=True)
    assert len(undisturbed.runs) == 12
    for row in undisturbed.rows():
        assert row["move.mean_s"] == pytest.approx(row["guests"] * row["size"] / row["link"], abs=0.05)
    line = "run x.toml --simulated -o killed"
    killed = subprocess.run([sys.executable, "-c", KILLED_IN_THE_SIXTH_RUN, "experiment", *line.split()])
    assert killed.returncode == -9
    before = {path: path.stat().st_mtime_ns for path in Path("killed").rglob("summary.json")}
    assert (len(before), Results("killed").missing) == (5, 7)
    assert luc(line) == 0
    assert Results("killed").runs == undisturbed.runs
    assert before == {path: path.stat().st_mtime_ns for path in before}


def test_a_fleet_restarts_after_a_fault_and_resumes_elsewhere() -> None:
    file = written(
        MOVES + '[reliability]\nrestart = "on-failure"\nrestart_from = "checkpoint"\n',
        'do = "checkpoint"',
        'do = "fault"; kind = "host killed"; hosts = "h2"; for_s = 40; background = true',
        'do = "wait"; until = "running"; name = "back"',
        'do = "wait"; for_s = 50',
        'do = "suspend"',
        'do = "drain"; hosts = "h1"',
        'do = "resume"; name = "resume"',
    )
    (row,) = Experiment(file, ONE).run("out", simulated=True).rows()
    assert 3 < row["back.duration_s"] < 40
    assert row["resume.moved"] == 2


def test_only_a_scheduler_ends_an_overload() -> None:
    text = MOVES.replace("[hosts]", 'by = ["none", "dvms"]\n[scheduler]\nstrategy = "{{by}}"\n[hosts]')
    steps = (
        'do = "load"; workload = "cpu:35"',
        'do = "wait"; for_s = 5',
        'do = "wait"; until = "relieved"; timeout_s = 60',
    )
    with pytest.raises(OperationFailed, match=r"1 of 2 runs failed.*by=none.*step wait: not done within"):
        Experiment(written(text, *steps), ONE).run("out", simulated=True)


def test_overcommitted_hosts_take_busy_vms_and_get_slow() -> None:
    text = MOVES.replace('"w"', '"w"\nworkload = "cpu:50"') + "[hypervisor]\ncopy_mibps = 100\n"
    file = written(text.replace("[hosts]", "[hosts]\novercommit = 4"))
    (row,) = Experiment(file, ONE).run("out", simulated=True).rows()
    assert row["move.mean_s"] == pytest.approx(6, abs=0.1)  # 3 cores are wanted of half a core


def test_it_waits_for_vjobs_and_fails_with_them() -> None:
    text = MOVES.partition("[[step]]")[0] + 'workload = "work:10@50"\n[scheduler]\nstrategy = "queue"\n'
    steps = ('do = "submit"; count = 2', 'do = "wait"; until = "finished"; name = "all"')
    (row,) = Experiment(written(text, *steps), ONE).run("out", simulated=True).rows()
    assert row["all.duration_s"] > 40
    cut_short = written(
        text + "[job]\nduration_s = 5\nduration_hard = true\n[scheduler.queue]\nperiod_s = 5\n", *steps
    )
    with pytest.raises(OperationFailed, match="vjob x1 is failed"):
        Experiment(cut_short, ONE).run("short", simulated=True)


def test_only_failed_runs_are_done_again() -> None:
    experiment = Experiment(written(LOCAL))
    Path("broken1").touch()
    with pytest.raises(OperationFailed, match=r"4 of 8 runs failed.*exit code 1"):
        experiment.run("out")
    Path("broken1").unlink()
    assert sorted(row["calls.value"] for row in experiment.run("out").rows()) == list(range(1, 9))
    with pytest.raises(Refused, match="another experiment is running"):
        experiment.run("out", say=lambda _: experiment.run("out"))
    with pytest.raises(InputError, match=r"other settings: command of step 1 \(sum\)$"):
        Experiment(written(LOCAL.replace("6", "7"))).run("out")


def test_the_report_has_intervals_and_published_results(capsys: pytest.CaptureFixture[str]) -> None:
    results = Experiment(written(LOCAL)).run("out")
    assert luc("report out --parquet") == 0
    assert "9  n = 3" in capsys.readouterr().out
    assert parquet.read_table("out/runs.parquet").to_pylist() == results.rows()
    means = csv.DictReader(Path("out/means.csv").read_text().splitlines())
    first = next(row for row in means if row["figure"] == "calls.value")
    assert (float(first["mean"]), float(first["ci95"])) == pytest.approx((3, 2 * 12.706))  # of 1 and 5
    page = Path("out/report.html").read_text()
    assert all(part in page for part in ("&lt;b&gt;", "a textbook", "<svg", "3±25"))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("[1, 2, 4]", "[1, 11]", "with guests = 11, size = 200, link = 50: 11 VMs would need 2,200 MiB"),
        ("[100, 200]", "[100, 2000]", "room for 0 VMs of 2000 MiB"),
        ("[1, 2, 4]", "[1, 0]", r"x.toml:15:1: vm.count.*with guests = 0"),
        ("[1, 2, 4]", "4", "x.toml:4:1: guests: must be a list"),
        ("[1, 2, 4]", "[1, 1]", "twice"),
        ('"moves"', '"moves"\nrepeat = 100', "1,200 runs"),
        ("{{size}}", "{{sise}}", "x.toml:16:1: .* did you mean size"),
        ('"{{size}}"', "100", "nothing uses size"),
        ("[hosts]", "[host]", "did you mean hosts"),
        ('"h1"', '"h3"', "no host h3"),
        ("at_once = 4", 'vms = "db*"', "x.toml:23:1: no VM is called db"),
        ("at_once = 4", "count = 3", "count is 3, and the VE has only 1 VM$"),
        ("at_once = 4", 'count = 3\nvms = "w*"', r"count is 3, and w\* matches only 1 VM$"),
        ("at_once = 4", "for_s = 4", "migrate has no field for_s"),
        ('"move"', '"deploy"', "two steps"),
        ('"migrate"\nat_once = 4', '"deploy"', "migrate needs a fleet"),
        ('"migrate"\nat_once = 4', '"wait"', "exactly one of"),
        ('"migrate"\nat_once = 4', '"load"\nworkload = "disk:0"', "disk needs a whole number"),
        ('"migrate"\nat_once = 4', '"exec"\ncommand = "true"', "simulated guests run no commands"),
        ('"migrate"\nat_once = 4', '"fault"\nkind = "host killed"\nhosts = "*"', "every host"),
        ("at_once = 4", '[[published]]\nclaim = "x"\nfigure = "move.mean_s"', "lacks source"),
    ],
)
def test_bad_input_is_refused_before_the_first_run(old: str, new: str, message: str) -> None:
    with pytest.raises(LucError, match=message):
        Experiment(written(MOVES.replace(old, new))).run("out", simulated=True, say=pytest.fail)


def test_shipped_and_shown_files_load() -> None:
    shown = re.findall(
        r"```toml experiment\n(.*?)```", (ROOT / "docs/how-to/experiments.md").read_text(), re.DOTALL
    )
    Path("shown.toml").write_text("".join(shown), encoding="utf-8-sig", newline="\r\n")
    for file in ("shown.toml", *(ROOT / "experiments").glob("*.toml")):
        assert len(Experiment(file).runs) > 1


def test_the_python_example_works() -> None:
    page = (ROOT / "docs/how-to/experiments.md").read_text()
    shown = dict(re.findall(r"```(toml experiment|python)\n(.*?)```", page, re.DOTALL))
    Path("moves.toml").write_text(shown["toml experiment"])
    exec(shown["python"], {})
    assert Path("results/mine/report.html").exists()


def test_a_failure_is_reported_until_its_run_succeeds(capsys: pytest.CaptureFixture[str]) -> None:
    written(LOCAL.replace("test !", ": '<i>'; test !"))
    Path("broken1").touch()
    assert luc("run x.toml --set n=1 -o out") == 6
    assert "luc experiment report out " in capsys.readouterr().err
    for line in ("report out --parquet", "run x.toml --set n=3 -o out", "report out"):
        assert luc(line) == 0
        assert re.search(r"4 runs failed\n  n = 1, sign = \*, repeat 1, 2: .*code 1", capsys.readouterr().out)
    page = Path("out/report.html").read_text()
    assert re.search(r"<li>n = 1, sign = /, repeat 1, 2: step sum: [^<]*&lt;i&gt;", page)
    assert "<i>" not in page
    assert luc("report out --format json") == 0
    assert "4 runs failed" in capsys.readouterr().err
    Path("broken1").unlink()
    results = Experiment("x.toml", {"n": 1, "repeat": 1}).run("out")
    assert ([failure.seed for failure in results.failures], results.missing) == ([2, 2], 2)
    assert len(list(Path("out").rglob("failure.json"))) == 2


def test_many_long_failures_are_cut_and_end_with_their_settings() -> None:
    file = written(LOCAL.replace("test !", f"exit 1; {'x' * 5000}"))
    with pytest.raises(OperationFailed):
        Experiment(file, {"n": list(range(10))}).run("out")
    lines = missing_of(Results("out"))
    assert (lines[0], lines[-1][:11]) == ("40 runs failed", "and 20 more")
    assert len("".join(lines)) < 4000
    assert not Experiment(written(LOCAL)).run("out").missing


def test_the_page_shows_the_set_up_and_series_that_coincide() -> None:
    results = Experiment(written(MOVES), {"guests": [1, 2], "size": 100, "repeat": 2}).run(
        "out", simulated=True
    )
    page = write_report(results)[0].read_text()
    for part in (
        f"<th>luc</th><td>{__version__}<",
        "count = 2, cpus = 0.5",
        "{{link}} MiB/s",
        "<th>step 2</th><td>migrate: name = move, at_once = 4<",
        "A mean without ± is",
    ):
        assert part in page
    axes = Figure().subplots()
    draw_series(axes, [(name, "1", Spread(1.0)) for name in "abcdefg"])
    assert len({series[0].get_marker() for series in axes.containers}) == 7


def test_a_lab_tells_whether_it_emulates(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(_: Lab, request: requests.Info) -> Info:
        return Info("node", request.name, facts={"accel": "tcg"})

    monkeypatch.setattr(Lab, "call", call)
    monkeypatch.setattr(Simulator, "accel", lambda _: Lab(Path()).accel())
    results = Experiment(written(MOVES), ONE).run("out", simulated=True)
    assert "with emulation" in write_report(results)[0].read_text()


def test_simulated_guests_rewrite_only_16_mib() -> None:
    text = (
        MOVES.replace('"w"', '"w"\nworkload = "dirty:200"\ndowntime_max_ms = 300')
        + "[hypervisor]\nsetup_s = 0\n"
    )
    sets = ONE | {"guests": 1}
    (row,) = Experiment(written(text), sets).run("out", simulated=True).rows()
    assert row["move.traffic_mib"] == pytest.approx(100 + 16)
    with pytest.raises(OperationFailed, match="dirtied too fast") as caught:
        Experiment(written(text + "dirty_set_mib = 0\n"), sets).run("all", simulated=True)
    assert "post_copy" in caught.value.hint


def test_a_host_without_memory_names_the_setting_that_helps() -> None:
    with pytest.raises(OperationFailed, match="has no room") as caught:
        Experiment(written(MOVES), ONE | {"size": 600}).run("out", simulated=True)
    assert caught.value.hint.startswith(
        "raise memory_mib of [hosts]; changed settings need another folder (-o)"
    )


def test_a_host_without_cpu_takes_the_vms_that_move() -> None:
    text = MOVES.replace('"w"', '"w"\nworkload = "cpu:40"')
    (row,) = Experiment(written(text), ONE | {"size": 100}).run("out", simulated=True).rows()
    assert row["move.traffic_mib"] > 0


def test_the_fit_finds_known_terms_and_cannot_see_held_out_runs() -> None:
    text = MOVES + "[hypervisor]\nsetup_s = 2\nsetup_cpu_s = 0.2\nused_base_mib = 30\nused_share = 0.3\n"
    Experiment(written(text), {"guests": [1, 4], "link": 20}).run("out", simulated=True)
    with pytest.raises(InputError, match="out has results of the simulator"):
        fit(Results("out"))
    heading = Path("out/experiment.json")
    heading.write_text(heading.read_text().replace("the simulator", "a lab"))
    assert luc("fit out -o model.toml") == 0
    again = Experiment(written(MOVES), {"guests": 3, "size": 150, "link": 20}, model="model.toml")
    (row,) = again.run("again", simulated=True).rows()
    assert row["move.mean_s"] == pytest.approx(2 + 3 * 0.4 + 3 * 75 / 20, rel=0.05)
    # Only a fit that saw this run could come nearer to it than half.
    path = Path("out/guests=4,size=200,link=20/seed-1/summary.json")
    path.write_text(
        re.sub(r'("duration_s": )([\d.]+)', lambda m: f"{m[1]}{2 * float(m[2])}", path.read_text())
    )
    four = next(row for row in fit(Results("out")).held_out if row.cases == "migrations, 4 at once")
    assert four.worst_pct > 45
