"""What replication costs a guest, beside QEMU's own, and what power cuts cost a replicated disk.

Three disk services run as on three hosts: a process each, mutual TLS over loopback, images kept for each
other. They share this machine's disk and CPUs. LUC_BENCH_ROUNDS says how many runs of each kind are taken.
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
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.images.nbd import by_turns, installed, rounds, serving
from benchmarks.images.store import MIB
from benchmarks.sim.runs import verdict
from rich.console import Console
from rich.table import Table

from lucos.actors.disks import ImageTask, Verb
from lucos.cluster.pki import create_authority, issue_certificate
from lucos.common.errors import Refused
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.disks.pools.layout import REPLICAS
from lucos.disks.service import control
from lucos.disks.store.upkeep import POLL_S
from lucos.hypervisors.disk_client import Disks
from lucos.images.peers import Peer
from lucos.images.stores.addresses import SHARED
from lucos.images.stores.wire import Certificates
from lucos.lab.processes import wait_until
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings

ADDRESS = "127.0.0.1"
SIZE_BYTES = 256 * MIB
RUN_MS = 1500
PEER = "qemu-storage-daemon"
CUTS, BLOCK, BLOCKS = 50, 4096, 2048


class Case(NamedTuple):
    """A flush comes after so many `writes`, and at the end. `new` ones go where nothing was written yet."""

    pattern: str
    kib: int
    depth: int
    writes: int = 0
    new: bool = False


CASES = {
    "in order, depth 1": Case("write", 1024, 1, 64),
    "in order, depth 32": Case("write", 1024, 32, 64),
    "in order, new blocks, depth 32": Case("write", 1024, 32, 64, new=True),
    "random, depth 1": Case("randwrite", 4, 1),
    "random, depth 32": Case("randwrite", 4, 32),
    "4 KiB and a flush, depth 1": Case("randwrite", 4, 1, 1),
    "4 KiB and a flush, depth 32": Case("randwrite", 4, 32, 1),
}


def free_port() -> int:
    with socket.create_server((ADDRESS, 0)) as probe:
        return int(probe.getsockname()[1])


class Host:
    def __init__(self, folder: Path, name: str) -> None:
        home, port = folder / name, free_port()
        self.name = name
        self.settings = ServiceSettings(
            name, home / "guests", home / "disks.sock", ADDRESS, port, (SHARED,),
            certificates=Certificates(folder / "ca.pem", *issue_certificate(folder, name, [ADDRESS])),
            offered=home / "images", registry=(str(folder / "registry.db"),),
        )  # fmt: skip
        self.folder, self.replicas = self.settings.folder, home / REPLICAS
        self.disks = Disks(self.folder, port)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process
        return self._process.pid

    @property
    def pids(self) -> list[int]:
        """The service and its workers."""
        return [self.pid, *{*control.ask(self.settings.folder, protocol.Workers()).values()}]

    def start(self, hosts: list[Host]) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._process = subprocess.Popen(
            self.settings.command(), stderr=subprocess.DEVNULL, start_new_session=True
        )
        wait_until(lambda: control.answers(self.folder), 60.0, "a disk service")
        others = [Peer(h.name, ADDRESS, h.settings.port) for h in hosts if h is not self]
        control.ask(self.folder, protocol.Know(others))

    def stop(self) -> None:
        process, self._process = self._process, None
        assert process
        process.terminate()
        process.wait()

    def cut(self) -> None:
        """It is killed, and its mirrors will be opened as after a crash. The page cache stays."""
        process, self._process = self._process, None
        if process:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            for path in self.folder.parent.glob(f"*/*/{MIRROR_STATE}"):
                state = json.loads(path.read_text())
                path.write_text(json.dumps(state | {"boot": state["boot"] and "earlier"}))

    def lose(self) -> None:
        """Worse than a power cut: all its disks and replicas are gone."""
        self.cut()
        for folder in (self.folder, self.replicas):
            shutil.rmtree(folder, ignore_errors=True)

    def attach(self, disk: str, vm: str, size_bytes: int, durability: str, **how: str) -> str:
        """The URI of the VM's disk, which is empty the first time."""
        control.ask(self.folder, protocol.Make(disk=vm, size_bytes=size_bytes))
        self.disks.attach(
            protocol.Attach(disk, vm, vm, again=True, replicated=durability == REPLICATED, **how)
        )
        return self.uri(disk)

    def uri(self, disk: str) -> str:
        return f"nbd+unix:///{disk}?socket={self.settings.socket}"

    def replica(self, disk: str) -> str:
        """The host whose replica of a disk is in step, or ""."""
        return next(each.replica for each in self.disks.ask(protocol.ListDisks({}))[0] if each.disk == disk)

    def protected(self, disk: str, hosts: list[Host]) -> Host:
        """Wait for that host."""
        wait_until(lambda: bool(self.replica(disk)), 60.0, f"a replica of {disk}")
        name = self.replica(disk)
        return next(host for host in hosts if host.name == name)


