"""The primitives that every constraint is lowered to. Repair, exact solver and planner work on these.

A constraint kind that can be expressed in primitives is supported by the whole solver, and by partitions.
Arrays hold indexes of VMs (int32), masks are bool[nodes]; `rule` is the index of the problem's constraint.
Primitives apply only to running VMs: at every instant if `continuous`, otherwise in the result. A rule that
is broken initially applies only to the result.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import TYPE_CHECKING, Any

import msgspec

from lucos.placement.numeric.lazy_numpy import np

if TYPE_CHECKING:
    import numpy.typing as npt

    Ints = npt.NDArray[np.int32]
    Amounts = npt.NDArray[np.int64]
    Mask = npt.NDArray[np.bool_]
else:
    Ints = Amounts = Mask = Any


class Primitive(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A lowered constraint. With `weight` > 0 it is soft: the result may break it at that cost."""

    rule: int
    continuous: bool = False
    weight: int = 0

    @property
    def places(self) -> tuple[Ints, ...]:
        """The sets of VMs whose placement is constrained; empty for primitives on hosts or times."""
        return ()

    @property
    def members(self) -> list[int]:
        """The VMs of `places`, each once."""
        return list(dict.fromkeys(vm for part in self.places for vm in part.tolist()))


class OfVms(Primitive, frozen=True, eq=False):
    vms: Ints

    @property
    def places(self) -> tuple[Ints, ...]:
        return (self.vms,)


class Allow(OfVms, frozen=True, eq=False):
    """Each VM runs on hosts of the mask only (ban, fence, root, quarantine, ...)."""

    nodes: Mask


class Apart(Primitive, frozen=True, eq=False):
    """No VM of one side shares a host with a VM of another side (spread: a side per VM; split; lonely)."""

    sides: tuple[Ints, ...]

    @property
    def places(self) -> tuple[Ints, ...]:
        return self.sides


class Together(OfVms, frozen=True, eq=False):
    """All VMs inside one group (among, gather, latency classes).

    `group_of[node]` is the host's group, -1 for none. With `relocate`, a continuous rule lets all its VMs
    leave their group for one other, all their migrations starting at one instant; else, when VMs of the
    set run, they keep the group they are in.
    """

    group_of: Ints
    relocate: bool = False


class Distinct(Primitive, frozen=True, eq=False):
    """Each set of VMs inside one group, no two sets inside the same (splitAmong)."""

    sets: tuple[Ints, ...]
    group_of: Ints

    @property
    def places(self) -> tuple[Ints, ...]:
        return self.sets


class Total(Primitive, frozen=True, eq=False):
    """What the VMs running on the masked hosts take together is at most `limit`.

    `resource` is an index of `Arrays.resources`, or -1 to count VMs. (The capacity of each single host is
    not a primitive but `Arrays.capacity`.)
    """

    nodes: Mask
    resource: int
    limit: int


class Online(Primitive, frozen=True, eq=False):
    """At most `limit` of the masked hosts are online. A host counts from the start of its boot."""

    nodes: Mask
    limit: int


class Near(OfVms, frozen=True, eq=False):
    """Any two of the VMs run on hosts that are near each other; `near(node)` is the mask of those near it."""

    near: Callable[[int], Mask]


class Margin(Primitive, frozen=True, eq=False):
    """A masked host that receives a VM (one not there when the plan begins) holds at most `limit[node]`."""

    nodes: Mask
    resource: int
    limit: Amounts


class When(StrEnum):
    """Timing relations between actions on VMs. Changes of allocation count only for NO_DELAY."""

    SEQUENCE = "sequence"  # each starts after the one before it in `vms` ended
    SERIALIZE = "serialize"  # in any order, but no two overlap
    SYNC = "sync"  # all start at one instant (BtrPlace's sync aligns migrations)
    NO_DELAY = "no_delay"  # all start at 0
    DEADLINE = "deadline"  # all end by `at` ticks


class Timing(Primitive, frozen=True, eq=False):
    """When the actions of these VMs run.

    `napping`: only changes of state count, and these VMs may be suspended and resumed on the way.
    """

    when: When
    vms: Ints
    at: int = 0
    napping: Ints | None = None


AnyPrimitive = Allow | Apart | Together | Distinct | Total | Online | Near | Margin | Timing


def ints(values: Any) -> Ints:
    """Indexes as an array."""
    return np.asarray(values, dtype=np.int32)
