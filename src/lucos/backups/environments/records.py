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
"""The host that runs an attempt holds the lease of its state record."""
TESTS = "backup/test/"
"""The VEs of `luc backup verify --boot`. One whose record has no lease was left behind."""
PRUNE, SCRUB, DAMAGE = UPKEEP = "+prune", "+scrub", "+damage"
"""Reserved `State` names: a target's daily prune and scrub, and the damage that verification found."""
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
    """The status of one VE's backups to one target. Times are Unix times.

    `done_s`: start of the last successful attempt. `tried_s`: start of the last attempt.
    `failures`: attempts since `done_s`. `error`: why the last one failed.
    `unfinished`: the ids of those attempts. The next attempt reuses the data that they sent.
    `waiting_for`: the sessions that block a prune. `stuck`: those that also blocked the previous prune.
    `cursor`: the last pack that a scrub has read.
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
