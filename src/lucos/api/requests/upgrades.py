"""The steps of `luc upgrade`, which outlasts the agent that it asks."""

from __future__ import annotations

from lucos.api.answers import Finding
from lucos.api.releases import HostRelease
from lucos.api.requests.base import Request


class Releases(Request[list[HostRelease]], frozen=True):
    """What each host runs, also those that do not answer; or only `node`."""

    node: str = ""


class ExamineHost(Request[list[Finding]], frozen=True):
    """Have a host check itself, and its connection to the asked host."""

    node: str


class LeadUpgrade(Request[None], frozen=True):
    """Refuse the same to other hosts for `for_s`; 0 ends that."""

    for_s: float


class SendPackage(Request[None], frozen=True):
    """Give a host the next piece of a package, at most 1 MiB. The `offset` 0 begins anew."""

    node: str
    offset: int
    data: bytes


class InstallPackage(Request[None], frozen=True):
    """Have a host check the package that it was sent, and begin to install it. `releases` shows the end."""

    node: str
    sha256: str


class RebootHost(Request[None], frozen=True):
    """Without `now` the host only notes whether it is drained. With it, the host reboots.

    When it is back and passes all checks but those to `ignore`, it ends a drain that began after that note.
    """

    node: str
    now: bool = False
    ignore: tuple[str, ...] = ()
