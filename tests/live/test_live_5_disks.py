"""Disks of real guests: they move with their VMs, outlive the process that serves them, and are kept."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Event

import pytest
from live_luc import LiveLuc, figure

from lucos.common.errors import Unreachable
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.lab import cgroups
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record

pytestmark = pytest.mark.lab

COPY = """
[ve]
name = "copy"
image = "{image}"

[[vm]]
name = "a"
"""


def disks(luc: LiveLuc, host: str) -> set[str]:
    folder = read_record(luc.name).host(host).root_dir / "var/lib/luc/guests"
    return {state.parent.name for state in folder.glob("*/state.json")}


def test_a_disk_moves_with_its_vm(luc: LiveLuc) -> None:
    where = luc.where()
    source = where["live.c"]
    mate = next(vm for vm in ("live.a1", "live.a2") if where[vm] != source)
    uuid = luc.virsh(source, "domuuid", "live.c").strip()
    luc.ask("live.c", "write moved before")
    ran = luc.luc("migrate", "c", where[mate], "-o", "json")
    assert ran.returncode == 0, ran.stderr
    assert luc.ask("live.c", "read moved") == "before"
    luc.ask("live.c", "write moved after")
    assert luc.ask("live.c", "read moved") == "after"
    # All of it is copied by and by, and then the first host forgets it.
    wait_until(lambda: uuid not in disks(luc, source), PATIENCE_S, f"{source} forgetting the disk")
    assert uuid in disks(luc, where[mate])


def test_guests_outlive_the_process_that_serves_their_disks(luc: LiveLuc) -> None:
    host = luc.where()["live.c"]
    group = read_record(luc.name).host(host).cgroup("disks")
    served_by = cgroups.main_pid(group)
    luc.ask("live.c", "write kept yes")
    (worker,) = (
        pid for pid in cgroups.pids(group) if Path(f"/proc/{pid}/comm").read_text() == "luc:live.c\n"
    )
    os.kill(worker, signal.SIGKILL)
    assert luc.ask("live.c", "write again yes") == "again"
    arguments = Path(f"/proc/{served_by}/cmdline").read_bytes().split(b"\0")[1:3]
    os.kill(served_by, signal.SIGKILL)
    assert luc.ask("live.c", "write new yes") == "new"
    assert luc.ask("live.c", "read kept") == "yes"
    # The agent has started the new one. In the agent's cgroup it would fail later tests that stop this agent.
    for pid in cgroups.pids(read_record(luc.name).host(host).cgroup("agent")):
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[1:3] == arguments:
                (group / "cgroup.procs").write_text(str(pid))
    assert cgroups.pids(group)


@pytest.mark.slow
def test_a_vm_starts_from_another_ones_checkpoint(luc: LiveLuc, tmp_path: Path) -> None:
    luc.ask("live.c", "write note first")
    ran = luc.luc("checkpoint", "c", "--note", "a test", "-o", "json")
    assert ran.returncode == 0, ran.stderr
    (outcome,) = json.loads(ran.stdout)
    luc.ask("live.c", "write note second")
    figure(f"checkpoint {outcome['image']}")
    file = tmp_path / "copy.luc"
    file.write_text(COPY.format(image=outcome["image"]))
    try:
        ran = luc.luc("run", str(file))
        assert ran.returncode == 0, ran.stderr
        assert luc.ask("copy.a", "read note") == "first"
        assert luc.ask("live.c", "read note") == "second"
    finally:
        luc.luc("rm", "copy", "--yes")
        luc.luc("image", "rm", "live.c", "--yes")


def test_a_ve_goes_back_to_its_checkpoint(luc: LiveLuc, tmp_path: Path) -> None:
    file = tmp_path / "copy.luc"
    file.write_text(COPY.format(image="mini"))
    try:
        ran = luc.luc("run", str(file))
        assert ran.returncode == 0, ran.stderr
        luc.ask("copy.a", "write note first")
        assert luc.luc("checkpoint", "copy").returncode == 0
        luc.ask("copy.a", "write note second")
        ran = luc.luc("restore", "copy", "--yes", "-o", "json")
        assert ran.returncode == 0, ran.stderr
        (outcome,) = json.loads(ran.stdout)
        figure(f"restored from {outcome['image']} in {outcome['duration_s']:.1f} s")
        assert luc.ask("copy.a", "read note") == "first"
    finally:
        luc.luc("rm", "copy", "--yes")


@pytest.mark.slow
def test_a_stopped_vm_goes_on_with_its_disk_on_another_host(luc: LiveLuc, tmp_path: Path) -> None:
    file = tmp_path / "copy.luc"
    file.write_text(COPY.format(image="mini"))
    try:
        ran = luc.luc("run", str(file))
        assert ran.returncode == 0, ran.stderr
        luc.ask("copy.a", "write note first")
        home, began_s = luc.where()["copy.a"], time.monotonic()
        ran = luc.luc("stop", "copy", "--store")
        assert ran.returncode == 0, ran.stderr
        figure(f"stopped, and its disk in the store, in {time.monotonic() - began_s:.1f} s")
        (row,) = json.loads(luc.luc("ps", "copy", "--all", "-o", "json").stdout)
        assert (row["state"], row["node"]) == ("stopped", "")
        (ve,) = [ve for ve in json.loads(luc.luc("ve", "ls", "-o", "json").stdout) if ve["name"] == "copy"]
        assert ve["state"] == "stopped"
        assert 0 < ve["disk_mib"] < 64
        file.write_text(f"{file.read_text()}[constraints]\nplasma = 'ban(a, @{home});'\n")
        ran = luc.luc("run", str(file))
        assert ran.returncode == 0, ran.stderr
        assert luc.where()["copy.a"] != home
        assert luc.ask("copy.a", "read note") == "first"
        luc.ask("copy.a", "write note second")
        assert luc.luc("kill", "copy", "--yes").returncode == 0
        assert luc.luc("start", "copy").returncode == 0
        assert luc.ask("copy.a", "read note") == "second"
    finally:
        luc.luc("rm", "copy", "--yes")
    assert "copy" not in luc.luc("image", "ls", "--all").stdout


@pytest.mark.slow
def test_all_vms_of_a_ve_are_kept_at_one_instant(luc: LiveLuc, tmp_path: Path) -> None:
    """Each number is written by one guest and then by another, while all are kept."""
    first, second = "live.a1", "live.b2"
    over = Event()
    places = {vm: (luc.where()[vm], luc.guest_port(vm)) for vm in (first, second)}

    def write(vm: str, number: int) -> None:
        host, port = places[vm]
        try:
            asyncio.run(ask_guest(port, vm, f"write number {number}", timeout_s=PATIENCE_S))
        except Unreachable:  # this load can make the scheduler migrate the VM
            wait_until(lambda: luc.where()[vm] != host, PATIENCE_S, f"{vm} answering, or leaving {host}")
            places[vm] = luc.where()[vm], luc.guest_port(vm)
            write(vm, number)

    def count_up() -> None:
        for number in count(1):
            for vm in (first, second):
                write(vm, number)
            if over.is_set():
                return

    for vm in (first, second):
        luc.ask(vm, "write number 0")
    began_s = time.time()
    with ThreadPoolExecutor() as others:
        counting = others.submit(count_up)
        try:
            wait_until(lambda: luc.ask(second, "read number") != "0", PATIENCE_S, "numbers")
            ran = luc.luc("checkpoint", "live", "-o", "json")
        finally:
            over.set()
        counting.result()
    assert ran.returncode == 0, ran.stderr
    images = {outcome["vm"]: outcome["image"] for outcome in json.loads(ran.stdout)}
    try:
        assert sorted(images) == luc.vms
        told = luc.news.wait("ve.checkpoint", "live", since_s=began_s)
        figure(told.text)
        numbers = []
        for vm in (first, second):
            disk = tmp_path / f"{vm}.raw"
            assert luc.luc("image", "export", images[vm], str(disk)).returncode == 0
            said = subprocess.run(["mtype", "-i", disk, "::number"], capture_output=True, check=True)
            numbers.append(int(said.stdout))
        assert numbers[1] <= numbers[0] <= numbers[1] + 1
        luc.wait_ticks()
        luc.assert_each_runs_once()
    finally:
        for vm in images:
            luc.luc("image", "rm", vm, "--yes")


@pytest.mark.slow
def test_a_data_disk_goes_from_vm_to_vm(luc: LiveLuc) -> None:
    def disk(*arguments: str) -> None:
        ran = luc.luc("disk", *arguments)
        assert ran.returncode == 0, ran.stderr

    def listed() -> list[tuple[str, str]]:
        rows = json.loads(luc.luc("disk", "ls", "-o", "json").stdout)
        return [(row["vm"], row["node"]) for row in rows if row["kind"] == "data"]

    def seen(vm: str) -> bool:
        return "<serial>data</serial>" in luc.virsh(luc.where()[vm], "dumpxml", vm)

    disk("create", "data", "--size", "1")
    disk("attach", "data", "live.c")
    assert luc.luc("disk", "attach", "data", "live.a1").returncode == 5
    assert listed() == [("live.c", luc.where()["live.c"])]
    facts = json.loads(luc.luc("info", "live.c", "-o", "json").stdout)["facts"]
    assert "MiB" in facts["lost with its host"]  # its guest has written since it started
    disk("resize", "data", "2")
    disk("snapshot", "data", "--note", "a test")
    disk("detach", "data")
    assert not seen("live.c")
    disk("attach", "data", "live.a1")
    assert seen("live.a1")
    disk("detach", "data")
    disk("revert", "data@1", "--yes")
    disk("rm", "data", "--yes")
    assert listed() == []
