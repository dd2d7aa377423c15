"""docs/how-to/policies.md: its policies in the simulator and with real guests, and faulty policies."""

import csv
import json
import time
from pathlib import Path

from examples.reader import save, sh
from house import documents
from lucos.lab import lab_together, lab_up
from lucos.lab.processes import PATIENCE_S
from lucos.policies.settings import OwnPolicySettings
from lucos.resources.schedulers.entropy import EntropySettings
from lucos.resources.schedulers.strategies import SchedulerSettings

PAGE = "how-to/policies.md"
SHORTEST_FIRST = """
from lucos.policies import Decision, State


class ShortestFirst:
    def decide(self, state: State) -> Decision:
        jobs = sorted(state.jobs, key=lambda job: job.duration_s or float("inf"))
        return Decision(run=[job.name for job in jobs])
"""
VE = '[ve]\nname = "stove"\nimage = "mini"\n[[vm]]\nname = "w"\ncount = 2\nworkload = "cpu:12"\n'


def until(look):
    """What `look` gives, once it gives anything."""
    deadline_s = time.monotonic() + 2 * PATIENCE_S
    while not (seen := look()):
        assert time.monotonic() < deadline_s, sh("luc events")
        time.sleep(1.0)
    return seen


def hosts():
    return {vm["id"]: vm["node"] for vm in json.loads(sh("luc ps -o json")) if vm["state"] == "running"}


def events(kind):
    return [
        event for event in map(json.loads, sh("luc events -o json").splitlines()) if event["kind"] == kind
    ]


def save_furnaces():
    save(PAGE, "python", "class Furnaces", "furnaces.py")
    save(PAGE, "csv", "hour,site", "heat.csv")


def test_first_fit_and_shortest_first_in_the_simulator():
    save(PAGE, "python", "class FirstFit", "first_fit.py")
    Path("short.py").write_text(SHORTEST_FIRST)
    assert len(Path("first_fit.py").read_text().splitlines()) <= 20
    for policy in ("first_fit.py:FirstFit", "short.py:ShortestFirst"):
        assert "all done after" in sh(f"luc sim run vjobs --set strategy={policy} --seed 1")


def test_load_follows_the_need_of_heat_in_a_sweep():
    save_furnaces()
    save(PAGE, "toml", '"winter"', "winter.toml")
    sh("luc sim run winter.toml -o results")
    (table,) = Path("results").glob("*=0.02/seed-1/hosts.csv")
    rows = list(csv.DictReader(table.read_text().splitlines()))

    def share_of_s1(hour):
        load = {row["host"]: float(row["cpu_pct"]) for row in rows if float(row["time_s"]) <= hour * 3600}
        return sum(load[f"h{n}"] for n in range(1, 5)) / sum(load.values())

    assert share_of_s1(11) > 0.9
    assert share_of_s1(23) < 0.1


def test_first_fit_runs_real_jobs(lab_name):
    save(PAGE, "python", "class FirstFit", "first_fit.py")
    sh("luc image build mini")
    sh("luc lab up --nodes 2 --scheduler queue --queue-policy first_fit.py:FirstFit")
    sh(f"luc queue submit {documents.ROOT}/examples/squares.luc")
    sh("luc queue wait squares")
    assert events("policy.active")
    assert not events("policy.failed")


def test_real_guests_heat_the_site_that_needs_it(lab_name):
    save_furnaces()
    Path("stove.luc").write_text(VE)
    sh("luc image build mini")
    sh("luc lab up --nodes 2 --sites 2 --scheduler furnaces.py:Furnaces --table heat.csv")
    sh("luc run stove.luc")
    until(lambda: [*hosts().values()] == ["h1" if time.gmtime().tm_hour < 12 else "h2"] * 2)
    assert "furnaces.py:Furnaces loads" in sh("luc doctor --all || true")
    assert not events("policy.failed")


def test_policies_that_misbehave_do_no_harm(lab_name):
    file = Path("mine.py").resolve()

    def install(line):
        head = "from lucos.policies import Decision\nclass Policy:\n    def decide(self, state):\n        "
        Path("new.py").write_text(head + line)
        Path("new.py").chmod(0o644)
        Path("new.py").replace(file)

    def told(words):
        return until(lambda: [event for event in events("policy.failed") if words in event["text"]])

    Path("stove.luc").write_text(VE.replace("cpu:12", "idle"))
    sh("luc image build mini")
    own, entropy = OwnPolicySettings(timeout_s=5.0, memory_mib=256), EntropySettings(period_s=2.0)
    settings = SchedulerSettings(f"{file}:Policy", entropy=entropy, policy=own)
    lab_together(lab_up(lab_name, nodes=2, scheduler=settings))
    until(lambda: {event["node"] for event in told("cannot read")} == {"h1", "h2"})
    sh("luc run stove.luc")
    until(lambda: "warm" in sh("luc exec stove.w1 -- sh -c 'echo warm | tee /disk/kept' || true").split())
    before = hosts()
    for line, words in {
        "return 1 / 0": "ZeroDivisionError",
        "return Decision(places={'stove.w1': 'mars'})": "the place of stove.w1: 'mars' is no host",
        "return [bytes(2**20) for _ in range(2**20)]": "it needs more than 256 MiB",
        "while True: pass": "it took more than 5 s",
    }.items():
        install(line)
        told(f"{file}:4: {words}")
    assert hosts() == before
    sh(f"luc node drain {before['stove.w1']}")
    sh(f"luc node undrain {before['stove.w1']}")
    install(f"return Decision(places={{vm.name: {before['stove.w1']!r} for vm in state.vms}})")
    until(lambda: [*hosts().values()] == [before["stove.w1"]] * 2)
    file.chmod(0o666)
    told("others than root may write")
    assert "warm" in sh("luc exec stove.w1 -- cat /disk/kept")
    assert len(events("agent.started")) == 2
