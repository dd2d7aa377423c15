"""The steps of `luc cluster upgrade`. The client drives them, because the agent restarts."""

from __future__ import annotations

from typing import ClassVar

from lucos.api.answers import Finding
from lucos.api.releases import HeldPackage, HostRelease
from lucos.api.requests.base import Request


class Releases(Request[list[HostRelease]], frozen=True):
    """The release of each host, or only of `node`. Unreachable hosts are listed too."""

    node: str = ""


class ExamineHost(Request[list[Finding]], frozen=True):
    """Have a host check itself, and its connection to the asked host."""

    node: str


class LeadUpgrade(Request[int | None], frozen=True):
    """Hold the maintenance lock for `for_s` seconds; 0 releases it.

    A request with an `epoch` returns the epoch for the next renewal. The first one is 0. That renewal is
    refused if other work has had the lock meanwhile.
    """

    for_s: float
    epoch: int | None = None


class SendPackage(Request[None], frozen=True):
    """Send a host the next piece of a package, at most 1 MiB. `offset` 0 restarts the transfer."""

    node: str
    offset: int
    data: bytes


class SitesToUpgrade(Request[tuple[str, list[str]]], frozen=True):
    """The name of this autonomous site, and all sites or `only` these in the order of an upgrade."""

    only: tuple[str, ...] = ()


class ShowPackage(Request[HeldPackage], frozen=True):
    """How much of a package a host has received."""

    node: str


class StagePackage(Request[None], frozen=True):
    """After the answer, send a host the bytes of a package from `offset` on. A second answer follows."""

    carries_bytes: ClassVar = True
    node: str
    offset: int = 0


class PassPackage(Request[None], frozen=True):
    """Have the host `source` send its package to `node`."""

    source: str
    node: str


class InstallPackage(Request[None], frozen=True):
    """Have a host verify its uploaded package, and start installing it. `releases` shows the result."""

    node: str
    sha256: str


class RebootHost(Request[None], frozen=True):
    """Without `now`, the host only records whether it is drained. With `now`, the host reboots.

    Once it passes all checks except those to `ignore`, it undrains itself, unless it was recorded as drained.
    With `downtime`, it reboots even if other hosts need it.
    """

    node: str
    now: bool = False
    ignore: tuple[str, ...] = ()
    downtime: bool = False


class RestartHost(Request[str], frozen=True):
    """Drain a host, reboot it, and wait until it is healthy. Answers with text for the user.

    The asked host answers just before its own reboot. `ignore` lists doctor checks that may fail.
    `downtime`: reboot even if VMs or the registry must wait for the host. `dry_run`: only check.
    `restart_vms`: as for a drain.
    """

    node: str
    ignore: tuple[str, ...] = ()
    downtime: bool = False
    dry_run: bool = False
    restart_vms: bool = False
