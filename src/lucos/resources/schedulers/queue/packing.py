"""Whether a set of VMs fits on hosts: first fit decreasing, all or nothing. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from math import floor

import msgspec

from lucos.model import Constraint, Resources
from lucos.model.vm.counted import DEVICE, NO_COUNTS, Counts
from lucos.placement.constraints import meaning_of
from lucos.placement.numeric.lazy_numpy import np

# Tolerance for rounding errors when a need is compared with the capacity.
SLACK = 1e-3


class Need(msgspec.Struct, frozen=True):
    """The demand of a VM. `node` is where it runs or, if it is `bound`, where its memory is saved.

    A VM that runs with devices is `pinned`: it is bound, and cannot be suspended.
    """

    vm: str
    cpu_pct: float
    memory_mib: float
    node: str = ""
    bound: bool = False
    counted: tuple[tuple[str, int], ...] = ()
    pinned: bool = False


class _CountedCapacity(Resources, frozen=True):
    counted: Counts = {}


def _counted(available: Resources) -> Counts:
    return available.counted if isinstance(available, _CountedCapacity) else NO_COUNTS


def with_counted(available: Resources, counted: Counts) -> Resources:
    """A host's free capacity for `Packing`, with its free counted resources."""
    return _CountedCapacity(available.cpu_pct, available.memory_mib, counted) if counted else available


def within(needs: Iterable[Need], available: Mapping[str, Resources]) -> tuple[Need, ...]:
    """The needs of one vjob, with the demand of bound VMs scaled down to fit their host.

    Bound VMs can resume nowhere else, but can migrate afterwards. Amounts are rounded down to tenths, since
    the solver would round them up.
    """
    bound_pct: dict[str, float] = {}
    wants = list(needs)
    for need in wants:
        if need.bound:
            bound_pct[need.node] = bound_pct.get(need.node, 0.0) + need.cpu_pct
    shares = {
        node: available[node].cpu_pct / wanted_pct
        for node, wanted_pct in bound_pct.items()
        if node in available and wanted_pct > available[node].cpu_pct > 0.0
    }
    return tuple(
        msgspec.structs.replace(need, cpu_pct=floor(10.0 * need.cpu_pct * shares[need.node]) / 10.0)
        if need.bound and need.node in shares
        else need
        for need in wants
    )


class Packing:
    """Tracks the free capacity of hosts while VMs are placed. `places` has the host of each VM.

    Bound VMs go to their host. Others stay where they are if they can, and are put first fit decreasing
    elsewhere if not. Only rules of `direct` kinds are kept here; the solver keeps the others.
    """

    def __init__(self, available: Mapping[str, Resources]) -> None:
        self._names = sorted(available)
        if _CountedCapacity in map(type, available.values()):  # hosts with devices fill last
            self._names.sort(key=lambda name: any(it.startswith(DEVICE) for it in _counted(available[name])))
        self._index = {name: i for i, name in enumerate(self._names)}
        self._cpu = np.array([available[name].cpu_pct for name in self._names])
        self._memory = np.array([available[name].memory_mib for name in self._names])
        self._scale = (max(self._cpu, default=1.0) or 1.0, max(self._memory, default=1.0) or 1.0)
        self._available = available
        self._counted: dict[str, np.ndarray] = {}  # only the resources that were needed
        self.places: dict[str, str] = {}

    def _offered(self, resource: str) -> np.ndarray:
        return np.array([_counted(self._available[name]).get(resource, 0) for name in self._names])

    def trial(self) -> Packing:
        """A copy to try things on."""
        other = copy(self)  # `put` replaces the arrays, so both can share them
        other.places = dict(self.places)
        return other

    @property
    def free_cpu_pct(self) -> float:
        return float(np.maximum(self._cpu, 0.0).sum())

    def put(
        self, needs: Iterable[Need], rules: Sequence[Constraint] = (), *, crowded: bool = False
    ) -> dict[str, str] | None:
        """Place all these VMs and return their hosts, or place none. `crowded` ignores a lack of CPU."""
        cpu, memory, placed = self._cpu.copy(), self._memory.copy(), dict[str, str]()
        counted = self._counted
        for need in sorted(needs, key=self._order):
            wanted_pct = 0.0 if crowded else need.cpu_pct
            fits = (cpu + SLACK >= wanted_pct) & (memory + SLACK >= need.memory_mib)
            for resource, count in need.counted:
                free = counted[resource].copy() if resource in counted else self._offered(resource)
                counted = {**counted, resource: free}
                fits &= (free >= count) | need.pinned
            self._keep_rules(fits, need.vm, placed, rules)
            home = self._index.get(need.node, -1)
            if home >= 0 and fits[home]:
                i = home
            elif need.bound or not fits.any():
                return None
            else:
                i = int(fits.argmax())
            cpu[i] = max(cpu[i] - need.cpu_pct, 0.0) if crowded else cpu[i] - need.cpu_pct
            memory[i] -= need.memory_mib
            for resource, count in need.counted:
                counted[resource][i] -= count
            placed[need.vm] = self._names[i]
        self._cpu, self._memory, self._counted = cpu, memory, counted
        self.places |= placed
        return placed

    def _order(self, need: Need) -> tuple[bool, bool, int, float, str]:
        size = max(need.cpu_pct / self._scale[0], need.memory_mib / self._scale[1])
        units = sum(count for _, count in need.counted) if need.counted else 0
        return not need.bound, not need.node, -units, -size, need.vm

    def _keep_rules(
        self, fits: np.ndarray, vm: str, placed: Mapping[str, str], rules: Sequence[Constraint]
    ) -> None:
        """Clear `fits` for the hosts that a rule forbids to `vm`."""
        for rule in rules:
            if vm not in rule.vms or rule.weight or not (kind := meaning_of(rule)).direct:
                continue
            if kind.separates:
                others = (placed.get(other) or self.places.get(other) for other in rule.vms if other != vm)
                fits[[self._index[node] for node in others if node]] = False
            elif kind.confines or kind.excludes:
                named = np.zeros_like(fits)
                named[[self._index[node] for node in rule.nodes if node in self._index]] = True
                fits &= named if kind.confines else ~named
