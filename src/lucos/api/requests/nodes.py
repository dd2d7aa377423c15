"""Requests about hosts."""

from __future__ import annotations

from typing import Any

from lucos.api import answers
from lucos.api.answers import (
    Finding,
    NodeRow,
    Outcome,
)
from lucos.api.requests.base import Request


class Ping(Request[dict[str, Any]], frozen=True):
    """Answers with `node`, `version`, `pid`, and the `cpus` that VMs may use there."""


class Doctor(Request[list[Finding]], frozen=True):
    everyone: bool = False


class Exposure(Request[answers.Exposure], frozen=True):
    """`restarting`: answer with an empty `cluster` if no VM asks for a restart, or there is only one host."""

    restarting: bool = False


class Nodes(Request[list[NodeRow]], frozen=True):
    quick: bool = False


class Events(Request[None], frozen=True):
    """`near`: ask only hosts in the agent's view, and do not warn of silent ones."""

    since_s: float = 0.0
    limit: int = 100
    follow: bool = False
    near: bool = False


class Drain(Request[answers.DrainReport], frozen=True):
    """Without `timeout_s` it waits until no VM has been on its way for five minutes, then for the disks."""

    node: str
    wait: bool = True
    timeout_s: float | None = None


class Undrain(Request[None], frozen=True):
    node: str


class Evacuate(Request[list[Outcome]], frozen=True):
    """Empty the asked host, which shuts down. VMs that cannot move, or not within `move_s`, are suspended."""

    move_s: float | None = None


class Invite(Request[answers.Invitation], frozen=True):
    """Let other hosts join, for an hour."""


class Keys(Request[answers.KeyState], frozen=True):
    """How the authority and the keys stand."""


class RenewKeys(Request[None], frozen=True):
    """Begin to change the key of membership, and with `authority` that too. `keys` says how it stands."""

    authority: bool = False


class Leave(Request[None], frozen=True):
    """Stop the asked agent."""


class Depart(Request[None], frozen=True):
    """Take the asked host out of the LUC: its part of the registry, its name, its certificate."""

    force: bool = False


class Remove(Request[None], frozen=True):
    """Remove a host that is gone for good. Others refuse it if it comes back."""

    node: str
