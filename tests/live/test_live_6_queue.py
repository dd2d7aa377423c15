"""The queue with real guests: a vjob gives way to a more urgent one as a whole, and goes on where it was."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from live_luc import LiveLuc, figure

from lucos.api import requests
from lucos.environments.vefile.reader import parse_ve
from lucos.lab import lab_down, lab_together, lab_up
from lucos.lab.host import STORE
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.resources.schedulers.queue import Assumptions, PolicySettings, QueueSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

pytestmark = [pytest.mark.lab, pytest.mark.slow]

HASTY = QueueSettings(
    PolicySettings(run_s_min=5.0, sleep_s_min=1.0, patience_s=5.0),
    Assumptions(settle_s=10.0),
    period_s=2.0,
    lease_s=6.0,
)
# A host has memory for one such guest, which is the same on every machine.
JOB = """
[ve]
name = "night"
image = "mini"

[[vm]]
name = "w"
count = 2
memory_mib = 96
workload = "tick+{work}"

[constraints]
plasma = "spread(w[1..2]);"
"""


@pytest.fixture
def luc_with_a_queue() -> Iterator[LiveLuc]:
    name = f"q{os.getpid()}"
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=print)
    luc = None
    try:
        scheduler = SchedulerSettings("queue", queue=HASTY)
        lab_together(lab_up(name, nodes=2, cpus=1.0, memory_mib=160, scheduler=scheduler))
        luc = LiveLuc(name, parse_ve(JOB.format(work="idle")))
        yield luc
    finally:
        lab_down(name)
        if luc is not None:
            luc.news.close()


def submit(luc: LiveLuc, folder: Path, work: str, *options: str) -> None:
    file = folder / "night.luc"
    file.write_text(JOB.format(work=work))
    ran = luc.luc("queue", "submit", str(file), *options)
    assert ran.returncode == 0, ran.stderr


def test_a_vjob_gives_way_as_a_whole_and_goes_on(luc_with_a_queue: LiveLuc, tmp_path: Path) -> None:
    luc, began_s = luc_with_a_queue, time.time()
    submit(luc, tmp_path, "idle")
    luc.wait_ticks()
    submit(luc, tmp_path, "work:1@40", "--name", "urgent", "--priority", "5")

    def told(kind: str, subject: str) -> float:
        return luc.news.wait(kind, subject, since_s=began_s).time_s

    told("vjob.suspended", "night")
    assert told("vjob.finished", "urgent") < told("vjob.resumed", "night")

    def apart_ms(kind: str) -> float:
        times_s = [told(kind, vm) for vm in luc.vms]
        return 1000 * (max(times_s) - min(times_s))

    figure(
        f"two guests paused within {apart_ms('vm.pause'):.0f} ms and went on within "
        f"{apart_ms('vm.unpause'):.0f} ms, {time.time() - began_s:.0f} s after the first was submitted"
    )
    luc.wait_ticks()
    for vm in luc.vms:
        luc.assert_one_life(vm)
    cancelled = luc.luc("queue", "cancel", "night", "--yes", host="h2")
    assert cancelled.returncode == 0, cancelled.stderr
    wait_until(lambda: not luc.client("h2").call(requests.Queue()), PATIENCE_S, "an empty queue", poll_s=0.2)
    assert luc.running() == {}
