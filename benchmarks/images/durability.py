"""What each durability costs a guest, and what power cuts cost a replicated disk.

Three disk services run as on three hosts: a process each, mutual TLS over loopback, images kept for each
other. They share this machine's disk and CPUs.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from threading import Event, Thread

from benchmarks.images.store import MIB
from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.agent.security import create_authority, issue_certificate
from lucos.hypervisors.disks import Disks
from lucos.images.serving import control
from lucos.images.serving.replication import JOURNALS
from lucos.images.serving.service import ServiceSettings
from lucos.images.serving.upkeep import LOOK_S
from lucos.images.stores.opening import SHARED
from lucos.images.stores.wire import Certificates
from lucos.lab.processes import wait_until
from lucos.model.durability import HOST, REPLICATED, every_s

ADDRESS = "127.0.0.1"
SIZE_BYTES = 256 * MIB
ROUNDS, RUN_S = 3, 10
EVERY = "every 10 s"
CUTS, BLOCK, BLOCKS = 50, 4096, 2048


class Host:
    def __init__(self, folder: Path, name: str) -> None:
        with socket.create_server((ADDRESS, 0)) as probe:
            port = probe.getsockname()[1]
        home = folder / name
        self.settings = ServiceSettings(
            name, home / "guests", home / "disks.sock", ADDRESS, port, (SHARED,),
            certificates=Certificates(folder / "ca.pem", *issue_certificate(folder, name, [ADDRESS])),
            offered=home / "images", registry=(str(folder / "registry.db"),),
        )  # fmt: skip
        self.disks = Disks(self.settings.folder, port)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, hosts: list[Host]) -> None:
        folder = self.settings.folder
        folder.mkdir(parents=True)
        self._process = subprocess.Popen(
            self.settings.command(), stderr=subprocess.DEVNULL, start_new_session=True
        )
        wait_until(lambda: control.answers(folder), 60.0, "a disk service")
        others = [
            {"name": h.settings.node, "host": ADDRESS, "port": h.settings.port}
            for h in hosts
            if h is not self
        ]
        control.ask(folder, "know", object, others=others)

    def cut(self) -> None:
        """Worse than a power cut: all its disks and journals are gone."""
        process, self._process = self._process, None
        if process:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            shutil.rmtree(self.settings.folder)
            shutil.rmtree(self.settings.folder.with_name(JOURNALS))

    def attach(self, disk: str, vm: str, size_bytes: int, durability: str) -> str:
        """The URI of the VM's disk, which is empty the first time."""
        control.ask(self.settings.folder, "make", object, disk=vm, size_bytes=size_bytes)
        self.disks.attach(disk, vm, vm, None, durability, again=True)
        return f"nbd+unix:///{disk}?socket={self.settings.socket}"


@contextmanager
def three_hosts() -> Iterator[list[Host]]:
    with tempfile.TemporaryDirectory() as name:
        create_authority(Path(name))
        hosts = [Host(Path(name), f"h{number}") for number in (1, 2, 3)]
        try:
            for host in hosts:
                host.start(hosts)
            time.sleep(2 * LOOK_S)  # each finds the stores of the others
            yield hosts
        finally:
            for host in hosts:
                host.cut()


def fio(target: str, *options: str) -> float:
    """Writes per second."""
    where = ["--ioengine=nbd", f"--uri={target}"] if target.startswith("nbd") else [f"--filename={target}"]
    command = [
        "fio",
        "--name=job",
        f"--size={SIZE_BYTES}",
        "--refill_buffers",
        "--randrepeat=0",
        "--output-format=json",
    ]
    shown = subprocess.run([*command, *where, *options], check=True, capture_output=True, text=True).stdout
    return float(json.loads(shown[shown.index("{") :])["jobs"][0]["write"]["iops"])


def measure(target: str) -> tuple[float, float]:
    """Milliseconds for 4 KiB at random and a flush; MiB/s in order with a flush every 16 MiB."""
    timed = "--time_based", f"--runtime={RUN_S}"
    flush = "--fsync" if target.startswith("nbd") else "--fdatasync"  # fio's NBD engine has only the first
    small = fio(target, *timed, "--rw=randwrite", "--bs=4k", f"{flush}=1")
    return 1000 / small, fio(target, *timed, "--rw=write", "--bs=1m", f"{flush}=16")


