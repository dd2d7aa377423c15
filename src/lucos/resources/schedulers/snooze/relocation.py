"""Snooze's own relocation: greedy. Only the hosts' admission enforces the rules of VEs. Pure.

Source: Feller, Rilling, Morin, CCGrid 2012.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from lucos.model import Instance, Migrate, Plan, PlannedAction, Resources, VmState
from lucos.model.migration_cost import DriveSpace, move_cost
from lucos.model.vm.counted import Counts, shortage
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import deferred, unwanted
from lucos.resources.schedulers.snooze.messages import Charge, charge_of


class _Loads:
    """The hosts' loads, including the migrations chosen so far."""

    def __init__(self, snapshots: Mapping[str, Snapshot], mid_share: float) -> None:
        self._snapshots = snapshots
        self._mid_share = mid_share
        self.of = {name: charge_of(snapshot).load for name, snapshot in snapshots.items()}
        self._space = {name: DriveSpace.of(snapshot.node) for name, snapshot in snapshots.items()}
        self.moves: list[PlannedAction] = []
        self._coming: dict[str, list[Instance]] = {}

    def _free_counted(self, node: str) -> Counts:
        host = self._snapshots[node]
        return host.node.free_counted((*host.instances, *self._coming.get(node, ())))

    def share(self, node: str) -> float:
        return Charge(self.of[node], self._snapshots[node].node.capacity).share

    def above(self, node: str, share: float) -> Resources:
        """How much of each resource is held beyond `share` of it."""
        load, capacity = self.of[node], self._snapshots[node].node.capacity
        return Resources(
            max(load.cpu_pct - share * capacity.cpu_pct, 0.0),
            max(load.memory_mib - share * capacity.memory_mib, 0.0),
        )

    def move(self, vm: Instance, source: str, destinations: Iterable[str], reason: str) -> bool:
        """Plan a migration to the first of `destinations` that stays within `mid_share`; False if none does.

        The host of its replica comes first.
        """
        if vm.spec.devices:
            return False
        counted = vm.spec.counted
        for node in sorted(destinations, key=lambda node: node != vm.replica):
            if self._snapshots[node].node.refusal(vm.spec.ve):
                continue
            if counted and shortage(counted, self._free_counted(node)):
                continue
            capacity = self._snapshots[node].node.capacity
            after = self.of[node] + vm.demand
            available = Resources(self._mid_share * capacity.cpu_pct, self._mid_share * capacity.memory_mib)
            if after.fits(available) and self._space[node].fits(vm):
                self._space[node] = self._space[node].after(vm)
                self._coming.setdefault(node, []).append(vm)
                self.of[node] = after
                self.of[source] = self.of[source] - vm.demand
                action = Migrate(vm.spec.id, source, node)
                self.moves.append(PlannedAction(len(self.moves), action, (), reason))
                return True
        return False


def relieve(snapshots: Mapping[str, Snapshot], mid_share: float, max_share: float) -> Plan:
    """Bring hosts above `max_share` of any resource down to `mid_share`, and empty draining ones.

    An overloaded host loses the smallest VM that suffices, or else several of its smallest.
    VMs with large disks or the rule `near` come last, and anchored ones stay.
    The least loaded destination is tried first. A VM that fits nowhere stays.
    """
    loads = _Loads(snapshots, mid_share)
    over = [n for n in sorted(snapshots) if snapshots[n].node.draining or loads.share(n) > max_share]
    others = [n for n in sorted(snapshots) if n not in over and snapshots[n].node.online]
    leaving: set[str] = set()
    for node in sorted(snapshots):
        barred = unwanted(snapshots[node])
        for vm in _movable(snapshots[node]) if barred else ():
            why = f"the rules of the cluster bar it from {node}"
            if vm.spec.id in barred and loads.move(vm, node, sorted(others, key=loads.share), why):
                leaving.add(vm.spec.id)
    for node in over:
        vms = [vm for vm in _movable(snapshots[node]) if vm.spec.id not in leaving]
        if snapshots[node].node.draining:
            chosen, reason = vms, f"{node} is draining"
        else:
            vms = [] if deferred(snapshots[node]) else [vm for vm in vms if not vm.stays]
            vms.sort(key=lambda vm: (bool(vm.spec.near_to), move_cost(vm).worth_after_s))
            chosen, reason = _sufficient(vms, loads.above(node, mid_share)), f"{node} is overloaded"
        for vm in chosen:
            allowed = (other for other in others if other == vm.replica or not vm.tethered)
            loads.move(vm, node, sorted(allowed, key=loads.share), reason)
    return Plan(tuple(loads.moves))


def evacuate(snapshots: Mapping[str, Snapshot], node: str, mid_share: float) -> Plan | None:
    """Move all VMs off `node`, largest first, each to the fullest host with capacity; None if one stays."""
    loads = _Loads(snapshots, mid_share)
    others = [n for n, s in sorted(snapshots.items()) if n != node and s.node.online and not s.node.draining]
    for vm in reversed(_movable(snapshots[node])):
        fullest_first = sorted(others, key=loads.share, reverse=True)
        if not loads.move(vm, node, fullest_first, f"{node} is under-used"):
            return None
    return Plan(tuple(loads.moves))


def _movable(snapshot: Snapshot) -> list[Instance]:
    """The VMs that a migration can move, the smallest first."""
    running = [i for i in snapshot.instances if i.state is VmState.RUNNING]
    return sorted(running, key=lambda i: (i.demand.cpu_pct, i.demand.memory_mib, i.spec.id))


def _sufficient(vms: list[Instance], excess: Resources) -> list[Instance]:
    for vm in vms:
        if excess.fits(vm.demand):
            return [vm]
    gathered, chosen = Resources(), []
    for vm in vms:
        if excess.fits(gathered):
            break
        gathered += vm.demand
        chosen.append(vm)
    return chosen
