"""Seeded sequences of faults and concurrent operations, for real and simulated campaigns."""

from __future__ import annotations

from collections.abc import Collection
from enum import StrEnum
from random import Random

import msgspec

from lucos.model.conditions import ConditionKind


class Kind(StrEnum):
    AGENT_KILLED = "agent killed"
    AGENT_STOPPED = "agent stopped"
    AGENT_HUNG = "agent hung"
    LIBVIRTD_KILLED = "libvirtd killed"
    GUEST_KILLED = "guest killed"
    GUEST_HUNG = "guest hung"
    HOST_KILLED = "host killed"
    HOST_CUT = "host cut off"
    SITES_CUT = "sites cut apart"
    ONEWAY_CUT = "host heard by nobody"
    REGISTRY_KILLED = "registry member killed"
    DISK_FULL = "disk full"
    SLOW_LINK = "slow link"
    DISK_NEARLY_FULL = "disk nearly full"
    READ_ONLY = "root read-only"
    SLOW_DRIVE = "slow registry drive"
    WRONG_CLOCK = "wrong clock"
    NO_MEMORY = "no memory"
    LINK_FLAPS = "link flaps"


CONDITIONS = {
    Kind.DISK_NEARLY_FULL: ConditionKind.DISK,
    Kind.READ_ONLY: ConditionKind.READ_ONLY,
    Kind.SLOW_DRIVE: ConditionKind.SLOW_DRIVE,
    Kind.WRONG_CLOCK: ConditionKind.CLOCK,
    Kind.NO_MEMORY: ConditionKind.MEMORY,
    Kind.LINK_FLAPS: ConditionKind.LINK,
}
"""The faults that need whole machines, and the condition that the host must then report."""
ANYWHERE = tuple(kind for kind in Kind if kind not in CONDITIONS)


class Meanwhile(StrEnum):
    NOTHING = "nothing"
    MIGRATE = "migrate"
    CHECKPOINT = "checkpoint"
    SUSPEND = "suspend"


class Fault(msgspec.Struct, frozen=True):
    """One fault. `pick` chooses among the eligible hosts, sites or VMs (modulo their number).

    The fault is injected `after_s` after the operation `meanwhile` has started.
    """

    kind: Kind
    pick: int
    meanwhile: Meanwhile
    after_s: float


def draw(seed: int, count: int, among: Collection[Kind] = ANYWHERE) -> list[Fault]:
    """Draw `count` faults in a seeded order, with the kinds in `among` equally frequent."""
    random = Random(f"{seed}/campaign")
    kinds: list[Kind] = []
    while len(kinds) < count:
        kinds += random.sample(list(among), len(among))
    return [
        Fault(
            kind, random.randrange(2**16), random.choice(list(Meanwhile)), round(random.uniform(0.0, 2.0), 2)
        )
        for kind in kinds[:count]
    ]
