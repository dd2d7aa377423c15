"""Entropy's control loop with a custom policy, which chooses the hosts of VMs."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.actors import World
from lucos.model import Plan
from lucos.placement.live import barred
from lucos.placement.problem import Problem
from lucos.policies import State
from lucos.policies.settings import OwnPolicySettings
from lucos.resources.messages import Snapshot, VmView
from lucos.resources.plan_execution import beyond_hosts
from lucos.resources.repair_problem import needs_repair, plan_of, repair_problem, short_of, why_not
from lucos.resources.schedulers.control_loop import Controlled
from lucos.resources.schedulers.entropy.tracker import EntropySettings
from lucos.resources.schedulers.own_policy import Adviser, Wishes, host_of, vm_of
from lucos.resources.schedulers.rounds import Solving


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
