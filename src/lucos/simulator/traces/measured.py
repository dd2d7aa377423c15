"""Traces with a file of samples for each VM: PlanetLab's days and GWA-T-12 of Bitbrains."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from lucos.errors import InputError
from lucos.simulator.traces.downloads import files_in
from lucos.simulator.traces.recorder import Recorder
from lucos.simulator.workload.recorded_loads import samples_of

STEP_S = 300.0
_BITBRAINS = 7  # columns that are looked at


def planetlab(path: Path, recorder: Recorder) -> None:
    """A percentage a line, every five minutes; nothing else is known of a VM."""
    rows = {
        name: samples_of("".join(lines), name, path)
        for name, lines in files_in(path, r"(^|/)(?!\.|readme|license|thumbs\.db|desktop\.ini)[^/]+$")
    }
    # In the order of names, as CloudSim reads them.
    for name in sorted(rows):
        recorder.vm(name, "planetlab", 0.0, np.inf)
    recorder.choose()
    for name, values in rows.items():
        if name in recorder.numbers:
            for n, value in enumerate(values):
                recorder.sample(recorder.numbers[name], n * STEP_S, value)


def bitbrains(path: Path, recorder: Recorder) -> None:
    """Times are seconds, though the header says ms. Memory is in KB, CPU in MHz of the capacity."""
    known = {}
    for name, rows in _bitbrains(path):
        _, cores, _, _, _, memory_kb, _ = max(rows, key=lambda row: (row[5], row[1]))
        known[name] = rows[0][0], rows[-1][0] + STEP_S, cores, memory_kb / 1024
    begin_s = min((start_s for start_s, *_ in known.values()), default=0.0)
    last_s = max((end_s for _, end_s, *_ in known.values()), default=0.0)
    for name, (start_s, end_s, cores, memory_mib) in known.items():
        # A VM that runs at the end goes on.
        end_s = np.inf if end_s >= last_s - STEP_S else end_s - begin_s
        recorder.vm(name, "bitbrains", start_s - begin_s, end_s, cores, memory_mib)
    recorder.choose()
    for name, rows in _bitbrains(path):
        if name in recorder.numbers:
            vm = recorder.numbers[name]
            for at_s, _, capacity_mhz, used_mhz, used_pct, _, _ in rows:
                value = 100.0 * used_mhz / capacity_mhz if capacity_mhz else used_pct
                recorder.sample(vm, at_s - begin_s, value)


def _bitbrains(path: Path) -> Iterator[tuple[str, list[list[float]]]]:
    for name, lines in files_in(path, r"\d+\.csv$"):
        if rows := list(_rows(name, lines)):
            yield name.removesuffix(".csv"), rows


def _rows(name: str, lines: Iterator[str]) -> Iterator[list[float]]:
    for line, words in enumerate(lines, 1):
        cells = words.split(";")
        if line == 1 and "Timestamp" in cells[0]:
            continue
        try:
            row = [float(cell) for cell in cells[:_BITBRAINS]]
        except ValueError:
            row = []
        if len(row) < _BITBRAINS:
            words = f"not {_BITBRAINS} numbers or more between semicolons"
            raise InputError(words, file=name, line=line, hint="is it a file of GWA-T-12?")
        yield row
