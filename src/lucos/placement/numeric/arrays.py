"""A problem as arrays, for solver and planner. Indexes replace names, and integers replace amounts.

Shapes: V VMs, N nodes, R resources. Amounts are scaled to integers per resource; times are ticks.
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

# Of a tick: what calculating with floats may add to a time.
ROUNDING = 1e-6


class Arrays(msgspec.Struct, eq=False):
    """`lowering.arrays_of` fills these. Kinds may change them only in `prepare`."""

    problem: Problem
    resources: tuple[str, ...]
    units: Units  # amounts here are whole numbers of these
    nodes: tuple[str, ...]
    vms: tuple[str, ...]
    node_index: dict[str, int]
    vm_index: dict[str, int]

    capacity: Amounts  # [N, R] what a node offers, overbooking included
    use: Amounts  # [V, R] allocated now
    need: Amounts  # [V, R] allocated in the result, when running
    host: Ints  # [V] node now: where it runs, or where its image sleeps; NOWHERE
    state: Ints  # [V] now
    target: Ints  # [V] in the result
    pinned: Mask  # [V] must keep its node (paused, or under way)

    online: Mask  # [N] now
    node_target: Ints  # [N] in the result: 1 online, 0 offline, -1 free
    closed: Mask  # [N] nobody runs there in the result (offline, drained)
    barred: Mask  # [N] nobody enters, not even on the way elsewhere (drained)

    # Ticks of the one action a VM takes. `resume_*` depend on where it goes.
    migrate_ticks: Amounts  # [V]
    allocate_ticks: Amounts  # [V]
    change_ticks: Amounts  # [V] boot, suspend, shutdown or kill: what its target asks for
    resume_local_ticks: Amounts  # [V]
    resume_remote_ticks: Amounts  # [V]
    node_ticks: Amounts  # [N] of booting it when it is offline, of shutting it down when it is online
    horizon: int
    # Groups that continuous rules keep together stay where they run, unless all of them may sleep on the way.
    naps: bool = False
    keeps_groups: bool = False
    parts: int = 1  # ticks of one `tick_s`: more where actions take no time, which take one tick here

    primitives: list[AnyPrimitive] = []
    # Which rule (index) asked for something, for conflicts and reasons; absent: the problem as it is.
    target_rules: dict[int, list[int]] = {}  # VM ->
    need_rules: dict[tuple[int, int], list[int]] = {}  # (VM, resource) ->
    node_rules: dict[int, list[int]] = {}  # node: online, offline, drained ->
    capacity_rules: dict[tuple[int, int], list[int]] = {}  # (node, resource): overbooked ->
    physical: dict[tuple[int, int], int] = {}  # (node, resource): overbooked -> what it really has
    clashes: list[tuple[int, ...]] = []  # rules that contradict each other outright
    # In-flight actions hold their source until then: (node, VM, ticks).
    leaving: list[tuple[int, int, int]] = []
    # What several rules share (masks of the same nodes, what runs where now): see `constraints.lowered`.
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
        """The nodes that keep the image of a VM that is suspended in the result."""
        return np.asarray(self.host[(self.target == SLEEPING) & (self.host != NOWHERE)])

    def fullness(self, load: Amounts) -> np.ndarray:
        """[N] the share that `load` takes of each node's fullest resource."""
        return np.asarray((load / np.maximum(self.capacity, 1)).max(axis=1, initial=0.0))

    def nodes_of(self, names: tuple[str, ...]) -> Mask:
        """The mask of these nodes."""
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
        """The ticks of an action that takes so long: one at least, so that who waits for it comes later."""
        return max(self.ticks(seconds), 1)

    def latest(self, seconds: float) -> int:
        """The last tick that is not after this time."""
        whole = math.floor(seconds / self.problem.durations.tick_s + ROUNDING)
        return whole * self.parts + self.parts - 1

    def seconds(self, ticks: int) -> float:
        """A time as people see it."""
        return round(ticks // self.parts * self.problem.durations.tick_s, 9)

    def scaled(self, amount: float, resource: int) -> int:
        """An amount of the problem as an integer of these arrays."""
        return self.units.whole(amount, self.resources[resource])

    def shown(self, units: int, resource: int) -> float:
        """An integer of these arrays as an amount of the problem."""
        return self.units.shown(units, self.resources[resource])


class Target(msgspec.Struct, eq=False):
    """What a solver decided: where each VM runs in the result, and which nodes are online.

    `place[V]` is NOWHERE for VMs that do not run (a VM that goes to sleep keeps its host). `why` are reasons
    by VM index, for people.
    """

    place: Ints
    online: Mask
    why: dict[int, str] = {}
