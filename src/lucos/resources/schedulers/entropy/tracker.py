"""The controller that solves all violations as one problem, and consolidates VMs when there are none.

Source: Hermenier, Lorca, Menaud, Muller, Lawall, VEE 2009; period and time limits as in VMPlaceS.
"""

from __future__ import annotations

from msgspec.structs import replace

from lucos.actors import World
from lucos.model import Instance, Migrate, Node, Plan, PlannedAction, VmState
from lucos.model.migration_cost import move_cost, pool_needs_mib
from lucos.model.rules.terms import word_of
from lucos.placement.live import barred
from lucos.placement.problem import Problem
from lucos.policies import State
from lucos.policies.settings import OwnPolicySettings
from lucos.resources.messages import Snapshot, VmView
from lucos.resources.plan_execution import beyond_hosts
from lucos.resources.repair_problem import needs_repair, plan_of, repair_problem, short_of, why_not
from lucos.resources.schedulers.consolidation import ConsolidationSettings, Consolidator, HostRoom, VmLoad
from lucos.resources.schedulers.control_loop import Controlled, LoopSettings
from lucos.resources.schedulers.own_policy import Adviser, Wishes, host_of, vm_of
from lucos.resources.schedulers.rounds import Solving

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


class Guided(Controlled):
    """Follows a custom policy. If that fails or yields no plan, violations are repaired as by `Entropy`."""

    def __init__(self, world: World, settings: EntropySettings, name: str, own: OwnPolicySettings) -> None:
        super().__init__(world, settings, self._follow)
        self._adviser = Adviser(world, self._calls, name, own, "entropy")

    def decide(self, snapshots: dict[str, Snapshot]) -> Problem | None:
        return repair_problem(snapshots, policy=self._settings.repair) if needs_repair(snapshots) else None

    async def _follow(self, snapshots: dict[str, Snapshot], solve: Solving) -> Plan:
        vms = {vm.spec.id: vm for snapshot in snapshots.values() for vm in snapshot.instances}
        rules = dict.fromkeys(rule for vm in vms.values() for rule in vm.spec.constraints)
        state = State(
            tuple(host_of(s.node, s.node.capacity - s.reserved, s.power) for s in snapshots.values()),
            tuple(vm_of(vms[name]) for name in sorted(vms)),
            rules=(*rules, *barred({name: s.node for name, s in snapshots.items()}, vms.values())),
        )
        if (verdict := await self._adviser.ask(state)) is None:
            return Plan()
        wishes = self._adviser.wishes(vms, verdict.places)
        if not (wishes.due or (wishes.kept and needs_repair(snapshots))):
            return Plan()
        plan = Plan()
        if not (why := short_of(snapshots)):
            problem = repair_problem(_unanchored(snapshots, wishes), policy=self._settings.repair)
            answer = await solve(wishes.added_to(problem))
            plan = plan_of(answer)
            why = why_not(answer) or beyond_hosts(plan)
        return plan if self._adviser.accepts(wishes, vms, plan, why) else Plan()


def _unanchored(snapshots: dict[str, Snapshot], wishes: Wishes) -> dict[str, Snapshot]:
    """Let the VMs in `wishes.due` migrate: they have already waited as long as their disk sizes require."""

    def movable(view: VmView) -> VmView:
        if view.instance.spec.id not in wishes.due:
            return view
        return replace(view, instance=replace(view.instance, anchored=False, tethered=False))

    return {name: replace(host, vms=tuple(map(movable, host.vms))) for name, host in snapshots.items()}
