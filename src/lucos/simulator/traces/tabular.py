"""Tables of one's own: `time_s,vm,cpu_pct`, with VMs of any names."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from lucos.errors import InputError
from lucos.simulator.inputs.timestamps import Moments
from lucos.simulator.traces.recorder import Recorder
from lucos.simulator.workload.recorded_loads import COLUMNS, Rows
from lucos.spreadsheets import read_table

_OPTIONAL = ("owner", "cpus", "memory_mib")


def table(path: Path, recorder: Recorder) -> None:
    """A VM begins at its first row, with the owner and the size that this row has, and goes on."""
    found = read_table(path, COLUMNS, _OPTIONAL)
    rows = Rows(path, None, found.numbers, Moments(found.text))
    known: list[tuple[str, float, float]] = []
    for line, (time, name, demand, owner, *sizes) in found.rows:
        rows.add(line, time, name, demand)
        if len(rows.names) > len(known):
            cpus, memory_mib = (
                _size(rows, path, line, *cell) for cell in zip(_OPTIONAL[1:], sizes, strict=True)
            )
            known.append((owner, cpus, memory_mib))
    times_s, _ = rows.times()
    start_s = np.full(len(known), np.inf)
    np.minimum.at(start_s, np.array(rows.vms, np.int64), times_s)
    for name, number in rows.names.items():
        owner, cpus, memory_mib = known[number]
        recorder.vm(name, owner, float(start_s[number]), np.inf, cpus, memory_mib)
    recorder.choose()
    numbers = [recorder.numbers.get(name, -1) for name in rows.names]
    for time_s, vm, value in zip(times_s.tolist(), rows.vms, rows.values_pct, strict=True):
        if numbers[vm] >= 0:
            recorder.sample(numbers[vm], time_s, value)


def _size(rows: Rows, path: Path, line: int, column: str, text: str) -> float:
    """0 for what the table does not say."""
    size = rows.number(line, column, text) if text else 0.0
    if text and not 0 < size < np.inf:
        raise InputError(f"{column}: {text} is not possible: it must be above 0", file=str(path), line=line)
    return size
