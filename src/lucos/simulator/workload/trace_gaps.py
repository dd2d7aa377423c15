"""Fills in the load of VMs after their recorded samples end."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from lucos.simulator.scenario import After
from lucos.simulator.traces.columns import Trace
from lucos.simulator.workload.recorded_loads import Changes, Stream, filled_note

_CHUNK = 4096


def usual_step_s(times_s: NDArray[np.float64], otherwise_s: float) -> float:
    """The median interval between sample times, or `otherwise_s` if there is only one time."""
    instants_s = np.unique(times_s)
    return float(np.median(np.diff(instants_s))) if len(instants_s) > 1 else otherwise_s


def fill(changes: Changes, vms: int, until_s: float, after: After, notes: list[str]) -> Stream:
    """The load changes of `vms` VMs up to `until_s`, extended past their last samples as `after` says.

    A last sample lasts for the median sample interval. `notes` gets a description of the filled time.
    """
    there = len(np.unique(changes.vms[changes.times_s < until_s]))
    if there < vms:
        notes.append(f"{vms - there} of {vms} VMs are not in the trace: they want vms.cpu_pct all the time")
    ends_s, gone_s = _ends(changes, vms, until_s), np.full(vms, until_s)
    return _filled(changes, ends_s, gone_s, _over(ends_s, gone_s, after, notes), until_s, after)


def trace_loads(
    trace: Trace, chosen: Sequence[int], until_s: float, after: After, notes: list[str]
) -> Stream:
    """Like `fill`, for the VMs `chosen` of a trace. Loads all changes into memory unless `after` is last."""
    if after == "last" or not len(chosen):
        return trace.changes(chosen, until_s, notes)
    parts = list(trace.changes(chosen, np.inf if trace.sampled_s is None else until_s))
    if not parts:
        return iter(())
    changes, numbers = _joined(parts), np.array(chosen)
    ends_s = _ends(changes, len(chosen), until_s) if trace.sampled_s is None else trace.sampled_s[numbers]
    gone_s = np.minimum(trace.end_s[numbers], until_s)
    return _filled(changes, ends_s, gone_s, _over(ends_s, gone_s, after, notes), until_s, after)


def _ends(changes: Changes, vms: int, until_s: float) -> NDArray[np.float64]:
    """When the last sample of each VM is over; never for one without any."""
    last_s = np.full(vms, -1.0)
    np.maximum.at(last_s, changes.vms, changes.times_s)
    last_s[last_s < 0] = np.inf
    last_s += usual_step_s(changes.times_s, until_s)
    return last_s


def _over(
    ends_s: NDArray[np.float64], gone_s: NDArray[np.float64], after: After, notes: list[str]
) -> NDArray[np.int64]:
    """The VMs that outlive their samples."""
    over = np.flatnonzero(ends_s < gone_s)
    if len(over):
        share = float((gone_s[over] - ends_s[over]).sum() / gone_s.sum())
        notes.append(filled_note(len(over), len(ends_s), share, after))
    return over


def _filled(
    changes: Changes,
    ends_s: NDArray[np.float64],
    gone_s: NDArray[np.float64],
    over: NDArray[np.int64],
    until_s: float,
    after: After,
) -> Stream:
    if after == "idle":
        changes = _joined([changes, Changes(ends_s[over], over, np.zeros(len(over)))])
    elif after == "repeat":
        changes = _joined([changes, *_repeated(changes, over, ends_s, gone_s)])
    times_s, which, values_pct = changes
    kept = int(np.searchsorted(times_s, until_s))
    for begin in range(0, kept, _CHUNK):
        part = slice(begin, min(begin + _CHUNK, kept))
        yield Changes(times_s[part], which[part], values_pct[part])


def _repeated(
    changes: Changes, over: NDArray[np.int64], ends_s: NDArray[np.float64], gone_s: NDArray[np.float64]
) -> Iterator[Changes]:
    """The samples of each VM again and again, until it is gone."""
    by_vm = np.argsort(changes.vms, kind="stable")
    begins = np.searchsorted(changes.vms[by_vm], [over, over + 1])
    for vm, begin, end in zip(over.tolist(), *begins.tolist(), strict=True):
        own = by_vm[begin:end]
        if not len(own) or ends_s[vm] <= changes.times_s[own[0]]:
            continue
        first_s = changes.times_s[own[0]]
        period_s = ends_s[vm] - first_s
        rounds = np.arange(1, int(np.ceil((gone_s[vm] - first_s) / period_s)))
        times_s = (changes.times_s[own] + period_s * rounds[:, None]).ravel()
        values_pct = np.tile(changes.values_pct[own], len(rounds))
        kept = times_s < gone_s[vm]
        yield Changes(times_s[kept], np.full(int(kept.sum()), vm), values_pct[kept])


def _joined(parts: list[Changes]) -> Changes:
    times_s, vms, values_pct = (np.concatenate(column) for column in zip(*parts, strict=True))
    order = np.argsort(times_s, kind="stable")
    return Changes(times_s[order], vms[order], values_pct[order])
