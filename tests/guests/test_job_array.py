"""Batch jobs on real guests: an array of 50 through several faults, and one job with qemu-guest-agent."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from debian_disk import quick_disks
from guest_lab import BOOT_S, GuestLab
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.lab import QUICK_QUEUE, kill_agent, lab_down, lab_kill, lab_together, lab_up, start_agent
from lucos.lab.processes import wait_until
from lucos.lab.record import read_record
from lucos.model import Event
from lucos.resources.schedulers.strategies import SchedulerSettings

pytestmark = pytest.mark.lab

# One VM fills a host. The first four jobs wait for a file, so that the faults meet them at work.
VE = '[ve]\nname = "sweep"\nimage = "mini"\n[[vm]]\nname = "w"\n[job]\n'
SWEEP = """
array = 50
input = ["data/"]
results = ["/out"]
run = '''
mkdir /out
echo $(($(cat data/factor) * LUC_INDEX)) >>/out/product
echo job $LUC_INDEX
while [ $LUC_INDEX -le 4 ] && [ ! -e /go ]; do sleep 2; done
[ $LUC_INDEX != 13 ] || exit 3
'''
"""


@pytest.fixture
def four_hosts(tmp_path: Path) -> Iterator[GuestLab]:
    lab = GuestLab(f"j{os.getpid()}", tmp_path)
    queue = replace(QUICK_QUEUE, policy=replace(QUICK_QUEUE.policy, run_s_min=5.0, sleep_s_min=5.0))
    try:
        scheduler = SchedulerSettings("queue", queue=queue)
        lab_together(lab_up(lab.name, nodes=4, cpus=1.0, memory_mib=160, scheduler=scheduler), BOOT_S)
        lab.luc("image", "build", "mini")
        yield lab
    finally:
        lab_down(lab.name)


def test_each_result_is_right_and_there_once(four_hosts: GuestLab, tmp_path: Path) -> None:
    lab, began_s = four_hosts, time.monotonic()

    def client(host: str = "h1") -> Client:
        return Client(str(read_record(lab.name).host(host).agent_socket))

    def told(kind: str, host: str = "h1") -> list[str]:
        events: list[Event] = []
        client(host).call(requests.Events(limit=1000), on_event=events.append, answer_timeout_s=BOOT_S)
        return [event.subject for event in events if event.kind == kind]

    def at_work() -> bool:
        return lab.attempt("queue", "log", "sweep").stdout.count("\njob ") == 4

    def all_ended() -> bool:
        left = client().call(requests.Queue(), answer_timeout_s=BOOT_S)
        if left and left[0].index <= 4:
            lab.attempt("exec", "sweep-[1-4].w", "--", "touch", "/go")
        return not left

    (tmp_path / "data").mkdir()
    (tmp_path / "data/factor").write_text("7\n")
    lab.file.write_text(VE + SWEEP)
    lab.luc("queue", "submit", str(lab.file))
    wait_until(at_work, BOOT_S, "four commands", poll_s=5.0)
    lab.file.write_text(VE + 'run = "true"')
    lab.luc("queue", "submit", str(lab.file), "--name", "urgent", "--priority", "5")
    lab.luc("queue", "wait", "urgent")
    wait_until(lambda: bool(told("vm.resume")), BOOT_S, "a resume", poll_s=2.0)

    leader = told("queue.leader")[-1]
    hosts = [row.nodes[0] for row in client().call(requests.Queue())[:3]]
    victim = next(host for host in hosts if host not in ("h1", leader))
    witness = next(host for host in ("h1", "h2", "h3") if host not in (leader, victim))
    lab_kill(lab.name, victim)
    kill_agent(lab.name, leader)
    wait_until(
        lambda: told("queue.leader", witness)[-1:] not in ([], [leader]), BOOT_S, "another leader", poll_s=2.0
    )
    assert "sweep-4" in told("vjob.suspended", witness)
    start_agent(lab.name, leader)
    wait_until(all_ended, 3 * BOOT_S, "the end of all jobs", poll_s=5.0)

    out = tmp_path / "results"
    for command in (["wait", "sweep"], ["results", "sweep", "-o", str(out)]):
        ran = lab.attempt("queue", *command)
        assert ran.returncode == 6
        assert "sweep-13 failed: sweep-13.w: exit code 3" in ran.stderr
    found = {str(path.relative_to(out)): path.read_text() for path in out.rglob("*") if path.is_file()}
    assert found == {f"sweep-{n}/out/product": f"{7 * n}\n" for n in range(1, 51)}
    assert lab.luc("queue", "log", "sweep-4") == "job 4\n"
    rows = json.loads(lab.luc("queue", "history", "sweep", "-o", "json"))
    assert [row["name"] for row in rows if row["state"] != "finished"] == ["sweep-13"]
    assert rows[3]["slept_s"]
    assert rows[hosts.index(victim)]["restarts"]
    print(f"{time.monotonic() - began_s:.0f} s; restarted: {[r['name'] for r in rows if r['restarts']]}")


def test_files_go_through_a_debian_guest(tmp_path: Path) -> None:
    lab, data = GuestLab(f"d{os.getpid()}", tmp_path), random.Random(1).randbytes(2_200_000)
    (tmp_path / "größe 1.bin").write_bytes(data)
    try:
        lab_together(lab_up(lab.name, nodes=1, cpus=1.0, scheduler=SchedulerSettings("queue")), BOOT_S)
        ve = VE.replace("mini", lab.image(quick_disks() / "bios")).replace("[job]", "memory_mib = 256\n[job]")
        lab.file.write_text(ve + 'input = ["*.bin"]\nrun = "mkdir /out; cp * /out; pwd"\nresults = ["/out"]')
        lab.luc("queue", "submit", str(lab.file))
        lab.luc("queue", "wait")
        assert lab.luc("queue", "log", "sweep") == "/job\n"
        lab.luc("queue", "results", "sweep", "-o", str(tmp_path / "back"))
        assert (tmp_path / "back/out/größe 1.bin").read_bytes() == data
    finally:
        lab_down(lab.name)
        lab.remove_images()
