"""The registry's records about backups. The backups themselves are known only to their target."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.api.backups import TargetAccess
from lucos.model.ve.backup import REMOTE, Schedule
from lucos.registry.table import OnSplit, Owner, Secret, Table

LUC_ID = Table("backup/luc", str)
TARGETS_MAX = 16
TESTS = Table("backup/test/", str, owner=Owner.VE)
"""The VEs of `luc backup verify --boot`. One whose record has no lease was left behind."""
PRUNE, SCRUB, DAMAGE = UPKEEP = "+prune", "+scrub", "+damage"
"""Reserved `State` names: a target's daily prune and scrub, and the damage that verification found."""
SCRUB_DAYS = 30


class TargetRecord(msgspec.Struct, frozen=True):
    """An offer sets the default `schedule` of all VEs, and the `key_id` that changes with the key."""

    name: str
    access: TargetAccess
    append_only: bool = False
    scrub_days: int = SCRUB_DAYS
    schedule: Schedule | None = None
    key_id: str = ""

    @property
    def is_remote(self) -> bool:
        return self.access.address.startswith(REMOTE)

    @property
    def site(self) -> str:
        """Set for `TARGET@SITE`: another site's repository in a target of this site. No table has it."""
        return self.name.partition("@")[2]

    @property
    def key(self) -> str:
        return TARGETS.key(self.name)


TARGETS = Table(
    "backup/target/", TargetRecord, on_split=OnSplit.COPY, backed_up=True, secrets=(Secret.BACKUP_TARGETS,)
)
"""The host that has the lease of a target's record makes the scheduled backups."""


class TagSchedule(msgspec.Struct, frozen=True, omit_defaults=True):
    """With `boards`, it came from another site, and covers only the VE that has one of them."""

    tag: str
    schedule: Schedule
    boards: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        return SCHEDULES.key("/".join((self.schedule.target or "", self.tag, *self.boards[:1])))


SCHEDULES = Table("backup/schedule/", TagSchedule, on_split=OnSplit.COPY, backed_up=True)


class State(msgspec.Struct, frozen=True):
    """The status of one VE's backups to one target. Times are Unix times.

    `done_s`: start of the last successful attempt. `tried_s`: start of the last attempt.
    `failures`: attempts since `done_s`. `error`: why the last one failed.
    `unfinished`: the ids of those attempts. The next attempt reuses the data that they sent.
    `waiting_for`: the sessions that block a prune. `stuck`: those that also blocked the previous prune.
    `cursor`: the last pack that a scrub has read.
    `anchor_s`: start of the first successful attempt, from which schedules count.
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
    anchor_s: float = 0.0

    def succeeded(self, began_s: float) -> State:
        """Releases up to 0.3.0 have no anchor, and count from the last success."""
        done = replace(self, done_s=began_s, tried_s=began_s, failures=0, error="", unfinished=())
        return replace(done, anchor_s=self.anchor_s or self.done_s or began_s)

    @property
    def key(self) -> str:
        return STATES.key(f"{self.target}/{self.name}/")


STATES = Table("backup/state/", State, owner=Owner.VE, owner_at=1)
"""The host that runs an attempt holds the lease of its state record."""
