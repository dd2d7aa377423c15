"""The traces of Azure: a table of VMs without header, and files of readings every five minutes."""

from __future__ import annotations

import csv
from pathlib import Path

from lucos.common.errors import InputError
from lucos.simulator.traces.downloads import DOWNLOADS, files_in
from lucos.simulator.traces.recorder import Recorder

# vmid, subscriptionid, deploymentid, vmcreated, vmdeleted, maxcpu, avgcpu, p95maxcpu, vmcategory, cores, GB
_VM_COLUMNS = 11
# timestamp, vmid, mincpu, maxcpu, avgcpu
_READING_COLUMNS = 5
# The open-ended size buckets of 2019 are read as the next larger size.
_OPEN = {">24": 32.0, ">64": 128.0}
_OPEN_SIZES = "VMs that were read with >24 cores as 32, or with >64 GB as 128"
STEP_S = 300.0


def azure(path: Path, recorder: Recorder) -> None:
    """Import Azure's trace. Subscriptions become owners, and loads are five-minute means."""
    recorder.listed_in = "vmtable"
    for name, lines in files_in(path, r"vmtable[^/]*\.csv(\.gz)?$"):
        for line, row in enumerate(csv.reader(lines), 1):
            try:
                vm, owner, _, created_s, deleted_s, _, _, _, _, cores, memory_gb = row[:_VM_COLUMNS]
                recorder.vm(
                    vm, owner, float(created_s), float(deleted_s), _size(cores), 1024 * _size(memory_gb)
                )
            except ValueError:
                if row and (line > 1 or "vmid" not in row):
                    raise _wrong(name, line, _VM_COLUMNS) from None
            else:
                recorder.balance.assumed[_OPEN_SIZES] += ">" in cores + memory_gb
    recorder.choose()
    sample = recorder.sample
    for name, lines in files_in(path, r"vm_cpu_readings[^/]*\.csv(\.gz)?$"):
        for line, words in enumerate(lines, 1):
            try:
                cells = words.split(",")
                sample(cells[1], float(cells[0]), STEP_S, float(cells[_READING_COLUMNS - 1]))
            except (ValueError, IndexError):
                if words.strip() and (line > 1 or "vm" not in words.lower()):
                    raise _wrong(name, line, _READING_COLUMNS) from None


def _size(text: str) -> float:
    return _OPEN.get(text.strip()) or float(text)


def _wrong(name: str, line: int, columns: int) -> InputError:
    words = f"not the {columns} columns of Azure's trace"
    return InputError(words, file=name, line=line, hint=DOWNLOADS)
