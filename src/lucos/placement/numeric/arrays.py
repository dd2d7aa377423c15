"""A problem as arrays, for solver and planner. Indexes replace names, and integers replace amounts.

Shapes: V VMs, N hosts, R resources. Amounts are scaled to integers per resource; times are ticks.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec

from lucos.placement.numeric.lazy_numpy import np
from lucos.placement.numeric.units import Units
from lucos.placement.primitives import Amounts, AnyPrimitive, Ints, Mask
from lucos.placement.problem import Problem

READY, RUNNING, SLEEPING, KILLED = 0, 1, 2, 3
"""States of VMs in arrays. A paused VM counts as running and may not migrate."""

NOWHERE = -1

# The tolerance for floating-point error in times, in ticks.
ROUNDING = 1e-6


class Arrays(msgspec.Struct, eq=False):
    """A problem as arrays, filled by `lowering.arrays_of`.

    Constraint kinds may modify it only in `prepare`.
    """

    problem: Problem
    resources: tuple[str, ...]
    units: Units  # amounts here are whole numbers of these
    nodes: tuple[str, ...]
    vms: tuple[str, ...]
    node_index: dict[str, int]
    vm_index: dict[str, int]

    capacity: Amounts  # [N, R] what a host offers, overbooking included
    use: Amounts  # [V, R] allocated now
    need: Amounts  # [V, R] allocated in the result, when running
    host: Ints  # [V] host now: where it runs, or where its image sleeps; NOWHERE
    state: Ints  # [V] now
    target: Ints  # [V] in the result
    pinned: Mask  # [V] must keep its host (paused, or under way)

    online: Mask  # [N] now
    node_target: Ints  # [N] in the result: 1 online, 0 offline, -1 free
    closed: Mask  # [N] no VM runs there in the result (offline, drained)
    barred: Mask  # [N] no VM enters, not even temporarily (drained, shutting down)

    # Ticks of the one action a VM takes. `resume_*` depend on where it goes.
    migrate_ticks: Amounts  # [V]
    allocate_ticks: Amounts  # [V]
    change_ticks: Amounts  # [V] boot, suspend, shutdown or kill: what its target asks for
    resume_local_ticks: Amounts  # [V]
    resume_remote_ticks: Amounts  # [V]
    node_ticks: Amounts  # [N] boot time if the host is offline, shutdown time if it is online
    horizon: int
    # Groups that continuous rules keep together stay in place, unless `naps` allows suspending all their VMs.
    naps: bool = False
    keeps_groups: bool = False
    parts: int = 1  # ticks per `tick_s`; above 1 if there are zero-duration actions, which take one tick

    primitives: list[AnyPrimitive] = []
    # The indexes of the rules behind each requirement, for conflicts and reasons. Absent: no rule changed it.
    target_rules: dict[int, list[int]] = {}  # by VM
    need_rules: dict[tuple[int, int], list[int]] = {}  # by (VM, resource)
    node_rules: dict[int, list[int]] = {}  # by host that must be online, offline or drained
    capacity_rules: dict[tuple[int, int], list[int]] = {}  # by overbooked (host, resource)
    physical: dict[tuple[int, int], int] = {}  # physical capacity, by overbooked (host, resource)
    clashes: list[tuple[int, ...]] = []  # rules that contradict each other outright
    # In-flight actions hold their source until then: (host, VM, ticks).
    leaving: list[tuple[int, int, int]] = []
    # Values that rules share, such as host masks and the initial usage: see `constraints.lowered`.
    cache: dict[Any, Any] = {}

    @property
    def runs(self) -> Mask:
        """[V] running in the result."""
        return np.asarray(self.target == RUNNING)

    @property
    def runs_now(self) -> Mask:
        """[V] running when the plan begins."""
        return np.asarray(self.state == RUNNING)

    @property
    def place_now(self) -> Ints:
        """[V] where each VM runs when the plan begins, or NOWHERE."""
        return np.where(self.runs_now, self.host, NOWHERE).astype(np.int32, copy=False)

    @property
    def image_nodes(self) -> Ints:
        """The hosts that keep the image of a VM that is suspended in the result."""
        return np.asarray(self.host[(self.target == SLEEPING) & (self.host != NOWHERE)])

    def fullness(self, load: Amounts) -> np.ndarray:
        """[N] the share that `load` takes of each host's fullest resource."""
        return np.asarray((load / np.maximum(self.capacity, 1)).max(axis=1, initial=0.0))

    def nodes_of(self, names: tuple[str, ...]) -> Mask:
        """The mask of these hosts."""
        mask = np.zeros(len(self.nodes), dtype=np.bool_)
        mask[[self.node_index[name] for name in names]] = True
        return mask

    def vms_of(self, names: tuple[str, ...]) -> Ints:
        """The indexes of these VMs."""
        return np.asarray([self.vm_index[name] for name in names], dtype=np.int32)

    def resource_of(self, name: str) -> int:
        return self.resources.index(name)

    def ticks(self, seconds: float) -> int:
        """Seconds in ticks, rounded up to whole `tick_s`."""
        return math.ceil(seconds / self.problem.durations.tick_s - ROUNDING) * self.parts

    def lasts(self, seconds: float) -> int:
        """An action's duration in ticks. It is at least 1, so that dependent actions start later."""
        return max(self.ticks(seconds), 1)

    def latest(self, seconds: float) -> int:
        """The last tick that is not after this time."""
        whole = math.floor(seconds / self.problem.durations.tick_s + ROUNDING)
        return whole * self.parts + self.parts - 1

    def seconds(self, ticks: int) -> float:
        """Convert ticks to seconds."""
        return round(ticks // self.parts * self.problem.durations.tick_s, 9)

    def scaled(self, amount: float, resource: int) -> int:
        """An amount of the problem as an integer of these arrays."""
        return self.units.whole(amount, self.resources[resource])

    def shown(self, units: int, resource: int) -> float:
        """An integer of these arrays as an amount of the problem."""
        return self.units.shown(units, self.resources[resource])


class Target(msgspec.Struct, eq=False):
    """What a solver decided: where each VM runs in the result, and which hosts are online.

    `place[V]` is NOWHERE for VMs that do not run (a VM that goes to sleep keeps its host). `why` are reasons
    by VM index, for people.
    """

    place: Ints
    online: Mask
    why: dict[int, str] = {}
