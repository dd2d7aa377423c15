"""Vjobs in a lab of real guests under two policies of the queue: `python -m benchmarks.queue [--plots DIR]`.

Root only, about twelve minutes on an idle machine. The same vjobs are submitted at once to 4 hosts, first
under `fcfs`, then under `consolidation`. As the data flows of the simulated experiment do
(`benchmarks.sim.vjobs`), they do not use what they declare all the time. Nothing is asserted.
"""

from __future__ import annotations

import argparse
import os
import time
from collections import Counter
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import msgspec
from benchmarks.sim.vjobs import draw, table_of
from rich.console import Console

from lucos.api import requests
from lucos.api.client import Client
from lucos.lab import QUICK_QUEUE, lab_down, lab_together, lab_up
from lucos.lab.host import STORE
from lucos.model import Event, Vjob, VmSpec
from lucos.resources.schedulers.queue import PolicySettings, QueueSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator.vjobs import JobResult, VjobsResult, spans_of
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

POLICIES = ("fcfs", "consolidation")
HOSTS = 4
HOST_CPUS = 0.35
VJOBS = 6
DECLARED_PCT = 15
STAGE_S = 16
# Of three stages, those in which each VM of a vjob works: all at once, one after the other, a pipeline.
PROFILES = {
    "ED": ((0, 1, 2), (0, 1, 2), (0, 1, 2)),
    "HC": ((0,), (1,), (2,)),
    "VP": ((0,), (0, 1), (1, 2)),
}
RUN_S_MAX = 900.0
SAMPLE_S = 1.0


def vjobs() -> dict[str, Vjob]:
    """By profile and number: each profile as often as the others."""
    found = {}
    for number in range(1, VJOBS + 1):
        profile, name = list(PROFILES)[(number - 1) % len(PROFILES)], f"j{number}"
        vms = tuple(
            VmSpec(f"{name}.vm{i}", name, "mini", workload=workload_of(stages))
            for i, stages in enumerate(PROFILES[profile], 1)
        )
        found[f"{profile} {number}"] = Vjob(name, vms, float(DECLARED_PCT))
    return found


def workload_of(stages: tuple[int, ...]) -> str:
    """Work in these stages and rest in the others; a stage of work takes longer when there is less CPU."""
    work = f"work:{STAGE_S * DECLARED_PCT // 100}@{DECLARED_PCT}"
    return ",".join(work if stage in stages else f"rest:{STAGE_S}" for stage in range(3))


def settings_of(policy: str) -> QueueSettings:
    quick = msgspec.structs.replace(QUICK_QUEUE.policy, policy=policy)
    assert isinstance(quick, PolicySettings)
    return msgspec.structs.replace(QUICK_QUEUE, policy=quick)


def run(policy: str, console: Console) -> VjobsResult:
    """All vjobs from their submission to the end of the last, in a lab of their own."""
    name = f"b{os.getpid()}"
    scheduler = SchedulerSettings("queue", queue=settings_of(policy))
    try:
        lab = lab_up(name, nodes=HOSTS, cpus=HOST_CPUS, scheduler=scheduler)
        lab_together(lab)
        client, began_s = Client(lab.host("h1").socket), time.time()
        client.call(requests.Submit(list(vjobs().values())))
        used = [(0.0, 0.0)]
        while left := client.call(requests.Queue()):
            now_s = time.time() - began_s
            if now_s > RUN_S_MAX:
                raise RuntimeError(f"{[row.name for row in left]} have not ended after {now_s:.0f} s")
            rows = client.call(requests.Ps())
            used.append((now_s, sum(row.cpu_used_pct for row in rows if row.state == "running") / 100.0))
            time.sleep(SAMPLE_S)
        events: list[Event] = []
        client.call(requests.Events(began_s, limit=10_000), on_event=events.append)
    finally:
        lab_down(name)
    result = result_of(policy, events, began_s, used)
    console.print(f"{policy}: {result.makespan_s:.0f} s; {dict(Counter(e.kind for e in events))}")
    return result


def result_of(
    policy: str, events: list[Event], began_s: float, used: list[tuple[float, float]]
) -> VjobsResult:
    ended_s = {event.subject: event.time_s for event in events if event.kind == "vjob.finished"}
    jobs = tuple(
        JobResult(
            vjob.name,
            title.partition(" ")[0],
            sum(vm.memory_mib for vm in vjob.vms),
            ended_s[vjob.name] - began_s,
            0.0,
            False,
            tuple(spans_of(vjob.name, events, began_s, ended_s[vjob.name])),
        )
        for title, vjob in vjobs().items()
    )
    makespan_s = max(job.finished_s for job in jobs)
    kinds = Counter(event.kind for event in events)
    core_s = sum(cores * (at_s - before_s) for (before_s, _), (at_s, cores) in pairwise(used))
    return VjobsResult(
        policy,
        1,
        makespan_s,
        jobs,
        kinds["switch.end"],
        kinds["vjob.suspended"],
        kinds["vjob.resumed"],
        kinds["migration.end"],
        sum(int(str(event.data["failed"])) for event in events if event.kind == "switch.end"),
        0,
        (),
        core_s / (HOSTS * HOST_CPUS * makespan_s),
        tuple(used),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.queue", description=__doc__)
    parser.add_argument("--plots", type=Path, help="folder for the plots")
    plots = parser.parse_args().plots
    console = Console(width=130)
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=console.print)
    results = [run(policy, console) for policy in POLICIES]
    console.print(table_of("In the lab", [(result, result.makespan_s) for result in results]))
    if plots is not None:
        until_s = 1.02 * max(result.makespan_s for result in results)
        plots.mkdir(parents=True, exist_ok=True)
        for result in results:
            draw(result, until_s, plots / f"lab-{result.policy}.svg", cores_max=HOSTS * HOST_CPUS)


if __name__ == "__main__":
    main()
