"""[vms] of a scenario: VMs that are all equal or of several kinds, and the host on which each begins."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, inf
from random import Random
from typing import Literal, NamedTuple

import numpy as np

from lucos.simulator.inputs.fields import AtLeastOne, Count, NotNegative, Positive, Share, Table
from lucos.simulator.platform import HostPlan

# Tolerance for rounding errors when checking whether a VM fits.
_SLACK = 1e-6


class Rule(Table, frozen=True):
    """[[vms.rules]]: applies `rule` to each of the first `count` groups of `size` VMs."""

    rule: str
    size: AtLeastOne = 2
    count: AtLeastOne = 1


class VmKind(Table, frozen=True):
    """[[vms.kind]]: `number` equal VMs with `cpu` virtual CPUs; 0.5 demands half a core at most.

    Memory and `dirty_intensity` default to the values of [vms].
    """

    number: AtLeastOne
    cpu: Positive = 1.0
    memory_mib: Count = 0
    dirty_intensity: Share | None = None


class VmsTable(Table, frozen=True):
    """[vms]: the VMs sim.vm1, sim.vm2 and so on. Their number is `count`, or `per_host` times the hosts.

    The placements `round-robin`, `concentrated` (fills one host after another), `random` and `n-by-host`
    (`n` VMs per host) consider only memory. `first-fit` and `best-fit` (the host with the least free CPU)
    also reserve each VM's virtual CPUs, up to `overcommit` times the host's CPU.

    VMs demand `cpu_pct` of their virtual CPUs until the load changes. They have equal sizes, unless
    [[vms.kind]] lists several. For `dirty_intensity`, see `platform.VmPlan`.
    """

    per_host: NotNegative = 10.0
    count: Count = 0
    kind: tuple[VmKind, ...] = ()
    memory_mib: AtLeastOne = 1024
    cpu: AtLeastOne = 1
    cpu_pct: NotNegative = 0.0
    dirty_intensity: Share = 0.0
    placement: Literal["round-robin", "concentrated", "random", "n-by-host", "first-fit", "best-fit"] = (
        "round-robin"
    )
    n: Count = 0
    overcommit: Positive = 1.0
    rules: tuple[Rule, ...] = ()


class Size(NamedTuple):
    """A VM's size. `cpu` is the number of virtual CPUs, which may be fractional."""

    cpu: float
    memory_mib: int
    dirty_intensity: float = 0.0

    @property
    def cpus(self) -> int:
        return ceil(self.cpu - _SLACK)

    @property
    def speed(self) -> float:
        """How much of a core each virtual CPU wants at most."""
        return self.cpu / self.cpus


class Guest(NamedTuple):
    """A VM of a run, with its start and end times."""

    name: str
    size: Size
    start_s: float = 0.0
    end_s: float = inf


def sizes_of(table: VmsTable, count: int) -> list[Size]:
    """The size of each VM in turn; `count` is for VMs that are all equal."""
    if not table.kind:
        return [Size(table.cpu, table.memory_mib, table.dirty_intensity)] * count
    return [size for kind in table.kind for size in [size_of(table, kind)] * kind.number]


def size_of(table: VmsTable, kind: VmKind) -> Size:
    dirty = table.dirty_intensity if kind.dirty_intensity is None else kind.dirty_intensity
    return Size(kind.cpu, kind.memory_mib or table.memory_mib, dirty)


class Placer:
    """Places VMs one by one, on the capacity that earlier VMs left.

    `smallest_mib` is the smallest VM's memory, which sets the number of slots for random placement.
    """

    def __init__(self, table: VmsTable, hosts: Sequence[HostPlan], random: Random, smallest_mib: int) -> None:
        self._placement = table.placement
        self._free_mib = np.array([host.capacity.memory_mib for host in hosts], float)
        self._free_pct = np.array([host.capacity.cpu_pct for host in hosts]) * table.overcommit
        self._speeds = np.array([host.speed for host in hosts])
        self._order = list(range(len(hosts)))
        if table.placement == "random":
            capacities = [int(host.capacity.memory_mib) // smallest_mib for host in hosts]
            self._order = [host for host, available in enumerate(capacities) for _ in range(available)]
            random.shuffle(self._order)
        self._each = {"concentrated": inf, "n-by-host": table.n}.get(table.placement, 1)
        self._at = self._here = 0

    def take(self, host: int, size: Size) -> None:
        """Subtract a VM's size from the free capacity of `host`."""
        self._free_mib[host] -= size.memory_mib
        self._free_pct[host] -= 100.0 * size.cpu

    def close(self, host: int) -> None:
        """Exclude `host` from placement."""
        self._free_mib[host] = -inf

    def place(self, size: Size) -> int | None:
        """The number of the host that takes the VM; None when it fits on none."""
        host = self._fitting(size) if self._placement in ("first-fit", "best-fit") else self._in_turn(size)
        if host is not None:
            self.take(host, size)
        return host

    def _in_turn(self, size: Size) -> int | None:
        for _ in range(len(self._order) + 1):
            host = self._order[self._at]
            if self._here < self._each and self._free_mib[host] >= size.memory_mib:
                self._here += 1
                return host
            self._at, self._here = (self._at + 1) % len(self._order), 0
        return None

    def _fitting(self, size: Size) -> int | None:
        fits = (self._free_mib >= size.memory_mib) & (self._free_pct >= 100.0 * size.cpu - _SLACK)
        fits &= self._speeds >= size.speed - _SLACK
        left_pct = self._free_pct if self._placement == "best-fit" else 0.0
        host = int(np.argmin(np.where(fits, left_pct, inf)))
        return host if fits[host] else None
