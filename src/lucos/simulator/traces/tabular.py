"""Imports custom tables of `time_s,vm,cpu_pct`, with arbitrary VM names."""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from pathlib import Path
from unicodedata import normalize

import numpy as np

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.common.spreadsheets import conversions, read_table
from lucos.common.texts import spelt_alike
from lucos.simulator.inputs.timestamps import Moments
from lucos.simulator.traces.recorder import Recorder
from lucos.simulator.workload.recorded_loads import COLUMNS, Rows
from lucos.simulator.workload.trace_gaps import usual_step_s

_OPTIONAL = ("owner", "cpus", "memory_mib")
# The sample interval assumed if all rows have the same time.
_STEP_S = 300.0
_WARNINGS_MAX = 10


def table(paths: Sequence[Path], recorder: Recorder) -> None:
    """Import a table. A VM starts at its earliest row and never ends.

    A resized VM gets its largest size, and keeps its usage in cores.
    """
    path, *more = paths
    if more:
        raise InputError("the format csv takes one file", hint="join the files; the header may be repeated")
    found = read_table(path, COLUMNS, _OPTIONAL)
    rows = Rows(path, None, found.numbers, Moments(found.text))
    owners: dict[str, str] = {}
    cpus, memory_mib = array("d"), array("d")
    for line, cells in found.rows:
        time, name, demand, owner, cpu, memory = cells
        name, owner = normalize("NFC", name), normalize("NFC", owner)
        rows.add(line, time, name, demand)
        owners[name] = owners.get(name) or owner
        cpus.append(_size(rows, path, line, "cpus", cpu))
        memory_mib.append(_size(rows, path, line, "memory_mib", memory))
    if not owners:
        raise InputError("the table has no rows", file=str(path))
    times_s, _ = rows.times()
    order = np.lexsort((np.array(rows.values_pct), times_s, np.array(rows.vms)))
    owns = np.split(order, np.flatnonzero(np.diff(np.array(rows.vms)[order])) + 1)
    sizes, memories, values_pct = np.asarray(cpus), np.asarray(memory_mib), np.asarray(rows.values_pct)
    for name, own in zip(rows.names, owns, strict=True):
        recorder.vm(name, owners[name], times_s[own[0]], np.inf, sizes[own].max(), memories[own].max())
    recorder.choose()
    step_s = usual_step_s(times_s, _STEP_S)
    for name, own in zip(rows.names, owns, strict=True):
        at_s, stated = times_s[own], np.flatnonzero(sizes[own])
        shares = np.ones(len(own))
        if len(stated):
            # A row without a size has that of the row before it.
            before = np.maximum(np.searchsorted(stated, np.arange(len(own)), "right") - 1, 0)
            shares = sizes[own][stated[before]] / sizes[own].max()
        lasts_s = np.diff(at_s, append=at_s[-1] + step_s)
        for sample in zip(at_s.tolist(), lasts_s.tolist(), (values_pct[own] * shares).tolist(), strict=True):
            recorder.sample(name, *sample)
        recorder.balance.assumed["VMs that were resized, and have their largest size"] += int(
            shares.min() < 1
        )
        recorder.balance.others["rows for the same VM and time as one with more load"] += int(
            (lasts_s == 0).sum()
        )
    recorder.balance.warnings += list(spelt_alike(rows.names, "VM"))[:_WARNINGS_MAX]
    if sizes_unread := [title for title in found.others if re.search("cpu|core|mem|ram", title.lower())]:
        words = f"columns without effect: {listed(sizes_unread)}; sizes are read from cpus and memory_mib"
        memories_unread = [title for title in sizes_unread if re.search("mem|ram", title.lower())]
        steps = conversions(["memory_mib"], memories_unread) if memories_unread else []
        steps += ["cpus is a number of virtual CPUs"] if memories_unread != sizes_unread else []
        recorder.balance.warnings.append("; ".join([words, *steps]))


def _size(rows: Rows, path: Path, line: int, column: str, text: str) -> float:
    """Parse a size cell; 0 if it is empty."""
    size = rows.number(line, column, text) if text else 0.0
    if text and not 0 < size < np.inf:
        raise InputError(f"{column}: {text} is not possible: it must be above 0", file=str(path), line=line)
    return size
