"""Messages between hosts that check each other."""

from __future__ import annotations

import msgspec

from lucos.actors import Answer, Ask
from lucos.actors.message import Datagram
from lucos.api.answers import Finding

DOCTOR = "doctor"
MEET_S = 4.0
# AppArmor compiles a profile for the trial VM, which takes seconds on a busy host.
TIMEOUT_S = 30.0
EXAMINE_S = TIMEOUT_S + MEET_S


class About(msgspec.Struct, frozen=True):
    """An agent's report on its host. `registry` is the registry's id, `board` the host's UUID in libvirt.

    Both are "" if unknown. `policy` is the custom scheduling policy with its version; "" if none is in use.
    """

    version: str
    clock_s: float
    vendor: str
    processor: str
    registry: str = ""
    board: str = ""
    policy: str = ""


class Sight(msgspec.Struct, frozen=True):
    """One host's observations of another: unreachable TCP ports with reasons, and received datagrams.

    `packet_bytes` is the longest packet received on VXLAN's port: 0 for none, -1 if listening failed.
    """

    closed: dict[str, str] = {}
    membership: bool = False
    packet_bytes: int = -1


class Meet(Ask["Met"], frozen=True):
    """Start a connectivity test with the sender, in both directions."""


class Met(Answer, frozen=True):
    about: About
    sight: Sight


class Knock(Datagram, frozen=True):
    """A test datagram."""


class Examine(Ask["Examined"], frozen=True):
    """Ask a host to check itself and its connections to `others`."""

    others: tuple[str, ...]


class Examined(Answer, frozen=True):
    findings: tuple[Finding, ...]
