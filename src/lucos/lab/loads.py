"""Loads for a lab's guests, chosen by measurement.

What a workload costs depends on the machine, on emulation, and on whatever else runs there.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import partial
from statistics import median

from lucos.api import requests
from lucos.api.client import Client
from lucos.images.mini import READY
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record

# An agent takes a reading each second, and the weight of earlier ones halves with each.
_READING_S, _READINGS_SKIPPED, _READINGS = 1.0, 2, 3
_ROUNDS_MAX, _TOLERANCE = 4, 0.15


def wait_booted(lab: str, vms: Iterable[str]) -> None:
    """Return when the mini guests are up, and their boots have faded from what hosts measure."""
    folders = read_record(lab).consoles.values()

    def up(vm: str) -> bool:
        logs = (folder / f"{vm}.log" for folder in folders)
        return any(log.exists() and READY.encode() in log.read_bytes() for log in logs)

    for vm in vms:
        wait_until(partial(up, vm), PATIENCE_S, f"the boot of {vm}", poll_s=0.2)
    time.sleep(_READING_S * _READINGS_SKIPPED)


def give_workload(client: Client, vm: str, workload: str) -> None:
    """Return when the guest has taken the workload, which it does once it has booted."""
    client.call(requests.Load(vm, workload, wait_s=PATIENCE_S), answer_timeout_s=2 * PATIENCE_S)


def calibrate(client: Client, vm: str, demand_pct: float, beside: str = "idle") -> tuple[str, float]:
    """Try `cpu:` workloads in the guest until its host measures about `demand_pct` for it.

    Returns the last one, which keeps running, and what was measured. `beside` is a part of each.
    """
    measured_pct, cpu_pct = demand_pct, round(0.8 * demand_pct)
    for _ in range(_ROUNDS_MAX):
        cpu_pct = min(max(round(cpu_pct * demand_pct / max(measured_pct, 1.0)), 1), 100)
        workload = f"cpu:{cpu_pct}" if beside == "idle" else f"{beside}+cpu:{cpu_pct}"
        give_workload(client, vm, workload)
        measured_pct = _measured_pct(client, vm)
        if abs(measured_pct - demand_pct) <= _TOLERANCE * demand_pct:
            break
    return workload, measured_pct


def _measured_pct(client: Client, vm: str) -> float:
    readings: list[float] = []
    for _ in range(_READINGS_SKIPPED + _READINGS):
        time.sleep(_READING_S)
        rows = client.call(requests.Ps(), answer_timeout_s=PATIENCE_S)
        readings.append(next((row.cpu_demand_pct for row in rows if row.id == vm), 0.0))
    return median(readings[_READINGS_SKIPPED:])
