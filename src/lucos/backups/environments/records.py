"""The registry's records about backups. The backups themselves are known only to their target."""

from __future__ import annotations

import msgspec

from lucos.api.backups import TargetAccess
from lucos.model.ve.backup import Schedule

LUC_ID = "backup/luc"
TARGETS = "backup/target/"
"""The host that has the lease of a target's record makes the scheduled backups."""
TARGETS_MAX = 16
SCHEDULES = "backup/schedule/"
STATES = "backup/state/"
"""The host that has the lease of a state is at work."""
TESTS = "backup/test/"
"""The VEs of `luc backup verify --boot`. One whose record has no lease was left behind."""
PRUNE, SCRUB, DAMAGE = UPKEEP = "+prune", "+scrub", "+damage"
"""In place of a VE's name: the daily prune and scrub of a target, and what its verification has found."""
SCRUB_DAYS = 30


class TargetRecord(msgspec.Struct, frozen=True):
    name: str
    access: TargetAccess
    append_only: bool = False
    scrub_days: int = SCRUB_DAYS

    @property
    def key(self) -> str:
        return TARGETS + self.name


class TagSchedule(msgspec.Struct, frozen=True):
    tag: str
    schedule: Schedule

    @property
    def key(self) -> str:
        return f"{SCHEDULES}{self.schedule.target or ''}/{self.tag}"


class State(msgspec.Struct, frozen=True):
    """How the backups of one VE to one target stand. Times are Unix times.

    `done_s`: when the last one began that has ended well. `tried_s`: when the last one began.
    `failures`: how many have begun since `done_s`, and `error` why the last of them has failed.
    `unfinished`: the ids of these. The next one builds on what they have sent.
    `waiting_for`: of a prune, the sessions in its way. `stuck`: those that were so the time before, too.
    `cursor`: of a scrub, the last pack that it has read.
    """

    target: str
    name: str
    done_s: float = 0.0
    tried_s: float = 0.0
    failures: int = 0
    error: str = ""
    unfinished: tuple[str, ...] = ()
    waiting_for: tuple[str, ...] = ()
    stuck: dict[str, str] = {}
    cursor: str = ""

    @property
    def key(self) -> str:
        return f"{STATES}{self.target}/{self.name}/"
