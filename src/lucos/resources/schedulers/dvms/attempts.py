"""Tracks which strategies a leader has tried on its last snapshots, and builds the next problem."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from lucos.model import Plan
from lucos.placement.problem import Budget, Problem
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import (
    drain_problem,
    lack_pct,
    may_overload,
    repair_problem,
    ruled,
    searchable,
    short_of,
)
from lucos.resources.schedulers.dvms.settings import DvmsSettings

# A partition larger than this that finds no plan is too full to gain from a search without relief margin.
FEW = 8


class Concession(IntEnum):
    """What a plan gives up to empty draining hosts, in the order of the tries."""

    NOTHING = 0
    CPU = 1
    SOME_VMS = 2  # keeps CPU, so that a VM that cannot leave does not hold up the relief of overloads
    BOTH = 3


class Attempts(msgspec.Struct):
    """The escalation state of a partition's search.

    While the partition can grow, the solver makes only quick tries: one more host solves most problems.
    """

    settings: DvmsSettings
    snapshots: dict[str, Snapshot] = {}
    for_others: Plan = Plan()  # direct migrations that relieve other members, but not the initiator
    direct: bool = False  # the rules of these VMs allow direct migrations
    woken: bool = False  # hosts in standby may be used
    thorough: bool = False
    barely: str = ""  # why the full relief failed; set once the relief margin is dropped
    concession: Concession = Concession.NOTHING
    stuck: str = ""  # why draining hosts cannot be emptied, whatever CPU is left

    @property
    def overbook(self) -> bool:
        return self.concession in (Concession.CPU, Concession.BOTH)

    @property
    def usable(self) -> dict[str, Snapshot]:
        return {name: s for name, s in self.snapshots.items() if self.woken or s.node.online}

    @property
    def intricate(self) -> bool:
        """Whether rules make the problem hard, and a plan may rely on where any VM is."""
        return not self.direct and any(map(ruled, self.snapshots.values()))

    @property
    def lack_pct(self) -> float:
        return lack_pct(self.snapshots, self.settings.repair)

    def wake(self) -> bool:
        """Use hosts in standby from now on; False if that changes nothing."""
        asleep, self.woken = len(self.usable) < len(self.snapshots), True
        return asleep

    def search(self) -> bool:
        """Switch to thorough search. False if it was on already, or if sums show that it cannot succeed."""
        first, self.thorough, self.woken = not self.thorough, True, True
        asleep = not all(snapshot.node.online for snapshot in self.snapshots.values())
        return (
            first and bool(self.snapshots) and (asleep or not short_of(self.snapshots, self.settings.repair))
        )

    def try_harder(self, why: str) -> bool:
        """Escalate: thorough search, then no relief margin, then concessions. False after the last."""
        snapshots, policy = self.snapshots, self.settings.repair
        if self.search():
            return True
        if 0 < len(snapshots) <= FEW and not self.barely and not short_of(snapshots, policy.barely):
            self.barely = why
            return True
        return self.concede("")

    def concede(self, why: str) -> bool:
        """Advance to the next concession, as the last try failed for `why`. False if there is none."""
        self.stuck = self.stuck or why
        if self.concession is Concession.BOTH or not may_overload(self.snapshots):
            return False
        self.concession = Concession(self.concession + 1)
        return True

    def question(self, emptied: str) -> tuple[Problem, Budget]:
        snapshots, settings = self.usable, self.settings
        policy = settings.repair.barely if self.barely else settings.repair
        work = settings.solve_work if self.thorough and (self.intricate or searchable(snapshots)) else 0.0
        partly = self.concession >= Concession.SOME_VMS
        if self.overbook:
            return drain_problem(snapshots, partly=partly), Budget(work=work)
        return repair_problem(snapshots, policy=policy, emptied=emptied, partly=partly), Budget(work=work)
