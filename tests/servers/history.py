"""One history on servers: the commands that are typed, the faults meanwhile, and what must hold."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from campaign import ServersGround

from lucos.api import requests
from lucos.api.answers import DiskRow
from lucos.common.errors import LucError
from lucos.images.stores.packs import Packs
from lucos.lab.campaign.observer import Blocks, Ledger, lacking, read_blocks
from lucos.model.actions import Event
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import OF_DISK
from lucos.simulator.campaign import Kind
from lucos.volumes.lineage import display_name
from servers import Servers

VE, A, B, DATA = "shop", "shop.a", "shop.b", "data" + OF_DISK
HANG_S = 240.0
CALM_S = 300.0  # a deleted replica goes after up to four sweeps
INTERRUPTED = (130, -signal.SIGINT)

# What a VE file says about a lost host. Only the last one asks to go back in time.
PLAIN, RESTARTS, GOES_BACK = "plain", "restarts", "goes back"
_FILE = """
[ve]
name = "shop"
image = "mini"
{durability}
{vms}
[[disk]]
name = "data"
vm = "a"
size_gib = 1
{reliability}
"""
_VM = '[[vm]]\nname = "{}"\nmemory_mib = 96\nworkload = "tick+blocks"\n'
_MADE = re.compile(r"shop-[ab](-\d+)?|copy")
"""The images that episodes make."""
_GROUPS = ("disk", "image", "node")


class Broken(AssertionError):
    pass


class Permit(NamedTuple):
    """The user has asked that these volumes go back in time."""

    volumes: tuple[str, ...]
    began_s: float
    ended_s: float


def interrupt(typed: subprocess.Popen[str], after_s: float) -> None:
    """Press ctrl-C `after_s` from when the child of `typed` has a socket, and so has finished starting."""
    with suppress(OSError, ValueError):  # it has ended
        pid = int(Path(f"/proc/{typed.pid}/task/{typed.pid}/children").read_text())
        deadline_s = time.monotonic() + HANG_S
        while not _has_socket(pid):
            if typed.poll() is not None or time.monotonic() > deadline_s:
                return
            time.sleep(0.01)
        with suppress(subprocess.TimeoutExpired):
            typed.wait(after_s)
            return
        os.kill(pid, signal.SIGINT)


def _has_socket(pid: int) -> bool:
    with suppress(FileNotFoundError):  # a file was closed just now
        return any(str(fd.readlink()).startswith("socket:") for fd in Path(f"/proc/{pid}/fd").iterdir())
    return False


class History:
    """`counts` gets each command with how it ended, and each fault."""

    def __init__(self, servers: Servers, random: Random, counts: Counter[str]) -> None:
        self.servers, self.random, self.counts = servers, random, counts
        self.hosts = [*servers.machines]
        self.ledger = servers.observer.ledger = Ledger()
        servers.observer.ran_twice.clear()
        self.away: set[str] = set()
        self.vms: list[str] = []
        self.kind = PLAIN
        self.said = ""
        self.reverted = False
        self.interrupts_in = 0  # ctrl-C is for the next command (1), the one after it (2), or none
        self._to_repeat = ""  # a change of disks whose error says that its outcome is unknown
        self._permits: list[Permit] = []
        self._deleted: dict[str, Blocks] = {}
        self._began_s = time.time()

    def note(self, text: str) -> None:
        print(f"  {time.time() - self._began_s:5.0f} s  {text}", flush=True)

    def check(self, condition: object, otherwise: str) -> None:
        if not condition:
            raise Broken(otherwise)

    def wait(self, wrong: Callable[[], object], calm_s: float = CALM_S) -> None:
        """Wait until nothing is `wrong`."""
        deadline_s, tell_s = time.monotonic() + calm_s, time.monotonic() + 15.0
        while True:
            try:
                if not (found := wrong()):
                    return
            except LucError as error:
                found = error.message
            self.check(time.monotonic() < deadline_s, f"after {calm_s:g} s: {found}")
            if time.monotonic() > tell_s:
                tell_s += 15.0
                self.note(f"waiting: {str(found)[:500]}")
            time.sleep(1.0)

    # --- Commands ---------------------------------------------------------------------------------------

    def desk(self) -> str:
        """A host at which one can type."""
        return self.random.choice([host for host in self.hosts if host not in self.away])

    def ask(self, request: requests.Request[Any]) -> Any:
        host = next(h for h in self.hosts if h not in self.away)
        self.wait(lambda: self.servers.client(host).call(requests.Nodes()) is None)  # it may be starting
        return self.servers.client(host).call(request)

    def luc(self, line: str, on: str = "") -> bool:
        """Type a command, which may fail in good order. If it ends before ctrl-C, the next gets that."""
        on, began_s = on or self.desk(), time.monotonic()
        interrupts = self.interrupts_in == 1
        command = self.servers.machines[on].command(
            "env", "--default-signal=INT", "sh", "-c", f"echo $$; exec luc {line} 2>&1"
        )
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as typed:
            assert typed.stdout
            pid = typed.stdout.readline().strip()
            if interrupts:
                interrupt(typed, self.random.uniform(0.02, 0.2))
            try:
                typed.wait(HANG_S)
            except subprocess.TimeoutExpired:
                self.servers.machines[on].sh(f"kill -KILL {pid} || true")
            self.said = typed.stdout.read()
        if self.interrupts_in > 1 or typed.returncode in INTERRUPTED:
            self.interrupts_in = max(self.interrupts_in - 1, 0)
        code, words = typed.returncode, line.split()
        if f"hint: repeat luc {line}" in self.said and words[0] == "disk":
            self._to_repeat = line
        elif line == self._to_repeat and not code:
            self._to_repeat = ""
        verb = " ".join(
            [*words[: 1 + (words[0] in _GROUPS)], *re.findall(r"--(?:force|from-store|keep-disks)", line)]
        )
        how = "interrupted" if code in INTERRUPTED else "failed" if code else "done"
        self.counts[f"{verb}: {how}"] += 1
        told = f": {' '.join(self.said.split())[-400:]}" if code else ""
        self.note(f"{on}# luc {line[:70]}  ({how}, {time.monotonic() - began_s:.0f} s){told}")
        # Python prints a ctrl-C that comes while it exits.
        if not (interrupts and (code in INTERRUPTED or "KeyboardInterrupt" in self.said)):
            self.check(
                code in (0, 2, 3, 4, 5, 6) and "Traceback" not in self.said, f"luc {line}: {self.said}"
            )
        return code == 0

    def must(self, line: str, on: str = "") -> None:
        self.interrupts_in = 0
        self.check(self.luc(line, on), f"luc {line}: {self.said}")

    def insist(self, line: str, on: str = "") -> None:
        """Type a command again while the cluster gets over a fault."""
        self.wait(lambda: not self.luc(line, on) and f"luc {line}: {self.said}")

    def describe(self, *vms: str) -> None:
        """Write shop.luc on all hosts."""
        self.vms = [*vms]
        text = _FILE.format(
            durability='durability = "host"' if self.kind == GOES_BACK else "",
            vms="\n".join(_VM.format(vm.partition(".")[2]) for vm in vms),
            reliability="" if self.kind == PLAIN else '[reliability]\nrestart = "on-failure"',
        )
        for machine in self.servers.machines.values():
            (machine.root / "root/shop.luc").write_text(text)

    def begin(self, kind: str, *vms: str) -> None:
        self.kind = kind
        self.counts[f"VE: {kind}"] += 1
        self.describe(*vms)
        self.must("run shop.luc")
        self.calm()

    def join(self, host: str) -> None:
        self.insist("invite")
        self.insist("join " + " ".join(self.said.split()[-2:]), host)
        self.away.discard(host)

    def host_of(self, vm: str) -> str:
        return next(row.node for row in self.ask(requests.Ps()) if row.id == vm)

    def set_aside(self, volume: str = "") -> list[DiskRow]:
        rows = self.ask(requests.Disks(set_aside=True))
        return [row for row in rows if volume.removesuffix(OF_DISK) in ("", row.name)]

    @property
    def volumes(self) -> list[str]:
        return [*self.vms, DATA]

    # --- Faults -----------------------------------------------------------------------------------------

    def inflict(self, fault: str, host: str) -> Callable[[], None]:
        """Returns what mends it."""
        self.counts[f"fault: {fault}"] += 1
        self.note(f"{fault}: {host}")
        machine = self.servers.machines[host]
        if fault == "slow link":
            machine.sh("tc qdisc add dev host0 root tbf rate 30mbit burst 64kb latency 100ms")
            return partial(machine.sh, "tc qdisc del dev host0 root")
        if fault == "disk service killed":
            machine.sh("systemctl kill --kill-whom=main --signal=KILL luc-disks")
            return lambda: None
        kinds = {"cut": Kind.HOST_CUT, "power cut": Kind.HOST_KILLED, "agent killed": Kind.AGENT_KILLED}
        return ServersGround(self.servers).inflict(kinds[fault], host)

    @contextmanager
    def fault(self, fault: str, host: str) -> Iterator[None]:
        self.away.add(host)
        mend = self.inflict(fault, host)
        try:
            yield
        finally:
            mend()
            self.away.discard(host)
            self.note(f"mended: {host}")

    @contextmanager
    def meanwhile(self, fault: str, host: str, after_s: float, held_s: float) -> Iterator[None]:
        """A fault that comes and goes by itself, whatever is typed."""

        def come_and_go() -> None:
            time.sleep(after_s)
            with self.fault(fault, host):
                time.sleep(held_s)

        self.away.add(host)
        thread = threading.Thread(target=come_and_go)
        thread.start()
        try:
            yield
        finally:
            thread.join()

    # --- What must hold ---------------------------------------------------------------------------------

    def permit(self, *volumes: str) -> None:
        """These volumes may go back in time, until all is `calm` again."""
        self._permits.append(Permit(volumes, time.time(), inf))

    def give_up(self, *volumes: str) -> None:
        """The owner deletes all that is set aside, of which these `volumes` are as a whole."""
        for volume, kept in self.held().items():
            gone = lacking({} if volume in volumes else kept, self.ledger.flushed(volume))
            self._deleted[volume] = self._deleted.get(volume, {}) | gone

    def held(self) -> dict[str, Blocks]:
        """What each volume had when its guest last spoke of it."""
        return {volume: sessions[-1].blocks for volume, sessions in [*self.ledger.sessions.items()]}

    def expect(self, least: dict[str, Blocks], after: str) -> None:
        for volume, blocks in least.items():
            whole = not lacking(self.held()[volume], blocks)
            self.check(whole or self.went_back(volume, blocks), f"{volume} lacks blocks after {after}")

    def went_back(self, volume: str, blocks: Blocks) -> bool:
        """Whether a failover has announced a permitted loss of this volume, after `blocks` were flushed.

        A command that waits for the failover keeps the older disk. `audit` finds the newer one in the trash.
        """
        events: list[Event] = []
        if self.kind == GOES_BACK:
            since_s = max(each.last_s for each in self.ledger.sessions[volume] if each.tag in blocks)
            self.servers.client(self.desk()).call(requests.Events(since_s, 1000), on_event=events.append)
        texts = (event.text for event in events if event.kind == EventKind.VOLUME_BEHIND)
        if found := any(text.startswith(f"{display_name(volume)} goes back") for text in texts):
            self.counts["commands that a failover from the store overtook"] += 1
        return found

    def calm(self) -> None:
        """Type what it takes until the guests of shop.luc run, and flush to all their disks."""
        since_s = time.time()

        def wrong() -> object:
            nodes = self.ask(requests.Nodes())
            if absent := {*self.hosts} - self.away - {node.name for node in nodes if node.status == "alive"}:
                return f"{absent} not alive"
            if cure := self._cure():
                self.luc(cure)
                return f"luc {cure}: {self.said}"
            sessions = {volume: self.ledger.latest(volume) for volume in self.volumes}
            now_s = max(since_s + 1.0, time.time() - 2.0)
            silent = [volume for volume, last in sessions.items() if not last or last.last_s < now_s]
            return silent and f"nothing is flushed to {silent}"

        self.wait(wrong)
        self._permits = [each._replace(ended_s=min(each.ended_s, time.time())) for each in self._permits]
        self._judge()

    def _cure(self) -> str:
        state = next((ve.state for ve in self.ask(requests.Ves()) if ve.name == VE), None)
        if state in (None, "sleeping"):
            return "resume shop" if state else "run shop.luc"
        rows = {row.id: row for row in self.ask(requests.Ps())}
        if state in ("restoring", "terminated") or any(row.doing for row in rows.values()):
            return ""
        if rows.keys() != {*self.vms}:
            return "apply shop.luc --yes"
        if state == "stopped" or any(row.state in ("ready", "killed") for row in rows.values()):
            return "start shop"
        disk = next((row for row in self.ask(requests.Disks()) if row.name == "data"), None)
        if disk and disk.vm:
            return self._to_repeat
        self._to_repeat = ""
        return f"disk attach data {A}" if disk and self.random.random() < 0.8 else "apply shop.luc --yes"

    def _judge(self) -> None:
        for text in (*self.servers.observer.ran_twice, *self.ledger.damaged):
            raise Broken(text)
        for setback in self.ledger.setbacks():
            asked = any(
                setback.volume in permit.volumes
                and setback.before.began_s < permit.ended_s
                and setback.after.began_s > permit.began_s
                for permit in self._permits
            )
            self.check(asked, f"{setback}, which nobody asked for")

    def poll(self, image: str) -> Blocks:
        """The blocks that an image has in the store."""
        host = self.desk()
        self.must(f"image export {image} look.raw --force", host)
        with (self.servers.machines[host].root / "root/look.raw").open("rb") as disk:
            return read_blocks(disk)

    def audit(self) -> None:
        """Find each block that was flushed: in its volume, or in one that is set aside, unless deleted."""
        self.insist("stop shop")
        self._judge()
        for volume, last in self.held().items():
            flushed = self.ledger.flushed(volume)
            self.counts["blocks flushed"] += sum(
                s.last - max(s.found.values(), default=0) for s in self.ledger.sessions[volume] if s.last
            )
            missing = lacking(self._deleted.get(volume, {}), flushed)
            if volume in self.volumes:
                stored = self.poll(volume)
                self.check(not lacking(stored, last), f"the store has {stored} of {volume}, not {last}")
                missing = lacking(stored, missing)
            if missing and volume == DATA and self.reverted:  # that keeps what was written as a snapshot
                self.must(f"image log {DATA} -o json")
                for version in json.loads(self.said):
                    if missing:
                        missing = lacking(self.poll(f"{DATA}@{version['version']}"), missing)
            for row in self.set_aside(volume):
                if missing and self.luc(f"disk recover {row.id} --as d{row.id}"):
                    missing = lacking(self.poll(f"d{row.id}{OF_DISK}"), missing)
                    self.counts["disks that were set aside, brought back and read"] += 1
            self.check(not missing, f"{volume} has lost blocks, by tag up to: {missing}")

    def clear(self, at_first: set[str]) -> None:
        """Delete everything. The hosts must then have no file that they did not have `at_first`."""
        if self.ask(requests.Ves()):
            self.insist("rm shop --yes")
        for row in self.ask(requests.Disks()):
            self.insist(f"disk rm {row.name} --yes")
        self.must("disk purge --yes")
        for name in sorted(filter(_MADE.fullmatch, {path.rpartition("/")[2] for path in self.files()})):
            self.luc(f"image rm {name} --yes")

        def left() -> object:
            if rows := [*self.ask(requests.Disks(volumes=True)), *self.set_aside()]:
                return rows
            self.must("image gc")
            # The store numbers its collections, and learns what guests of the mini image read first.
            files = (path for path in self.files() - at_first if "/collections/" not in path)
            return sorted(path for path in files if path.replace("/learnt/", "/blobs/") not in at_first)

        self.wait(left)

    def replicas(self) -> list[str]:
        """Hosts delete those that nobody needs within minutes, which is too late for each history."""
        machines = self.servers.machines.values()
        return [f"{m.name}: {path.name}" for m in machines for path in m.root.glob("var/lib/luc/replicas/*")]

    def files(self) -> set[str]:
        """The disks of all hosts, and the objects of their stores."""
        found = set()
        for machine in self.servers.machines.values():
            state = machine.root / "var/lib/luc"
            with suppress(FileNotFoundError):
                found |= {f"{machine.name}: {path.name}" for path in state.glob("guests/*-*-*")}
                files = (path for path in state.glob("images/*/**/*") if path.parent.name != "packs")
                found |= {str(path.relative_to(state)) for path in files if path.is_file()}
            if (state / "images/packs/index.db").exists():
                with closing(Packs(str(state / "images"))) as packs:
                    found |= {f"images/{entry.key}" for entry in packs.list("")}
        return found
