"""A LUC on whole machines: what one types there, what its agents answer, and what its guests count aloud."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import tomlkit
from machines import Bed, Machine

from lucos.api import requests
from lucos.api.answers import VmRow
from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.images.formats.writer import export_disk
from lucos.lab.campaign.observer import Observer
from lucos.lab.host import STORE
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage.library import Library
from lucos.storage.mini import install_mini
from support.echo import is_echoed

# What the tests measured, told at the end of the run.
figures: list[str] = []


def write_guest_disk(path: Path) -> None:
    """A disk file as one downloads it; it holds the mini guest."""
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=print)
        export_disk(images.open("mini"), path, progress=lambda *_: None)


class Servers:
    """`observer` listens to the guests `vms` from outside, so no cut keeps anything from it."""

    def __init__(self, bed: Bed, machines: list[Machine]) -> None:
        self.bed = bed
        self.machines = {machine.name: machine for machine in machines}
        self.vms: list[str] = []
        self.observer: Observer

    def watch(self, vms: list[str]) -> None:
        self.vms = vms
        consoles = {m.name: m.root / "var/lib/luc/console" for m in self.machines.values()}
        self.observer = Observer(consoles, vms)

    def client(self, name: str) -> Client:
        return Client(f"/proc/{self.machines[name].init}/cwd/run/luc/agent.sock")

    def ps(self, asked: str = "h1") -> dict[str, VmRow]:
        return {row.id: row for row in self.client(asked).call(requests.Ps())}

    def where(self, asked: str = "h1") -> dict[str, str]:
        return {vm: row.node for vm, row in self.ps(asked).items()}

    def luc(self, machine: str, *words: str, timeout_s: float = 2 * PATIENCE_S) -> str:
        """What `luc` says on a machine; raises `RuntimeError` with that when it fails."""
        return self.machines[machine].sh(f"luc {' '.join(words)} 2>&1", timeout_s)

    def init(self, machine: str) -> list[str]:
        """Begin a LUC on a machine. Return the words after `luc` of the line that makes others join."""
        lines = (line.split() for line in self.luc(machine, "init").splitlines())
        return next(words for words in lines if words[:2] == ["luc", "join"])[1:]

    def set_up(self) -> None:
        """Make one cluster of all machines, with the image `mini`."""
        first, *others = self.machines
        write_guest_disk(self.machines[first].root / "root/mini.qcow2")
        join = self.init(first)
        for name in others:
            self.luc(name, *join)
        self.luc(first, "image", "import", "mini.qcow2", "--name", "mini")

    def refused(self, machine: str, *words: str) -> str:
        """What `luc` says that must fail."""
        with_code = f"luc {' '.join(words)} 2>&1; echo code $?"
        said, _, code = self.machines[machine].sh(with_code).rpartition("code ")
        assert code.strip() in ("2", "3", "4", "5", "6"), said
        assert "Traceback" not in said, said
        return said

    def troubles(self, machine: str) -> set[str]:
        """The checks of `luc doctor` that are not ok, but for warnings about the machine under the test."""
        found = json.loads(self.machines[machine].sh("luc doctor -o json || true"))
        found = [each for each in found if not each["text"].endswith("of the default pool is free")]
        shared = [(check, "warning") for check in ("disk", "memory", "slow-drive")]
        return {f["check"] for f in found if f["status"] != "ok" and (f["check"], f["status"]) not in shared}

    def echoes(self, address: str, port: int) -> bool:
        """Whether a client outside gets back what it sends there."""
        return is_echoed(self.outside, address, port, timeout_s=5.0)

    def outside(self, *argv: str) -> list[str]:
        """What runs `argv` on the switch, as a client that is none of the servers."""
        return ["nsenter", f"--net=/run/netns/{self.bed.network}", *argv]

    @contextmanager
    def listening(self) -> Iterator[Path]:
        """A file with all that crosses the switch meanwhile."""
        capture = self.bed.folder / "capture"
        listen = self.outside("tcpdump", "-i", "br0", "-U", "-w", str(capture))
        with subprocess.Popen(listen, stderr=subprocess.PIPE, text=True) as tcpdump:
            try:
                assert tcpdump.stderr
                assert "listening" in tcpdump.stderr.readline()
                yield capture
            finally:
                tcpdump.terminate()

    def wait_calm(self, asked: str = "h1", hosts: int = 3, timeout_s: float = PATIENCE_S) -> None:
        """Wait until so many hosts are alive, none is in violation, and all guests run and count."""

        def calm() -> bool:
            with suppress(LucError):
                nodes = self.client(asked).call(requests.Nodes())
                alive = [node for node in nodes if node.status == "alive"]
                states = {row.id: row.state for row in self.ps(asked).values() if not row.migrating_to}
                return (
                    len(alive) == hosts
                    and not any(node.violation or node.partition for node in nodes)
                    and all(states.get(vm) == "running" for vm in self.vms)
                    and all(self.counts(vm) for vm in self.vms)
                )
            return False

        self.wait(calm, "calm", asked, timeout_s)

    def wait(
        self, condition: Callable[[], bool], what: str, asked: str = "h1", timeout_s: float = PATIENCE_S
    ) -> None:
        """A timeout shows the state of the cluster."""
        try:
            wait_until(condition, timeout_s, what, poll_s=0.5)
        except LucError as error:
            script = "luc node ls; luc ps; luc doctor | grep -v ' ok '; luc events | tail -n 40"
            state = self.machines[asked].sh(script)
            raise AssertionError(f"{error}\n{state}") from None

    def offer_cpus(self, name: str, cpus: float) -> None:
        """Set a host's CPU capacity, and restart its agent."""
        file = self.machines[name].root / "etc/luc/agent.toml"
        config = tomlkit.parse(file.read_text())
        config.setdefault("host", {})["cpus"] = cpus
        file.write_text(tomlkit.dumps(config))
        self.machines[name].sh("systemctl restart luc-agent")

    def counts(self, vm: str) -> bool:
        """Whether the guest has counted within the last seconds."""
        last = self.observer.last(vm)
        return last is not None and time.time() - last.at_s < 5.0

    def boots(self) -> dict[str, str]:
        """By VM: which start of it counts now."""
        return {vm: last.boot for vm in self.vms if (last := self.observer.last(vm))}
