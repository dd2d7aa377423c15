"""The steps of `luc cluster upgrade`. The client drives them, because the agent restarts."""

from __future__ import annotations

from lucos.api.answers import Finding
from lucos.api.releases import HostRelease
from lucos.api.requests.base import Request


class Releases(Request[list[HostRelease]], frozen=True):
    """The release of each host, or only of `node`. Unreachable hosts are listed too."""

    node: str = ""


class ExamineHost(Request[list[Finding]], frozen=True):
    """Have a host check itself, and its connection to the asked host."""

    node: str


class LeadUpgrade(Request[None], frozen=True):
    """Hold the cluster's upgrade lease for `for_s` seconds; 0 releases it."""

    for_s: float


class SendPackage(Request[None], frozen=True):
    """Send a host the next piece of a package, at most 1 MiB. `offset` 0 restarts the transfer."""

    node: str
    offset: int
    data: bytes


class InstallPackage(Request[None], frozen=True):
    """Have a host verify its uploaded package, and start installing it. `releases` shows the result."""

    node: str
    sha256: str


class RebootHost(Request[None], frozen=True):
    """Without `now`, the host only records whether it is drained. With `now`, the host reboots.

    Once it passes all checks except those to `ignore`, it undrains itself, unless it was recorded as drained.
    """

    node: str
    now: bool = False
    ignore: tuple[str, ...] = ()