@contextmanager
def three_hosts() -> Iterator[list[Host]]:
    with tempfile.TemporaryDirectory() as name:
        create_authority(Path(name))
        hosts = [Host(Path(name), f"h{number}") for number in (1, 2, 3)]
        try:
            for host in hosts:
                host.start(hosts)
            time.sleep(2 * POLL_S)  # each finds the stores of the others
            yield hosts
        finally:
            for host in hosts:
                host.cut()


def keys_for_peers(host: Host) -> Path:
    """A folder with a host's certificates, under the names that QEMU and libnbd look for."""
    certificates, folder = host.settings.certificates, host.folder.with_name("keys")
    assert certificates
    folder.mkdir()
    (folder / "ca-cert.pem").symlink_to(certificates.ca)
    for end in ("server", "client"):
        (folder / f"{end}-cert.pem").symlink_to(certificates.certificate)
        (folder / f"{end}-key.pem").symlink_to(certificates.key)
    return folder


class Target(NamedTuple):
    uri: str
    pids: list[int]


@contextmanager
def quorum(folder: Path, keys: Path, size_bytes: int, *, second_flushes: bool = True) -> Iterator[Target]:
    """QEMU writes to a file and, over NBD with TLS, to a second one.

    Its mirror job is no peer: also in write-blocking mode, a guest's flush does not reach the target.
    """
    folder.mkdir()
    port = free_port()

    def file(name: str) -> dict[str, object]:
        (folder / name).touch()
        os.truncate(folder / name, size_bytes)
        return {"driver": "file", "filename": str(folder / name)}

    def daemon(end: str, disk: dict[str, object], address: str) -> list[str | Path]:
        return [
            *(PEER, "--object", f"tls-creds-x509,id=keys,endpoint={end},sanity-check=off,dir={keys}"),
            *("--blockdev", json.dumps(disk | {"node-name": "disk"}), "--nbd-server", address),
            *("--export", "nbd,id=disk,node-name=disk,writable=on", "--pidfile", folder / f"{end}.pid"),
        ]

    second = file("second")
    if not second_flushes:
        errors = [{"event": "none", "iotype": "flush"}]
        second = {"driver": "blkdebug", "image": second, "inject-error": errors}
        second = {"driver": "raw", "file": second}
    there = {"type": "inet", "host": ADDRESS, "port": str(port)}
    remote = {"driver": "nbd", "server": there, "export": "disk", "tls-creds": "keys"}
    both = {"driver": "quorum", "vote-threshold": 2, "children": [file("first"), remote]}
    commands = {
        "server": daemon(
            "server", second, f"addr.type=inet,addr.host={ADDRESS},addr.port={port},tls-creds=keys"
        ),
        "client": daemon("client", both, f"addr.type=unix,addr.path={folder / 'nbd'}"),
    }
    with ExitStack() as daemons:
        pids = [daemons.enter_context(serving(folder / f"{end}.pid", *it)) for end, it in commands.items()]
        yield Target(f"nbd+unix:///disk?socket={folder / 'nbd'}", pids)


def check_peer(folder: Path, keys: Path) -> None:
    """A flush must fail if that of the second file does, and only then."""
    for works in (True, False):
        with quorum(folder / f"check-{works}", keys, MIB, second_flushes=works) as peer:
            command = ["qemu-io", "-f", "raw", "-t", "writeback", "-c", "write 0 4k", "-c", "flush", peer.uri]
            done = subprocess.run(command, check=False, capture_output=True, text=True)
        if not done.stdout.startswith("wrote") or (done.returncode == 0) != works:
            raise RuntimeError(f"a flush of the peer does not wait for both files: {done}")


