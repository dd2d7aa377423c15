"""Most overloads need no solver: VMs move straight to hosts that have capacity for them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from lucos.model import Instance, Migrate, Node, Plan, PlannedAction, VmState
from lucos.model.lifecycle import HOLDING
from lucos.model.migration_cost import DriveSpace, move_cost
from lucos.model.vm.features import lacked_feature
from lucos.placement.constraints import meaning_of
from lucos.resources.host.snapshots import Room
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import (
    RepairPolicy,
    breaks_rule,
    deferred,
    overloaded,
    unwanted,
    usable_capacity,
)

_RUNNING = VmState.RUNNING
# Tolerance for rounding errors in sums of loads.
_ROUNDING_PCT = 1e-3
# A migration that leaves its host overloaded must end this share of the overload.
_WORTH = 0.2


class Direct(NamedTuple):
    """`plan` relieves each host that direct migrations can relieve. All its migrations can start at once.

    `needed_pct` is 0 if the initiator is among them. Otherwise a further host needs that much free CPU to
    help.
    """

    plan: Plan
    needed_pct: float


class _Host:
    """A member with its planned migrations. It is `plain` if only its CPU can be a reason to move VMs."""

    def __init__(self, snapshot: Snapshot, policy: RepairPolicy) -> None:
        self.node: Node = snapshot.node
        available = usable_capacity(snapshot, policy)
        self.available_pct = available.cpu_pct
        self.most_pct = min(available.cpu_pct, self.node.capacity.cpu_pct) * (1.0 - policy.headroom)
        self.load_pct, self.free_mib = 0.0, available.memory_mib
        self.space = DriveSpace.of(self.node)
        self.plain = self.node.online and not self.node.draining and available.cpu_pct > 0.0
        self.vms: list[Instance] = []
        self.guests: set[str] = set()
        self.bound = False  # some of its VMs move only by the solver
        ruled, counts = False, bool(self.node.counted)
        for view in snapshot.vms:
            vm, movable = view.instance, not view.instance.stays
            for rule in vm.spec.constraints:
                kind, ruled = meaning_of(rule), True
                movable &= kind.direct
                self.bound |= not kind.direct
                self.plain &= kind.private
            if counts and movable and vm.spec.counted:
                movable, self.bound = False, True
            self.plain &= not view.parked
            if movable and vm.state is _RUNNING:
                self.vms.append(vm)
            if vm.state in HOLDING:
                self.take(vm)
        self.overloaded = self.load_pct > self.available_pct + _ROUNDING_PCT
        # A violation other than an overload may be a broken rule.
        broken = ruled and snapshot.violation and not overloaded(snapshot)
        broken = broken or (ruled and deferred(snapshot) and breaks_rule(snapshot))
        self.plain &= self.free_mib >= 0.0 and not broken and not unwanted(snapshot)

    def take(self, vm: Instance) -> None:
        self.load_pct += vm.demand.cpu_pct
        self.free_mib -= vm.demand.memory_mib
        self.guests.add(vm.spec.id)

    def lose(self, vm: Instance) -> None:
        self.load_pct -= vm.demand.cpu_pct
        self.free_mib += vm.demand.memory_mib
        self.guests.remove(vm.spec.id)

    @property
    def free_pct(self) -> float:
        return self.most_pct - self.load_pct + _ROUNDING_PCT

    def suits(self, vm: Instance, source: _Host) -> bool:
        spec, there = vm.spec, source.node.platform
        if (vm.tethered and self.node.name != vm.replica) or self.node.refusal(spec.ve):
            return False
        fits = vm.demand.memory_mib <= self.free_mib and self.space.fits(vm)
        fits = fits and all(
            meaning_of(rule).admits(rule, self.node.name, self.guests) for rule in spec.constraints
        )
        fits = fits and not lacked_feature(self.node.platform, spec, moves=True)
        return fits and not self.node.platform.lacks(
            spec.cpu_model, spec.machine, there.processor, spec.lan_names, there.vendor
        )


def free_pct(available: Room, policy: RepairPolicy) -> float:
    """The CPU that a host has free for incoming VMs; if negative, the load that must leave the host."""
    if available.load_pct > available.capacity_pct:
        return available.capacity_pct * policy.relief - available.load_pct
    return max(available.capacity_pct * (1.0 - policy.headroom) - available.load_pct + _ROUNDING_PCT, 0.0)


def direct_moves(
    snapshots: Mapping[str, Snapshot], policy: RepairPolicy, initiator: str, *, partly: bool = False
) -> Direct | None:
    """Relieve `initiator`, then the other hosts. None if this is a problem for the solver.

    With `partly` VMs also leave hosts that stay overloaded.
    """
    hosts = [_Host(snapshots[name], policy) for name in sorted(snapshots, key=lambda n: (n != initiator, n))]
    if not all(host.plain for host in hosts):
        return None
    sources = [host for host in hosts if host.overloaded]
    goals = [host for host in hosts if not host.overloaded]
    largest_pct = max(host.most_pct for host in hosts)
    if any(vm.demand.cpu_pct > largest_pct for host in sources for vm in host.vms):
        return None
    actions: list[PlannedAction] = []
    needed_pct = 0.0
    for source in sources:
        name = source.node.name
        lacked = f"{name} lacked {round(source.load_pct - source.available_pct, 1):g} % CPU"
        moves = _relieve(source, goals, partly=partly)
        if not moves and name == initiator:
            if source.bound:
                return None
            needed_pct = min((vm.demand.cpu_pct for vm in source.vms), default=source.available_pct)
        for vm, goal in moves:
            move = Migrate(vm.spec.id, name, goal.node.name)
            actions.append(PlannedAction(len(actions), move, (), f"{lacked}; {goal.node.name} had capacity"))
    return Direct(Plan(tuple(actions)), needed_pct)


def _relieve(source: _Host, goals: list[_Host], *, partly: bool) -> list[tuple[Instance, _Host]]:
    """Migrations that end the overload, or none unless `partly`. Unplaced VMs stay in `source.vms`."""
    source.vms = [vm for vm in source.vms if vm.demand.cpu_pct > 0.0]
    moves: list[tuple[Instance, _Host]] = []
    lacked_pct = source.load_pct - source.available_pct

    def cost(move: tuple[Instance, _Host]) -> tuple[bool, float, float, float]:
        """Sort key: whether a `near` VM leaves its site, overload left, MiB copied, load imbalance."""
        vm, goal = move
        demand = vm.demand
        left_pct = source.load_pct - demand.cpu_pct
        uneven = (left_pct / source.available_pct) ** 2 + (
            (goal.load_pct + demand.cpu_pct) / goal.available_pct
        ) ** 2
        copied_mib = move_cost(vm, goal.node.name).copied_mib if vm.disk_mib else demand.memory_mib
        strays = bool(vm.spec.near_to) and goal.node.site != source.node.site
        return strays, max(left_pct - source.available_pct, _ROUNDING_PCT), copied_mib, uneven

    while source.load_pct > source.available_pct + _ROUNDING_PCT:
        capacities = [(goal, free) for goal in goals if (free := goal.free_pct) > 0.0]
        fitting = [(vm, goal) for goal, free in capacities for vm in source.vms if vm.demand.cpu_pct <= free]
        best = next(((vm, goal) for vm, goal in sorted(fitting, key=cost) if goal.suits(vm, source)), None)
        if best is None:
            while moves and not (partly and moves[-1][0].demand.cpu_pct >= _WORTH * lacked_pct):
                vm, goal = moves.pop()
                goal.lose(vm)
                goal.space = goal.space.after(vm, -1)
            break
        vm, goal = best
        source.vms.remove(vm)
        source.lose(vm)
        goal.take(vm)
        goal.space = goal.space.after(vm)
        moves.append(best)
    return moves
