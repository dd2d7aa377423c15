"""Builds vjobs from a trace: each owner's VMs are submitted together, and run for their recorded time."""

from __future__ import annotations

from math import ceil, inf
from pathlib import Path

import numpy as np

from lucos.common.errors import InputError
from lucos.model import Vjob, VmSpec
from lucos.simulator.traces.columns import Trace
from lucos.simulator.vjobs import Job, Task, VjobsSettings


def recorded_jobs(settings: VjobsSettings) -> list[Job]:
    """The trace's first `vjobs`, in order of submission. Raises `InputError` if one cannot fit the hosts."""
    trace = Trace(Path(settings.trace))
    load_pct = _mean_loads(trace)
    members: dict[str, list[int]] = {}
    for number in np.argsort(trace.start_s, kind="stable").tolist():
        if trace.start_s[number] < trace.end_s[number] < inf:
            members.setdefault(str(trace.owner[number]), []).append(number)
    first = list(members.items())[: settings.vjobs]
    if not first:
        raise InputError("no VM of the trace ends, as vjobs do", file=settings.trace)
    begin_s = trace.start_s[first[0][1][0]]
    return [_job(f"j{n}", vms, trace, load_pct, begin_s, settings) for n, (_, vms) in enumerate(first, 1)]


def _mean_loads(trace: Trace) -> np.ndarray:
    """The lifetime mean load of each VM that ends. A VM counts as 100 % until its first change."""
    ends_s = np.where(trace.end_s < inf, trace.end_s, trace.start_s)
    lives_s = np.maximum(ends_s - trace.start_s, 1e-9)
    mean_pct, last_pct = np.full(len(trace), 100.0), np.full(len(trace), 100.0)
    for changes in trace.changes(range(len(trace)), inf):
        for time_s, vm, value_pct in zip(*(column.tolist() for column in changes), strict=True):
            left = min(max(ends_s[vm] - time_s, 0.0) / lives_s[vm], 1.0)
            mean_pct[vm] += (value_pct - last_pct[vm]) * left
            last_pct[vm] = value_pct
    return mean_pct


def _job(
    name: str, vms: list[int], trace: Trace, load_pct: np.ndarray, begin_s: float, settings: VjobsSettings
) -> Job:
    """Build one vjob. Each VM demands its mean load throughout."""
    owner, available = trace.owner[vms[0]], settings.capacity
    if max(trace.cpu[vms]) * 100 > available.cpu_pct or max(trace.memory_mib[vms]) > available.memory_mib:
        size = f"{max(trace.cpu[vms]):g} CPUs and {max(trace.memory_mib[vms]):.0f} MiB"
        words = f"a VM of the job {owner} has up to {size}: it fits on no host"
        raise InputError(
            words, file=settings.trace, hint="raise vjobs.capacity, or import it with fewer --cpus"
        )
    if sum(trace.cpu[vms]) * 100 > settings.hosts * available.cpu_pct:
        words = f"the job {owner} needs {sum(trace.cpu[vms]):g} cores, the {settings.hosts} hosts have less"
        raise InputError(words, file=settings.trace, hint="raise vjobs.hosts")
    runs_s = trace.end_s[vms] - trace.start_s[vms]
    wants_pct = np.maximum(load_pct[vms], 1.0) * trace.cpu[vms]
    specs = tuple(
        VmSpec(f"{name}.vm{i}", name, "mini", ceil(trace.cpu[vm]), ceil(trace.memory_mib[vm]))
        for i, vm in enumerate(vms, 1)
    )
    tasks = tuple(
        Task(float(pct / 100.0 * run_s), cpu_pct=float(pct))
        for pct, run_s in zip(wants_pct, runs_s, strict=True)
    )
    vjob = Vjob(name, specs, duration_s=float(max(runs_s)))
    return Job(vjob, str(owner), tasks, submit_s=float(trace.start_s[vms[0]] - begin_s))
