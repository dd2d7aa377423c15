"""The plain policy that others are compared with: thresholds of CPU load, and best fit.

Source: Beloglazov and Buyya, CCPE 2012 (static threshold, minimum migration time).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from lucos.actors import World
from lucos.model import Instance, Migrate, Plan, PlannedAction, Resources, VmState
from lucos.model.migration_cost import DriveSpace, move_cost
from lucos.placement.problem import Problem
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import (
    breaks_rule,
    deferred,
    holding,
    overloaded,
    repair_problem,
    report_unresolved,
    unwanted,
)
from lucos.resources.schedulers.control_loop import Controlled, LoopSettings

Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class ThresholdSettings(LoopSettings, frozen=True, forbid_unknown_fields=True):
    """[scheduler.threshold]: static CPU thresholds, a baseline for comparisons.

    `period_s`: interval between two checks of all hosts.
    `controller`: the preferred controller host; empty: any.
    `upper`: VMs leave a host above this share of its CPU, and no host is filled beyond it.
    `lower`: hosts below this share are emptied; 0: never.
    """

    upper: Share = 0.8
    lower: Share = 0.0


class Threshold(Controlled):
    """Handles overloads by thresholds. Broken rules, drains and suspended VMs go to the solver."""

    def __init__(self, world: World, settings: ThresholdSettings | None = None) -> None:
        self._mine = settings or ThresholdSettings()
        super().__init__(world, self._mine)
        self._since_s: dict[
            tuple[str, bool], float
        ] = {}  # (host, whether above) -> since when beyond a threshold

    def decide(self, snapshots: dict[str, Snapshot]) -> Problem | Plan | None:
        lasted_s = self._lasted_s(snapshots)
        if any(_needs_solver(snapshot) for snapshot in snapshots.values()):
            return repair_problem(snapshots, policy=self._mine.repair)
        moves = _Moves(snapshots, self._mine, lasted_s)
        moves.relieve()
        if self._mine.lower:
            moves.empty()
        full = {name: s for name, s in snapshots.items() if overloaded(s) and moves.share(name) > 1}
        full = {name: snapshot for name, snapshot in full.items() if name not in moves.waiting}
        why = f"no host has capacity below {self._mine.upper:.0%} of its CPU"
        report_unresolved(self.world, full, f"{why} and on its drive" if moves.drive_lacked else why)
        return moves.plan()

    def _lasted_s(self, snapshots: dict[str, Snapshot]) -> dict[str, float]:
        """For how long each host has been beyond a threshold."""
        now_s, mine = self.world.now_s(), self._mine
        since_s = {key: at_s for key, at_s in self._since_s.items() if key[0] not in snapshots}
        for name, snapshot in snapshots.items():
            load_pct, capacity_pct = holding(snapshot.instances).cpu_pct, snapshot.node.capacity.cpu_pct
            above = load_pct > mine.upper * capacity_pct
            if above or load_pct < mine.lower * capacity_pct:
                since_s[name, above] = self._since_s.get((name, above), now_s)
        self._since_s = {key: at_s for key, at_s in since_s.items() if key[0] in self.election.registered}
        return {name: now_s - at_s for (name, _), at_s in since_s.items()}


def _needs_solver(snapshot: Snapshot) -> bool:
    broken = bool(snapshot.violation) and not overloaded(snapshot)
    broken = broken or (deferred(snapshot) and breaks_rule(snapshot))
    broken = broken or bool(snapshot.violation and unwanted(snapshot))
    return broken or snapshot.node.draining or any(view.parked for view in snapshot.vms)


def _cheapest(vm: Instance) -> tuple[bool, float, str]:
    """Sort key: the least data to copy first. VMs with a `near` rule come last."""
    return bool(vm.spec.near_to), move_cost(vm, vm.replica).copied_mib, vm.spec.id


class _Moves:
    """The migrations of one round. Freed capacity is not reused, so all can start at once."""

    def __init__(
        self, snapshots: dict[str, Snapshot], settings: ThresholdSettings, lasted_s: dict[str, float]
    ) -> None:
        self._settings = settings
        self._lasted_s = lasted_s
        snapshots = {name: s for name, s in snapshots.items() if not s.node.witness}
        self._nodes = {name: s.node for name, s in snapshots.items()}
        self._capacity = {name: s.node.capacity for name, s in snapshots.items()}
        self._held = {name: holding(s.instances) + s.reserved for name, s in snapshots.items()}
        self._cpu_pct = {name: held.cpu_pct for name, held in self._held.items()}
        self._vms = {
            name: [
                i
                for i in s.instances
                if i.state is VmState.RUNNING and not (i.spec.constraints or i.spec.counted)
            ]
            for name, s in snapshots.items()
        }
        self._whole = {name for name, s in snapshots.items() if len(self._vms[name]) == len(s.vms)}
        self._space = {name: DriveSpace.of(s.node) for name, s in snapshots.items()}
        self.drive_lacked = False
        self._deferred = {name for name, snapshot in snapshots.items() if deferred(snapshot)}
        self.waiting: set[str] = set()  # hosts whose load has not lasted long enough for a VM to move
        self._touched: set[str] = set()
        self._actions: list[PlannedAction] = []

    def share(self, host: str) -> float:
        """The share of its CPU that a host uses after the planned migrations."""
        return self._cpu_pct[host] / self._capacity[host].cpu_pct

    def relieve(self) -> None:
        """Move VMs off hosts above the upper threshold, those with the least to copy first."""
        for host in sorted(self._capacity, key=self.share, reverse=True):
            for vm in sorted(self._vms[host], key=_cheapest):
                if self.share(host) <= self._settings.upper:
                    break
                if to := self._best(vm, self._worth(vm, host, self._capacity.keys() - {host})):
                    self._move(vm, host, to, f"{host} is above {self._settings.upper:.0%} of its CPU")

    def empty(self) -> None:
        """Hosts below the lower threshold send all their VMs to others in use, or none."""
        used = {host for host, vms in self._vms.items() if vms}
        for host in sorted(used & self._whole, key=lambda host: (self.share(host), host)):
            others = used - {host}
            if any(vm.spec.near_to for vm in self._vms[host]):
                continue
            if host in self._touched or self.share(host) >= self._settings.lower:
                continue
            before = len(self._actions), dict(self._held), dict(self._cpu_pct), set(self._touched)
            space = dict(self._space)
            for vm in sorted(self._vms[host], key=lambda i: (-i.demand.cpu_pct, i.spec.id)):
                if not (to := self._best(vm, self._worth(vm, host, others))):
                    del self._actions[before[0] :]
                    self._held, self._cpu_pct, self._touched = before[1:]
                    self._space = space
                    break
                self._move(vm, host, to, f"{host} is below {self._settings.lower:.0%} of its CPU")
            else:
                used = others

    def _worth(self, vm: Instance, host: str, others: set[str]) -> set[str]:
        """The hosts in `others` for which the load of `host` has lasted long enough to migrate `vm`."""
        if not vm.anchored:
            return set() if host in self._deferred else others
        lasted_s = self._lasted_s.get(host, 0.0)
        if move_cost(vm).worth_after_s <= lasted_s:
            return others
        self.waiting.add(host)
        return others & {vm.replica} if move_cost(vm, vm.replica).worth_after_s <= lasted_s else set()

    def _best(self, vm: Instance, hosts: Iterable[str]) -> str:
        """A destination that stays within the threshold: the replica host, else the fullest; "" if none."""
        fitting = []
        for host in hosts:
            if self._nodes[host].refusal(vm.spec.ve) or self._nodes[host].lacked_pool(vm.spec):
                continue
            available, after = self._capacity[host], self._held[host] + vm.demand
            if after.fits(Resources(available.cpu_pct * self._settings.upper, available.memory_mib)):
                if self._space[host].fits(vm):
                    fitting.append((host == vm.replica, after.cpu_pct - available.cpu_pct, host))
                else:
                    self.drive_lacked = True
        return max(fitting, default=(False, 0.0, ""))[2]

    def _move(self, vm: Instance, source: str, to: str, why: str) -> None:
        self._touched |= {source, to}
        self._held[to] += vm.demand
        self._space[to] = self._space[to].after(vm)
        self._cpu_pct[to] += vm.demand.cpu_pct
        self._cpu_pct[source] -= vm.demand.cpu_pct
        self._actions.append(PlannedAction(len(self._actions), Migrate(vm.spec.id, source, to), (), why))

    def plan(self) -> Plan:
        return Plan(tuple(self._actions))
