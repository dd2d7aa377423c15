"""What a campaign needs of the hosts that it runs on, wherever they are."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from lucos.api.client import Client
from lucos.simulator.campaign import Kind

DISK_MIB = 1024
"""Each host's space for the disks of its VMs. It is small, so that a fault can fill it.

Without that fault, checkpoints, saved memory and the trash take about 500 MiB after 60 faults.
"""
DRIVE, GUESTS = "/var/lib/luc/drive", "/var/lib/luc/guests"
ON_DRIVE = "for each in guests replicas; do mkdir drive/$each; ln -s drive/$each $each; done"
"""Run in /var/lib/luc. A replica becomes a disk by a rename, so both folders must be on one file system."""

Heal = Callable[[], None]


class Ground(Protocol):
    """Hosts with an agent each, and how to break them. Paths lead from this process to a host's folders."""

    hosts: tuple[str, ...]
    kinds: tuple[Kind, ...]
    """The kinds of faults that these hosts support."""
    link: str
    """The hosts' network interface."""

    def client(self, host: str) -> Client: ...

    def state_dir(self, host: str) -> Path:
        """The host's /var/lib/luc, which is readable even while the host is dead."""
        ...

    def run_dir(self, host: str) -> Path:
        """The host's /run."""
        ...

    def run(self, host: str, *argv: str) -> None:
        """Run a command on the host. Raises `LucError` if it fails."""
        ...

    def kill_guest(self, host: str, pid: int) -> None:
        """SIGKILL the QEMU with this PID on the host."""
        ...

    def targets(self, kind: Kind) -> list[str]:
        """The hosts or sites that a fault of this kind can hit."""
        ...

    def inflict(self, kind: Kind, target: str) -> Heal:
        """Break a daemon, a host or the network. Return a function that repairs it."""
        ...

    def lost_checkpoints(self, checkpoints: list[str]) -> list[str]:
        """The checkpoints that are missing or damaged, with the reason."""
        ...
