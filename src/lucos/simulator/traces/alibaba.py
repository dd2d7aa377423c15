"""The containers of Alibaba's cluster-trace-v2018."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from lucos.simulator.traces.downloads import rows_in
from lucos.simulator.traces.recorder import Recorder

_WRONG = "not a row of cluster-trace-v2018"


def alibaba(path: Path, recorder: Recorder) -> None:
    """100 is a core, and memory is in percent of the largest machine. Owners are deploy units."""
    begun: dict[str, tuple[str, float, float, float]] = {}
    with rows_in(path, r"container_meta\.csv(\.gz)?$", _WRONG) as rows:
        for row in rows:
            container, _, at_s, unit, _, cpu, _, memory = row[:8]
            known = begun.get(container, ("", np.inf, 0.0, 0.0))
            first_s = min(known[1], float(at_s))
            begun[container] = unit, first_s, float(cpu or 0) / 100, float(memory or 0) / 100
    for container, (unit, start_s, cores, memory_share) in begun.items():
        recorder.vm(
            container, unit, start_s, np.inf, cores, memory_share * recorder.wishes.machine_memory_mib
        )
    recorder.choose()
    with rows_in(path, r"container_usage\.csv(\.gz)?$", _WRONG) as rows:
        for row in rows:
            number = recorder.numbers.get(row[0])
            if number is not None:
                value_pct = float(row[3] or "nan")
                # -1 and 101 stand for samples that are missing.
                recorder.sample(number, float(row[2]), value_pct if value_pct <= 100 else np.nan)
