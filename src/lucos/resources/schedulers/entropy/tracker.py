"""The controller that solves all violations as one problem, and consolidates VMs when there are none.

Source: Hermenier, Lorca, Menaud, Muller, Lawall, VEE 2009; period and time limits as in VMPlaceS.
"""

from __future__ import annotations

from lucos.actors import World
from lucos.model import Instance, Migrate, Node, Plan, PlannedAction, VmState
from lucos.model.migration_cost import move_cost, pool_needs_mib
from lucos.model.rules.terms import word_of
from lucos.placement.problem import Problem
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import needs_repair, repair_problem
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
        hosts = [_host(snapshot.node, self._watts) for snapshot in free.values()]
        vms = [_load(vm, name) for name, snapshot in free.items() for vm in snapshot.instances]
        steps = []
        for number, move in enumerate(self._consolidator.decide(now_s, hosts, vms)):
            reason = _REASONS[move.reason].format(move.source)
            steps.append(PlannedAction(number, Migrate(move.vm, move.source, move.destination), (), reason))
        return Plan(tuple(steps))


def _host(node: Node, watts: tuple[float, ...]) -> HostRoom:
    cpu, memory_mib = node.capacity.cpu_pct, node.capacity.memory_mib
    pools_mib = tuple((node.pools or {}).items())
    return HostRoom(node.name, cpu, memory_mib, watts, drive_mib=node.drive_room_mib, pools_mib=pools_mib)


def _load(vm: Instance, host: str) -> VmLoad:
    spec, demand, cost = vm.spec, vm.demand, move_cost(vm)
    disks = cost.worth_after_s, cost.drive_mib, vm.replica, (*pool_needs_mib(vm).items(),)
    return VmLoad(spec.id, host, demand.cpu_pct, 100.0 * spec.cpu, demand.memory_mib, *disks)


def _is_free(snapshot: Snapshot) -> bool:
    node, terms = snapshot.node, snapshot.node.kept_terms
    closed = (
        node.draining or node.witness or node.closure or terms.closed or any(bar.but for bar in terms.bars)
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