class Run(NamedTuple):
    """The CPU time is that of the servers."""

    writes_s: float
    cpu_us: float


def cpu_s(pids: list[int]) -> float:
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def fio(target: Target, case: Case, turn: int = 0) -> Run:
    command = ["fio", "--name=job", "--ioengine=nbd", f"--uri={target.uri}", f"--size={SIZE_BYTES}"]
    command += [f"--rw={case.pattern}", f"--bs={case.kib}k", f"--iodepth={case.depth}", "--randrepeat=0"]
    command += [f"--fsync={case.writes}", "--end_fsync=1", "--output-format=json"]
    command += [f"--offset={turn * SIZE_BYTES}"] if case.new else ["--time_based", f"--runtime={RUN_MS}ms"]
    before_s = cpu_s(target.pids)
    shown = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    done = json.loads(shown[shown.index("{") :])["jobs"][0]["write"]
    return Run(done["iops"], 1e6 * (cpu_s(target.pids) - before_s) / done["total_ios"])


@contextmanager
def targets(size_bytes: int) -> Iterator[dict[str, Target]]:
    """Disks whose first `SIZE_BYTES` are written."""
    with three_hosts() as hosts:
        host = hosts[0]
        keys = keys_for_peers(host)
        check_peer(keys.parent, keys)
        local, uri = host.attach("a", "a", size_bytes, HOST), host.attach("b", "b", size_bytes, REPLICATED)
        other = host.protected("b", hosts)
        with quorum(keys.with_name("peer"), keys, size_bytes) as peer:
            found = {
                HOST: Target(local, host.pids),
                REPLICATED: Target(uri, [*host.pids, *other.pids]),
                PEER: peer,
            }
            for target in found.values():
                fio(target, Case("write", 1024, 1, new=True))
            yield found
        if host.replica("b") != other.name:
            raise RuntimeError("the disk has lost its replica")


def show_durability(console: Console) -> None:
    if not installed(console, "fio", "qemu-io", PEER):
        return
    turns = range(1, 1 + rounds(5))
    with targets((1 + len(turns)) * SIZE_BYTES) as disks:
        found = {
            name: [{disk: fio(disks[disk], case, turn) for disk in by_turns(disks, turn)} for turn in turns]
            for name, case in CASES.items()
        }
    title = (
        f"writes a second (1 MiB in order, else 4 KiB), and CPU time of each: medians of {len(turns)} runs"
    )
    table = Table("", *disks, title=title, title_justify="left")
    for name, runs in found.items():
        cells = (map(median, zip(*(run[disk] for run in runs), strict=True)) for disk in disks)
        table.add_row(name, *(f"{writes_s:7,.0f} {cpu_us:6,.0f} us" for writes_s, cpu_us in cells))
    console.print(table)
    for name, runs in found.items():
        ratio = median(run[REPLICATED].writes_s / run[PEER].writes_s for run in runs)
        least = 1.5 if CASES[name].kib == 4 else 1.0
        verdict(console, f"{name}: {ratio:.2f} of {PEER}, at least {least}", ratio >= least)