def measure_while_saving(host: Host, disk: str, target: str) -> tuple[float, float]:
    over = Event()

    def save() -> None:
        due_s = time.monotonic()
        while not over.wait(due_s - time.monotonic()):
            due_s += every_s(EVERY)
            host.disks.save(disk, disk, disk)

    fio(target, "--rw=write", "--bs=1m", "--end_fsync=1")  # for the first of them
    saving = Thread(target=save)
    saving.start()
    try:
        return measure(target)
    finally:
        over.set()
        saving.join()


def show_durability(console: Console) -> None:
    if shutil.which("fio") is None:
        console.print("left out: fio not installed")
        return
    with three_hosts() as (host, *_):
        targets = {"a plain file": str(host.settings.folder / "plain")}
        for disk, durability in (("a", HOST), ("b", EVERY), ("c", REPLICATED)):
            targets[durability] = host.attach(disk, disk, SIZE_BYTES, durability)
        found: dict[str, list[tuple[float, float]]] = {what: [] for what in targets}
        for target in targets.values():
            fio(target, "--rw=write", "--bs=1m", "--end_fsync=1")
        for _ in range(ROUNDS):
            for what, target in targets.items():
                host.disks.save("c", "c", "c")  # or that commit would slow the next one down
                found[what].append(
                    measure_while_saving(host, "b", target) if what == EVERY else measure(target)
                )
    table = Table("", "4 KiB and a flush, ms", "in order, MiB/s", title=f"medians of {ROUNDS} runs of fio")
    for what, runs in found.items():
        flush_ms, mib_s = map(median, zip(*runs, strict=True))
        table.add_row(what, f"{flush_ms:.2f}", f"{mib_s:.0f}")
    console.print(table)


def write_until_cut(host: Host, uri: str, expected: list[set[int]], chance: random.Random) -> int:
    """Cut the power in the middle of writes with FUA; how many were acknowledged."""
    writes = [(chance.randrange(BLOCKS), chance.randrange(1, 256)) for _ in range(1000)]
    commands = [word for at, value in writes for word in ("-c", f"write -f -P {value} {at * BLOCK} {BLOCK}")]
    done, cut_at = 0, chance.randrange(1, 500)
    command = ["stdbuf", "-oL", "qemu-io", "-f", "raw", *commands, uri]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as guest:
        assert guest.stdout is not None
        for line in guest.stdout:
            done += line.startswith("wrote")
            if done == cut_at:
                host.cut()
    if done < cut_at:
        raise RuntimeError("writes failed before the power cut")
    for at, value in writes[:done]:
        expected[at] = {value}
    for at, value in writes[done : done + 1]:  # it was under way
        expected[at].add(value)
    return done


def show_power_cuts(console: Console) -> None:
    chance, expected = random.Random(1), [{0} for _ in range(BLOCKS)]
    written, lost, took_s = 0, 0, []
    with three_hosts() as hosts:
        host = hosts[0]
        uri = host.attach("first", "db", BLOCKS * BLOCK, REPLICATED)
        for cut in range(CUTS):
            written += write_until_cut(host, uri, expected, chance)
            dead, host = host, chance.choice([other for other in hosts if other is not host])
            began_s = time.monotonic()
            uri = host.attach(f"life{cut}", "db", BLOCKS * BLOCK, REPLICATED)
            took_s.append(time.monotonic() - began_s)
            copy = host.settings.folder / "copy"
            subprocess.run(["qemu-img", "convert", "-f", "raw", uri, copy], check=True)
            data = copy.read_bytes()
            found = [{*data[at : at + BLOCK]} for at in range(0, len(data), BLOCK)]
            lost += sum(not has <= may for has, may in zip(found, expected, strict=True))
            expected = found
            dead.start(hosts)
            time.sleep(1.5 * LOOK_S)  # the others use its store again
    console.print(
        f"the disk is ready on another host after {median(took_s):.1f} s, at most {max(took_s):.1f} s"
    )
    verdict(console, f"{CUTS} power cuts: {lost} of {written} acknowledged writes lost", not lost)
