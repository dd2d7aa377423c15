"""Conditions: the ways in which a host fails while it still runs."""

from __future__ import annotations

from enum import StrEnum

import msgspec

GIB = 1 << 30
NO_NEW_VMS = "takes no new VMs"


class ConditionKind(StrEnum):
    """`Condition.kind` is a plain `str`: hosts of other releases may have other kinds."""

    DISK = "disk"
    READ_ONLY = "read-only"
    SLOW_DRIVE = "slow-drive"
    CLOCK = "clock"
    MEMORY = "memory"
    LINK = "link"
    POOL = "pool"


class Condition(msgspec.Struct, frozen=True):
    """A fault of a host that is still running.

    `kind`: `disk`, `read-only`, `slow-drive`, `clock`, `memory`, `link` or `pool`.
    `text`: what is wrong.
    `fix`: the command to run on that host.
    `closes`: the host accepts no new VMs.
    `evicts`: the host's VMs migrate to hosts with free capacity.
    """

    kind: str
    text: str
    fix: str
    closes: bool = False
    evicts: bool = False

    def __str__(self) -> str:
        if not self.closes:
            return self.text
        return f"{self.text}: it {NO_NEW_VMS}{', and its VMs move away' if self.evicts else ''}"


def low_bytes(size_bytes: int) -> int:
    """The free space below which a drive of this size gets a warning."""
    return min(max(size_bytes // 20, min(size_bytes // 10, 5 * GIB)), 500 * GIB)


def spare_bytes(size_bytes: int) -> int:
    """The free space that incoming VMs and replicas must leave on a drive, for the guests already there."""
    return min(max(size_bytes // 100, min(size_bytes // 20, GIB)), 100 * GIB)
