"""Gathers what importers read of VMs and their loads, within a window of time, as columns."""

from __future__ import annotations

from array import array
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from lucos.errors import InputError
from lucos.simulator.traces.columns import VMS_MAX, write_trace

CHANGES_MAX = 100_000_000


class ImportOptions(msgspec.Struct, frozen=True):
    """What is wanted of a trace: the time from `begin_s` for `duration_s` (0: all), and `vms` of it (0: all).

    `cpu` and `memory_mib` are for VMs of which the trace does not say them, `machine_cores` and
    `machine_memory_mib` for those that tell parts of the largest machine. With `idle_ends` a VM ends when it
    wants nothing at two samples in a row.
    """

    begin_s: float = 0.0
    duration_s: float = 0.0
    vms: int = 0
    seed: int = 1
    cpu: float = 1.0
    memory_mib: float = 1024.0
    machine_cores: float = 64.0
    machine_memory_mib: float = 262144.0
    idle_ends: bool = False

    @property
    def end_s(self) -> float:
        return self.begin_s + self.duration_s if self.duration_s else np.inf


class Recorder:
    """First all VMs, then `choose`, then their samples. Times are the trace's own, in seconds."""

    def __init__(self, wishes: ImportOptions) -> None:
        self.wishes = wishes
        self.left_out: Counter[str] = Counter()
        self.numbers: dict[str, int] = {}
        self._names: list[str] = []
        self._owners: list[str] = []
        self._start_s, self._end_s = array("d"), array("d")
        self._cpu, self._memory_mib = array("d"), array("d")
        self._times_s, self._vms, self._values = array("d"), array("I"), array("f")

    # --- VMs ----------------------------------------------------------------------------------------------

    def vm(
        self, name: str, owner: str, start_s: float, end_s: float, cpu: float = 0.0, memory_mib: float = 0.0
    ) -> None:
        """A VM; 0 for what the trace does not say. Those that live outside the window are left out."""
        if start_s >= self.wishes.end_s or end_s < self.wishes.begin_s:
            self.left_out["VMs that run at another time"] += 1
            return
        if name in self.numbers:
            self.left_out["VMs that were there twice"] += 1
            return
        if len(self._names) >= VMS_MAX:
            hint = "take a part of the time with --begin-s and --duration-s"
            raise InputError(f"the trace has more than {VMS_MAX:,} VMs", hint=hint)
        self.numbers[name] = len(self._names)
        self._names.append(name)
        self._owners.append(owner)
        self._start_s.append(start_s)
        self._end_s.append(max(end_s, start_s))
        self._cpu.append(cpu or self.wishes.cpu)
        self._memory_mib.append(max(memory_mib or self.wishes.memory_mib, 1.0))

    def choose(self) -> None:
        """Forget all VMs but as many as are wanted, drawn by the seed: only their samples are kept."""
        wanted, names = self.wishes.vms, self._names
        if 0 < wanted < len(names):
            self.left_out["VMs that were not drawn"] += len(names) - wanted
            drawn = sorted(Random(f"{self.wishes.seed}/trace").sample(range(len(names)), wanted))
            self.numbers = {names[n]: n for n in drawn}

    # --- Their loads ----------------------------------------------------------------------------------------

    def sample(self, vm: int, time_s: float, value: float) -> None:
        """From `time_s` on the VM of this number wants `value` percent of its virtual CPUs."""
        if not self.wishes.begin_s <= time_s < self.wishes.end_s:
            return
        if not value >= 0:
            self.left_out["samples that are no load"] += 1
            return
        if len(self._times_s) >= CHANGES_MAX:
            hint = "take fewer VMs with --vms, or a part of the time with --duration-s"
            raise InputError(f"the trace has more than {CHANGES_MAX:,} samples", hint=hint)
        self._times_s.append(time_s)
        self._vms.append(vm)
        self._values.append(value)

    def cores_to_percent(self) -> None:
        """Samples were cores: a VM has as many virtual CPUs as it is promised or, if more, as it used."""
        cpu, vms = np.array(self._cpu), np.array(self._vms)
        values = np.array(self._values)
        np.maximum.at(cpu, vms, values)
        self._cpu = array("d", cpu.tobytes())
        self._values = array("f", np.minimum(100.0 * values / cpu[vms], 100.0).astype("f").tobytes())

    # --- The file -------------------------------------------------------------------------------------------

    def write(self, path: Path) -> dict[str, Any]:
        """Write what was gathered, and say how much it is; raises `InputError` for nothing."""
        times_s, vms, values_pct = np.array(self._times_s), np.array(self._vms), np.array(self._values)
        above = values_pct > 100
        self.left_out["samples above 100 %, which count as 100 %"] += int(above.sum())
        values_pct[above] = 100.0
        order = np.lexsort((times_s, vms))
        times_s, vms, values_pct = times_s[order], vms[order], values_pct[order]
        start_s, end_s = np.array(self._start_s), np.array(self._end_s)
        if self.wishes.idle_ends:
            self._end_idle(times_s, vms, values_pct, end_s)
        first = np.ones(len(vms), bool)
        first[1:] = vms[1:] != vms[:-1]
        # Until its second sample a VM wants what the first one says.
        times_s[first] = np.minimum(times_s[first], np.maximum(start_s[vms[first]], self.wishes.begin_s))
        changed = first.copy()
        changed[1:] |= values_pct[1:] != values_pct[:-1]
        kept = self._kept(vms)
        if not len(kept):
            raise InputError("the trace has no load of any VM in this time", hint="see --begin-s")
        place = np.full(len(self._names), -1, np.int64)
        place[kept] = np.arange(len(kept))
        times_s, vms, values_pct = (
            times_s[changed] - self.wishes.begin_s,
            place[vms[changed]],
            values_pct[changed],
        )
        order = np.lexsort((vms, times_s))
        begin_s = self.wishes.begin_s
        end_s = np.where(end_s >= self.wishes.end_s, np.inf, end_s - begin_s)
        notes = [f"{what}: {count:,}" for what, count in sorted(self.left_out.items()) if count]
        columns: dict[str, NDArray[Any]] = {
            "vm": np.array([self._names[n] for n in kept], "U"),
            "owner": np.array([self._owners[n] for n in kept], "U"),
            "start_s": np.maximum(start_s[kept] - begin_s, 0.0),
            "end_s": end_s[kept],
            "cpu": np.array(self._cpu)[kept],
            "memory_mib": np.array(self._memory_mib)[kept],
        }
        changes = {
            "time_s": times_s[order].astype("f8"),
            "number": vms[order].astype("u4"),
            "cpu_pct": values_pct[order].astype("f4"),
        }
        write_trace(path, columns, changes, notes)
        return {
            "vms": len(kept),
            "changes": len(order),
            "duration_s": float(times_s.max()),
            "left_out": notes,
        }

    def _kept(self, vms: NDArray[Any]) -> NDArray[np.int64]:
        """The VMs with samples."""
        chosen = np.array(sorted(self.numbers.values()), np.int64)
        known = np.isin(chosen, vms)
        self.left_out["VMs without samples"] += int((~known).sum())
        return chosen[known]

    def _end_idle(
        self, times_s: NDArray[Any], vms: NDArray[Any], values_pct: NDArray[Any], end_s: NDArray[Any]
    ) -> None:
        """CloudSim lets go of VMs that want nothing twice in a row."""
        idle = (values_pct[1:] == 0) & (values_pct[:-1] == 0) & (vms[1:] == vms[:-1])
        np.minimum.at(end_s, vms[1:][idle], times_s[1:][idle])
