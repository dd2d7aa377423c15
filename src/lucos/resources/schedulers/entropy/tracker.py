"""The controller that solves all violations as one problem, and consolidates VMs when there are none.

Source: Hermenier, Lorca, Menaud, Muller, Lawall, VEE 2009; period and time limits as in VMPlaceS.
"""

from __future__ import annotations

from lucos.actors import World
from lucos.model import Instance, Migrate, Plan, PlannedAction, VmState
from lucos.model.migration_cost import move_cost, pool_needs_mib
from lucos.model.rules.terms import word_of
from lucos.placement.problem import Problem
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import repair_problem
from lucos.resources.schedulers.consolidation import ConsolidationSettings, Consolidator, HostRoom, VmLoad
from lucos.resources.schedulers.control_loop import Controlled, LoopSettings

_REASONS = {"relief": "{} is forecast to be overloaded", "emptying": "{} is under-used"}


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


# Adapts `consolidation` to snapshots and plans. The controller uses it when there is no violation.
class Packing:
    """Keeps forecasts between loops. Skips hosts that drain, have VMs with rules, or take only some VEs."""

    def __init__(self, settings: ConsolidationSettings, watts: tuple[float, ...]) -> None:
        self._consolidator = Consolidator(settings)
        self._watts = watts

    def plan(self, now_s: float, snapshots: dict[str, Snapshot]) -> Plan:
        """The migrations to make now; none most of the time."""
        free = {name: snapshot for name, snapshot in snapshots.items() if _is_free(snapshot)}
        bars = {bar for snapshot in snapshots.values() for bar in snapshot.node.kept_terms.bars}
        if named := {ve for bar in bars for ve in bar.ves}:
            free = {
                n: s for n, s in free.items() if all(word_of(i.spec.ve) not in named for i in s.instances)
            }
        hosts = []
        for name, snapshot in free.items():
            room = snapshot.node.capacity
            hosts.append(
                HostRoom(
                    name,
                    room.cpu_pct,
                    room.memory_mib,
                    self._watts,
                    drive_mib=snapshot.node.drive_room_mib,
                    pools_mib=(*(snapshot.node.pools or {}).items(),),
                )
            )
        vms = [_load(vm, name) for name, snapshot in free.items() for vm in snapshot.instances]
        moves = self._consolidator.decide(now_s, hosts, vms)
        return Plan(
            tuple(
                PlannedAction(
                    number,
                    Migrate(move.vm, move.source, move.destination),
                    (),
                    _REASONS[move.reason].format(move.source),
                )
                for number, move in enumerate(moves)
            )
        )


def _load(vm: Instance, host: str) -> VmLoad:
    spec, demand, cost = vm.spec, vm.demand, move_cost(vm)
    disks = cost.worth_after_s, cost.drive_mib, vm.replica, (*pool_needs_mib(vm).items(),)
    return VmLoad(spec.id, host, demand.cpu_pct, 100.0 * spec.cpu, demand.memory_mib, *disks)


def _is_free(snapshot: Snapshot) -> bool:
    terms = snapshot.node.kept_terms
    closed = (
        snapshot.node.draining
        or snapshot.node.witness
        or snapshot.node.closure
        or terms.closed
        or any(bar.but for bar in terms.bars)
    )
    return not closed and all(
        i.state is VmState.RUNNING and not (i.spec.constraints or i.spec.near_to or i.spec.counted)
        for i in snapshot.instances
    )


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
