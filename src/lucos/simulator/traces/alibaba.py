"""The containers of Alibaba's cluster-trace-v2018."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf, nan
from pathlib import Path

from lucos.common.rows import Layout
from lucos.common.spreadsheets import TOTALS
from lucos.simulator.traces.downloads import rows_in, size_in, vms_and_samples
from lucos.simulator.traces.recorder import WITH_ITS_SAMPLES, Recorder

STEP_S = 10.0
_STATES = ("allocated", "started", "stopped")
_KEYS = ("container_id", "machine_id", "time_stamp")
_META = Layout(
    "Alibaba's container_meta", 8, 8, (*_KEYS, "app_du", "status", "cpu_request", "cpu_limit", "mem_size")
)
_USAGE = Layout("Alibaba's container_usage", 11, 4, (*_KEYS, "cpu_util_percent"))


@dataclass
class _Container:
    """A container's start times, stop times and largest size, gathered from unordered rows."""

    unit: str
    started_s: tuple[float, ...] = ()
    stopped_s: tuple[float, ...] = ()
    cores: float = 0.0
    memory_share: float = 0.0

    def life(self) -> tuple[float, float]:
        last_s = max(self.started_s, default=-inf)
        end_s = min((at_s for at_s in self.stopped_s if at_s > last_s), default=inf)
        return min(self.started_s, default=WITH_ITS_SAMPLES), end_s


def alibaba(paths: Sequence[Path], recorder: Recorder) -> None:
    """Import Alibaba's trace. CPU 100 is a core, and memory is in percent of the largest machine.

    Deploy units become owners.
    """
    recorder.listed_in = "container_meta"
    known: dict[str, _Container] = {}
    meta, usage = vms_and_samples(paths, r"container_meta\.csv(\.gz)?$", r"container_usage\.csv(\.gz)?$")
    with rows_in(meta, _META) as rows:
        for row in rows:
            name, _, at_s, unit, state, cpu, _, memory = map(str.strip, row[:8])
            if not unit and name.lower() in TOTALS:
                raise ValueError("take the line of totals out")
            if state.lower() not in _STATES:
                recorder.balance.others["states that are not allocated, started or stopped"] += 1
            container = known.setdefault(name, _Container(unit))
            time_s = float(at_s)
            if state.lower() == "started":
                container.started_s += (time_s,)
            elif state.lower() == "stopped":
                container.stopped_s += (time_s,)
            container.cores = max(container.cores, size_in(cpu) / 100)
            container.memory_share = max(container.memory_share, size_in(memory) / 100)
    for name, container in known.items():
        memory_mib = container.memory_share * recorder.wishes.machine_memory_mib
        recorder.vm(name, container.unit, *container.life(), container.cores, memory_mib)
    recorder.choose()
    with rows_in(usage, _USAGE) as rows:
        for row in rows:
            value_pct = float(row[3].strip() or "nan")
            # -1 and 101 stand for samples that are missing.
            recorder.sample(row[0].strip(), float(row[2]), STEP_S, value_pct if value_pct <= 100 else nan)
