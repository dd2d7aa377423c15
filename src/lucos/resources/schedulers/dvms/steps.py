"""The leader's interface to its own host, its steps, and helpers for its messages."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Protocol

from lucos.actors import Calls, Reminder, World, address
from lucos.model import Detail, Migrate, PlannedAction
from lucos.model.events import EventKind
from lucos.resources.messages import SCHEDULER, Snapshot
from lucos.resources.plan_execution import nodes_of
from lucos.resources.schedulers.dvms.messages import Dissolve, HandOver, Isp
from lucos.resources.schedulers.dvms.neighbours import Neighbours
from lucos.resources.schedulers.dvms.settings import DvmsSettings


class Led(Protocol):
    """A partition that this host leads."""

    isp: Isp
    version: int
    members: tuple[str, ...]
    gathered: tuple[str, ...]
    reason: str


class Tracker(Protocol):
    """What a host's own actor does for the partition that the host leads."""

    world: World
    settings: DvmsSettings
    calls: Calls
    neighbours: Neighbours

    @property
    def leading(self) -> Led | None: ...
    def regrant(self, leading: Led) -> None: ...
    def attend(self, members: tuple[str, ...]) -> None: ...
    def ask_snapshot(self, then: Callable[[Snapshot], None]) -> None: ...
    def warm_ahead(self, count: int) -> None: ...
    def enter_applying(self) -> None: ...
    def report(self, kind: EventKind, isp: Isp, text: str, **data: Detail) -> None: ...
    def ended(self, leading: Led, how: Dissolve) -> None: ...


class Step(StrEnum):
    VISITING = "visiting"
    COLLECTING = "collecting"
    SOLVING = "solving"
    AGREEING = "agreeing"
    EXECUTING = "executing"
    BLOCKED = "blocked"
    PAUSING = "pausing"


class Deadline(Reminder, frozen=True):
    """Timer: step number `turn` of this ISP has timed out."""

    isp: Isp
    turn: int


def refuse(world: World, offered: HandOver, why: str) -> None:
    """Refuse a merge, and free the offered members before their leases expire."""
    for member in offered.members:
        world.send(address(member, SCHEDULER), Dissolve(offered.isp, 2**53, False, why))


def between_tries(members: int) -> bool:
    """Whether to skip solving. It is tried at every 4th member from 8 on, every 8th from 16 on, etc."""
    return members >= 8 and members % (1 << (members.bit_length() - 2)) != 0


def in_words(step: PlannedAction) -> str:
    kind = type(step.action).__name__.lower()
    verb = "" if isinstance(step.action, Migrate) else f"{kind} on "
    return f"{step.action.vm}: {verb}{' -> '.join(nodes_of(step))}"
