"""Which VMs of a trace a run has: all, or as many as the seed draws."""

from __future__ import annotations

from random import Random

import numpy as np

from lucos.simulator.inputs.vms_table import Guest, Size
from lucos.simulator.traces.columns import Trace


def there(trace: Trace, until_s: float) -> list[int]:
    """The VMs that begin within a run."""
    found: list[int] = np.flatnonzero(trace.start_s < until_s).tolist()
    return found


def drawn(trace: Trace, count: int, until_s: float, seed: int) -> list[int]:
    """Draw `count` VM numbers, in trace order. If the trace has too few VMs, some repeat."""
    known, random = there(trace, until_s), Random(f"{seed}/trace")
    if count == len(known) or not known:
        return known
    return sorted(random.sample(known, count) if count < len(known) else random.choices(known, k=count))


def guests_in(trace: Trace, count: int, until_s: float, seed: int) -> list[Guest]:
    """The VMs drawn from a trace. VM n of owner m is named om.vmn, and its second copy om.vmn-2."""
    chosen = drawn(trace, count, until_s, seed)
    _, owners = np.unique(trace.owner, return_inverse=True)
    guests, before, times = [], -1, 1
    for n in chosen:
        times = times + 1 if n == before else 1
        before = n
        name = f"o{owners[n] + 1}.vm{n + 1}" + (f"-{times}" if times > 1 else "")
        size = Size(float(trace.cpu[n]), int(np.ceil(trace.memory_mib[n])))
        guests.append(Guest(name, size, float(trace.start_s[n]), float(trace.end_s[n])))
    return guests
