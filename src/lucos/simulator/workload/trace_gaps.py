"""What VMs want when a recorded load says no more of them."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from lucos.simulator.scenario import After
from lucos.simulator.workload.recorded_loads import Changes, Stream, filled_note

_CHUNK = 4096


def fill(changes: Changes, vms: int, until_s: float, after: After, notes: list[str]) -> Stream:
    """The changes of `vms` VMs up to `until_s`, and those that `after` has them make after their last ones.

    Samples last as long as it usually takes until the next ones. What was filled is added to `notes`.
    """
    last_s = np.full(vms, -1.0)
    np.maximum.at(last_s, changes.vms, changes.times_s)
    there = last_s >= 0
    if not there.all():
        notes.append(
            f"{vms - there.sum()} of {vms} VMs are not in the trace: they want vms.cpu_pct all the time"
        )
    instants_s = np.unique(changes.times_s)
    lasts_s = float(np.median(np.diff(instants_s))) if len(instants_s) > 1 else until_s
    ends_s = last_s + lasts_s
    over = np.flatnonzero(there & (ends_s < until_s))
    if len(over):
        share = float((until_s - ends_s[over]).sum()) / (vms * until_s)
        notes.append(filled_note(len(over), vms, share, after))
        if after == "idle":
            changes = _joined([changes, Changes(ends_s[over], over, np.zeros(len(over)))])
        elif after == "repeat":
            changes = _joined([changes, *_repeated(changes, over, ends_s, until_s)])
    times_s, which, values_pct = changes
    for begin in range(0, len(times_s), _CHUNK):
        part = slice(begin, begin + _CHUNK)
        yield Changes(times_s[part], which[part], values_pct[part])


def _repeated(
    changes: Changes, over: NDArray[np.int64], ends_s: NDArray[np.float64], until_s: float
) -> Iterator[Changes]:
    by_vm = np.argsort(changes.vms, kind="stable")
    begins = np.searchsorted(changes.vms[by_vm], [over, over + 1])
    for vm, begin, end in zip(over.tolist(), *begins.tolist(), strict=True):
        own = by_vm[begin:end]
        first_s = changes.times_s[own[0]]
        period_s = ends_s[vm] - first_s
        rounds = np.arange(1, int(np.ceil((until_s - first_s) / period_s)))
        times_s = (changes.times_s[own] + period_s * rounds[:, None]).ravel()
        values_pct = np.tile(changes.values_pct[own], len(rounds))
        kept = times_s < until_s
        yield Changes(times_s[kept], np.full(int(kept.sum()), vm), values_pct[kept])


def _joined(parts: list[Changes]) -> Changes:
    times_s, vms, values_pct = (np.concatenate(column) for column in zip(*parts, strict=True))
    order = np.argsort(times_s, kind="stable")
    return Changes(times_s[order], vms[order], values_pct[order])
