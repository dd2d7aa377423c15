"""Whether a primitive holds in a result: `place[V]` (NOWHERE: not running) and `online[N]`."""

from __future__ import annotations

import numpy as np

from lucos.placement.numeric.arrays import NOWHERE, Arrays
from lucos.placement.primitives import (
    Allow,
    AnyPrimitive,
    Apart,
    Distinct,
    Ints,
    Margin,
    Mask,
    Near,
    Online,
    Timing,
    Together,
    Total,
    ints,
)


def flattened(rule: Apart) -> tuple[Ints, Ints]:
    """The VMs of all sides, and the side of each."""
    side = np.repeat(ints(range(len(rule.sides))), [len(side) for side in rule.sides])
    return np.concatenate(rule.sides), side


def total_on(rule: Total, arrays: Arrays, place: Ints) -> int:
    """The usage that counts against a Total's limit in the placement `place`."""
    there = place >= 0
    there[there] = rule.nodes[place[there]]
    return int(there.sum() if rule.resource < 0 else arrays.need[there, rule.resource].sum())


def _one_group(vms: Ints, group_of: Ints, place: Ints) -> int | None:
    """The group all of these VMs are in; NOWHERE when none runs, None when they are in several or in none."""
    groups = np.unique(group_of[place[vms][place[vms] >= 0]])
    if len(groups) == 0:
        return NOWHERE
    return int(groups[0]) if len(groups) == 1 and groups[0] >= 0 else None


def holds(rule: AnyPrimitive, arrays: Arrays, place: Ints, online: Mask, load: np.ndarray) -> bool:
    """Whether the rule holds in the result; `load` is `objectives.load_of` of it."""
    match rule:
        case Allow():
            nodes = place[rule.vms]
            return bool(rule.nodes[nodes[nodes >= 0]].all())
        case Apart():
            vms, sides = flattened(rule)
            # Each host once for each side that is on it.
            nodes = np.unique(np.stack([place[vms], sides])[:, place[vms] >= 0], axis=1)[0]
            return len(np.unique(nodes)) == len(nodes)
        case Together():
            return _one_group(rule.vms, rule.group_of, place) is not None
        case Distinct():
            found = [_one_group(vms, rule.group_of, place) for vms in rule.sets]
            used = [group for group in found if group != NOWHERE]
            return None not in found and len(set(used)) == len(used)
        case Total():
            return total_on(rule, arrays, place) <= rule.limit
        case Online():
            return int((online & rule.nodes).sum()) <= rule.limit
        case Near():
            nodes = np.unique(place[rule.vms][place[rule.vms] >= 0])
            return all(bool(rule.near(int(node))[nodes].all()) for node in nodes)
        case Margin():
            receivers = place[(place >= 0) & (place != arrays.place_now)]
            nodes = receivers[rule.nodes[receivers]]
            return bool((load[nodes, rule.resource] <= rule.limit[nodes]).all())
        case Timing():
            return True