class Guest:
    """Writes with FUA, and knows what each block may hold."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        self._expected = [{0} for _ in range(BLOCKS)]
        self.acknowledged = self.lost = 0

    def write(self, uri: str, cut: Callable[[], None]) -> None:
        """Call `cut` in the middle. The writes go on for as long as they can."""
        writes = [(at, self._chance.randrange(1, 256)) for at in self._chance.sample(range(BLOCKS), 1000)]
        commands = [
            word for at, value in writes for word in ("-c", f"write -f -P {value} {at * BLOCK} {BLOCK}")
        ]
        done, cut_at = set(), self._chance.randrange(1, 500)
        command = ["stdbuf", "-oL", "qemu-io", "-f", "raw", *commands, uri]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as guest:
            assert guest.stdout is not None
            for line in guest.stdout:
                if line.startswith("wrote"):
                    done.add(int(line.split()[-1]) // BLOCK)
                    if len(done) == cut_at:
                        cut()
        if len(done) < cut_at:
            raise RuntimeError("writes failed before the power cut")
        for at, value in writes:  # each block is written once, so that no write hides the loss of another
            self._expected[at] = {value} if at in done else self._expected[at] | {value}
        self.acknowledged += len(done)

    def check(self, uri: str, copy: Path) -> None:
        subprocess.run(["qemu-img", "convert", "-f", "raw", uri, copy], check=True)
        data = copy.read_bytes()
        found = [{*data[at : at + BLOCK]} for at in range(0, len(data), BLOCK)]
        self.lost += sum(not has <= may for has, may in zip(found, self._expected, strict=True))
        self._expected = found


class Cuts:
    """What may happen to the hosts of one replicated disk. Each returns how it has ended."""

    def __init__(self, hosts: list[Host]) -> None:
        self._hosts, self._chance = hosts, random.Random(1)
        self.guest = Guest(self._chance)
        self.promotions_s: list[float] = []
        self._host, self._life = hosts[0], 0
        self._host.attach(self._disk, "db", BLOCKS * BLOCK, REPLICATED)

    @property
    def _disk(self) -> str:
        return f"life{self._life:04}"

    def run(self, case: Callable[[Cuts, Host, Host], str]) -> str:
        ending = case(self, self._host, self._host.protected(self._disk, self._hosts))
        self.guest.check(self._host.uri(self._disk), self._host.folder.with_name("copy"))
        return ending

    def lose_disk(self, host: Host, _other: Host) -> str:
        self._write(host.lose)
        self._promote(host)
        host.start(self._hosts)
        return "the disk's host is lost; the replica is promoted"

    def cut_disk(self, host: Host, _other: Host) -> str:
        self._write(host.cut)
        host.start(self._hosts)
        return "the disk's host is cut, and returns"

    def cut_replica(self, _host: Host, other: Host) -> str:
        self._write(other.cut)
        other.start(self._hosts)
        return "the replica's host is cut, and returns"

    def cut_both(self, host: Host, other: Host) -> str:
        def cut() -> None:
            other.cut()
            # Before the disk's host does without that replica, or about when it has another, or later.
            time.sleep(self._chance.choice((0.0, 0.1, 0.3, 1.0)))
            host.cut()

        self._write(cut)
        other.start(self._hosts)
        return f"the replica's host is cut, then the disk's; {self._do_without(host)}"

    def cut_all(self, host: Host, _other: Host) -> str:
        others = [other for other in self._hosts if other is not host]

        def cut() -> None:
            for other in others:
                other.cut()

        self._write(cut)
        host.cut()
        for other in others:
            other.start(self._hosts)
        return f"both other hosts are cut, later the disk's; {self._do_without(host)}"

    def _do_without(self, host: Host) -> str:
        try:
            self._promote(host)
            host.lose()
            ending = "a replica is promoted"
        except Refused:
            ending = "refused until the disk's host returns"
        host.start(self._hosts)
        return ending

    def _write(self, cut: Callable[[], None]) -> None:
        self.guest.write(self._host.uri(self._disk), cut)

    def _promote(self, dead: Host) -> None:
        host = self._chance.choice([other for other in self._hosts if other is not dead])
        fence, began_s = f"life{self._life + 1:04}", time.monotonic()
        _, (node,) = host.disks.ask(protocol.Change(ImageTask(Verb.PROMOTE, "db", fence=fence)))
        self._host, self._life = host, self._life + 2
        source = "" if node == host.name else node
        host.attach(self._disk, "db", BLOCKS * BLOCK, REPLICATED, former=fence, source=source)
        self.promotions_s.append(time.monotonic() - began_s)


def show_power_cuts(console: Console) -> None:
    if not installed(console, "qemu-io", "qemu-img"):
        return
    cases = Cuts.lose_disk, Cuts.cut_replica, Cuts.cut_disk, Cuts.lose_disk, Cuts.cut_both, Cuts.cut_all
    with three_hosts() as hosts:
        cuts = Cuts(hosts)
        endings = Counter(cuts.run(cases[cut % len(cases)]) for cut in range(rounds(CUTS)))
    for ending, count in endings.items():
        console.print(f"{count} times: {ending}")
    took_s, guest = cuts.promotions_s, cuts.guest
    console.print(f"a promoted disk is ready after {median(took_s):.1f} s, at most {max(took_s):.1f} s")
    text = f"{endings.total()} power cuts: {guest.lost} of {guest.acknowledged} acknowledged writes lost"
    verdict(console, text, not guest.lost)
