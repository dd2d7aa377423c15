"""Traces with a file of samples for each VM: PlanetLab's days and GWA-T-12 of Bitbrains."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from pathlib import Path

from lucos.common.errors import InputError
from lucos.simulator.traces.downloads import files_in
from lucos.simulator.traces.recorder import Recorder
from lucos.simulator.workload.recorded_loads import samples_of

STEP_S = 300.0
_BITBRAINS = 7  # columns that are looked at
_MONTH = re.compile(r"(?:^|(?<=/))\d{4}-\d\d?/")


def planetlab(path: Path, recorder: Recorder) -> None:
    """Import PlanetLab's trace: only one CPU percentage per line, every five minutes."""
    files = [(name, samples_of("".join(lines), name, path)) for name, lines in files_in(path, r"[^/]+$")]
    # In the order of names, as CloudSim reads them.
    for name in sorted(name for name, _ in files):
        recorder.vm(name, "planetlab", 0.0, inf)
    recorder.choose()
    for name, values in files:
        for n, value in enumerate(values):
            recorder.sample(name, n * STEP_S, STEP_S, value)
    if (days := len({name.rpartition("/")[0] for name, _ in files})) > 1:
        recorder.balance.assumed["days that run side by side, each with VMs of its own"] = days


@dataclass
class _Extent:
    start_s: float = inf
    end_s: float = -inf
    cores: float = 0.0
    memory_mib: float = 0.0


def bitbrains(path: Path, recorder: Recorder) -> None:
    """Import Bitbrains' trace. Times are seconds, though the header says ms; memory is KB, CPU is MHz.

    A VM has a file for each month. A resized VM gets its largest size, and keeps its usage in cores.
    """
    known: dict[str, _Extent] = {}
    for name, rows in _bitbrains(path):
        times_s, cores, _, _, _, memory_kb, _ = zip(*rows, strict=True)
        vm = known.setdefault(name, _Extent())
        vm.start_s, vm.end_s = min(vm.start_s, *times_s), max(vm.end_s, max(times_s) + STEP_S)
        vm.cores, vm.memory_mib = max(vm.cores, *cores), max(vm.memory_mib, max(memory_kb) / 1024)
    begin_s = min((vm.start_s for vm in known.values()), default=0.0)
    last_s = max((vm.end_s for vm in known.values()), default=0.0)
    for name, vm in known.items():
        # A VM that runs at the end goes on.
        end_s = inf if vm.end_s >= last_s - STEP_S else vm.end_s - begin_s
        recorder.vm(name, "bitbrains", vm.start_s - begin_s, end_s, vm.cores, vm.memory_mib)
    recorder.choose()
    for name, rows in _bitbrains(path):
        most = known[name].cores
        for at_s, has, capacity_mhz, used_mhz, used_pct, _, _ in rows:
            value = 100.0 * used_mhz / capacity_mhz if capacity_mhz else used_pct
            recorder.sample(name, at_s - begin_s, STEP_S, value * (has / most) if most else value)


def _bitbrains(path: Path) -> Iterator[tuple[str, list[list[float]]]]:
    for name, lines in files_in(path, r"\d+\.csv(\.gz)?$"):
        if rows := list(_rows(name, lines)):
            yield _MONTH.sub("", name[: name.lower().rindex(".csv")]), rows


def _rows(name: str, lines: Iterator[str]) -> Iterator[list[float]]:
    for line, words in enumerate(lines, 1):
        cells = words.split(";")
        if (line == 1 and "Timestamp" in cells[0]) or not words.strip():
            continue
        try:
            row = [float(cell) for cell in cells[:_BITBRAINS]]
        except ValueError:
            row = []
        if len(row) < _BITBRAINS:
            words = f"not {_BITBRAINS} numbers or more between semicolons"
            raise InputError(words, file=name, line=line, hint="is it a file of GWA-T-12?")
        yield row
