"""Injects real faults, and repairs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from lucos.common.errors import LucError
from lucos.hypervisors.common.guest.channels import ask_guest
from lucos.hypervisors.libvirt.xml.domain import GUEST_PORT
from lucos.lab.campaign.testbed import DISK_MIB, GUESTS, Ground, Heal
from lucos.simulator.campaign import Fault, Kind

_BALLAST = f"{GUESTS}/ballast"
_WRITES_MAX = 100
# It leaves 8 MiB. That is less than the mark at which VMs leave a drive of `DISK_MIB`.
_NEARLY_FILL = f"fallocate -l $(( $(df -m --output=avail {GUESTS} | tail -n 1) - 8 ))M {_BALLAST}"


class Injection:
    """Injects faults into the hosts of `ground`. `where()` maps each VM to its host."""

    def __init__(self, ground: Ground, where: Callable[[], dict[str, str]]) -> None:
        self._ground = ground
        self._where = where

    def target(self, fault: Fault) -> str:
        """The host, site or VM that the fault is for."""
        guest = fault.kind in (Kind.GUEST_KILLED, Kind.GUEST_HUNG)
        targets = sorted(self._awake()) if guest else self._ground.targets(fault.kind)
        return targets[fault.pick % len(targets)]

    def inflict(self, kind: Kind, target: str) -> Heal:
        """Inject the fault. Return a function that repairs it."""
        match kind:
            case Kind.GUEST_KILLED:
                if host := self._awake().get(target):
                    self._ground.kill_guest(host, int(self._pid_file(host, target).read_text()))
            case Kind.GUEST_HUNG:
                self._notify_guest(target, "hang")
            case Kind.DISK_FULL:
                return self._fill_disk(target)
            case Kind.DISK_NEARLY_FULL:
                self._ground.run(target, "sh", "-c", _NEARLY_FILL)
                return partial(self._ground.run, target, "rm", "-f", _BALLAST)
            case Kind.SLOW_LINK:
                return self._slow_link(target)
            case _:
                return self._ground.inflict(kind, target)
        return lambda: None

    def _awake(self) -> dict[str, str]:
        """VMs that have a process, with their hosts. One that is being suspended may lose it any moment."""
        return {vm: host for vm, host in self._where().items() if host and self._pid_file(host, vm).exists()}

    def _pid_file(self, host: str, vm: str) -> Path:
        return self._ground.run_dir(host) / f"libvirt/qemu/{vm}.pid"

    def _notify_guest(self, vm: str, command: str) -> bool:
        """Send a command to a guest. Return whether it answered."""
        host = self._awake().get(vm)
        channels = self._ground.run_dir(host) / "libvirt/qemu/channel" if host else None
        ports = channels.glob(f"*-{vm[:20]}/{GUEST_PORT}") if channels else ()
        port = max(ports, key=lambda path: path.stat().st_mtime, default=None)
        with suppress(LucError):
            if port is not None:
                asyncio.run(ask_guest(port, vm, command, timeout_s=5.0))
                return True
        return False

    def _fill_disk(self, host: str) -> Heal:
        """Fill the host's disk, then make a guest write until it stops answering."""
        with suppress(LucError):  # dd is meant to fail with a full disk
            self._ground.run(host, "dd", "if=/dev/zero", f"of={_BALLAST}", "bs=1M", f"count={2 * DISK_MIB}")
        here = [vm for vm, its in self._awake().items() if its == host]
        for number in range(_WRITES_MAX if here else 0):
            if not self._notify_guest(here[0], f"write note{number} {'x' * 8000}"):
                break
        return partial(self._ground.run, host, "rm", "-f", _BALLAST)

    def _slow_link(self, host: str) -> Heal:
        """Throttle the host's egress to 4 Mbit/s, with a queue that delays all packets."""
        queue = ("dev", self._ground.link, "root")
        slow = ("tbf", "rate", "4mbit", "burst", "32kbit", "latency", "300ms")
        self._ground.run(host, "tc", "qdisc", "add", *queue, *slow)
        return partial(self._ground.run, host, "tc", "qdisc", "del", *queue)
