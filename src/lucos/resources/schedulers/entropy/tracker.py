"""The controller that solves all violations as one problem, and consolidates VMs when there are none.

Source: Hermenier, Lorca, Menaud, Muller, Lawall, VEE 2009; period and time limits as in VMPlaceS.
"""

from __future__ import annotations

from lucos.actors import World
from lucos.model import Plan
from lucos.placement.problem import Problem
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import repair_problem
from lucos.resources.schedulers.consolidation import ConsolidationSettings
from lucos.resources.schedulers.control_loop import Controlled, LoopSettings
from lucos.resources.schedulers.entropy.packing import Packing


class EntropySettings(LoopSettings, frozen=True, forbid_unknown_fields=True):
    """[scheduler.entropy]: one controller plans for all hosts.

    `period_s`: interval between two plans.
    `controller`: the preferred controller host; empty: any.
    `consolidate`: pack VMs onto fewer hosts while there is no violation.
    `consolidation`: thresholds and limits of consolidation.
    `watts`: power of a host at evenly spaced loads from idle to full.
    """

    consolidate: bool = False
    consolidation: ConsolidationSettings = ConsolidationSettings()
    watts: tuple[float, ...] = (100.0, 200.0)


def needs_repair(snapshots: dict[str, Snapshot]) -> bool:
    return any(s.violation or any(view.parked for view in s.vms) for s in snapshots.values())


class Entropy(Controlled):
    def __init__(self, world: World, settings: EntropySettings | None = None) -> None:
        self._mine = settings or EntropySettings()
        super().__init__(world, self._mine)
        self._packing = Packing(self._mine.consolidation, self._mine.watts)

    def decide(self, snapshots: dict[str, Snapshot]) -> Problem | Plan | None:
        if needs_repair(snapshots):
            return repair_problem(snapshots, policy=self._mine.repair)
        if self._mine.consolidate:
            return self._packing.plan(self.world.now_s(), snapshots)
        return None
