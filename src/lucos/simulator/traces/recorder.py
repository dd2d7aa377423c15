"""Gathers what importers read of VMs and their loads, within a window of time, as columns."""

from __future__ import annotations

from array import array
from math import inf
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from lucos.common.errors import InputError
from lucos.common.texts import spelling
from lucos.simulator.traces.balance import Balance
from lucos.simulator.traces.columns import VMS_MAX, write_trace

CHANGES_MAX = 100_000_000
WITH_ITS_SAMPLES = -inf
"""Marks an unknown start time: the VM starts with its first sample."""
OTHER_TIME, TWICE = "VMs that run at another time", "VMs that were there twice"
_NOT_DRAWN, _NO_SAMPLES = "VMs that were not drawn", "VMs without samples"
_UNLISTED = "samples of VMs that the trace does not list"
_OUTSIDE = "load before or after the chosen time"

Floats = NDArray[np.float64]


class ImportOptions(msgspec.Struct, frozen=True):
    """The part of a trace to import: from `begin_s` for `duration_s` (0: all), and `vms` VMs (0: all).

    `cpu` and `memory_mib` are defaults for VMs without a size. `machine_cores` and `machine_memory_mib` scale
    sizes given as fractions of the largest machine. With `idle_ends`, two idle samples in a row end a VM.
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


class _Samples(NamedTuple):
    """Samples sorted by VM, then time. Each says that a VM used `cores` from `from_s` to `to_s`."""

    vms: NDArray[np.uint32]
    from_s: Floats
    to_s: Floats
    cores: Floats

    def only(self, which: NDArray[Any]) -> _Samples:
        return _Samples(self.vms[which], self.from_s[which], self.to_s[which], self.cores[which])

    def firsts(self) -> NDArray[np.bool_]:
        first = np.ones(len(self.vms), bool)
        first[1:] = self.vms[1:] != self.vms[:-1]
        return first

    def next_s(self) -> Floats:
        """When the VM's next sample begins."""
        is_last, next_s = np.roll(self.firsts(), -1), np.roll(self.from_s, -1)
        return np.where(is_last, inf, next_s)

    def core_s(self, from_s: Floats | float, to_s: Floats | float) -> float:
        """The CPU time at these loads between two times, each of which may be one for each sample."""
        return float((self.cores * np.maximum(to_s - from_s, 0.0)).sum())


class Recorder:
    """Collects a trace. Add all VMs, call `choose`, then add samples in any order.

    Times are the trace's own, in seconds. `listed_in` names the file that lists the VMs.
    """

    def __init__(self, wishes: ImportOptions) -> None:
        self.wishes = wishes
        self.balance = Balance()
        self.listed_in = "the table of VMs"
        self._numbers: dict[str, int] = {}
        self._owners: list[str] = []
        self._why_not: list[str] = []  # of each VM: the reason for which it is left out
        self._within = 0
        self._start_s, self._end_s = array("d"), array("d")
        self._cpu, self._memory_mib = array("d"), array("d")
        self._grown: set[int] = set()
        self._vms, self._from_s, self._to_s, self._cores = array("I"), array("d"), array("d"), array("d")
        self._before: dict[int, tuple[float, float]] = {}  # the last sample that ends before the window
        self._pauses: list[tuple[int, float, float]] = []
        self._first_s, self._last_s = inf, -inf
        self._stranger = ""
        # Whether a VM has ended by idleness depends on all its samples before the window.
        self._keep_from_s, self._keep_to_s = -inf if wishes.idle_ends else wishes.begin_s, wishes.end_s

    # --- VMs ----------------------------------------------------------------------------------------------

    def is_outside(self, start_s: float, end_s: float) -> bool:
        begin_s = self.wishes.begin_s
        return start_s >= self.wishes.end_s or (start_s < begin_s and end_s <= begin_s)

    def vm(
        self, name: str, owner: str, start_s: float, end_s: float, cpu: float = 0.0, memory_mib: float = 0.0
    ) -> None:
        """Add a VM. Unknown sizes are 0. VMs outside the time window are dropped."""
        if name in self._numbers:
            self.balance.pass_over(TWICE, 1)
            return
        outside = self.is_outside(start_s, end_s)
        self._within += not outside
        if self._within > VMS_MAX:
            hint = "take a part of the time with --begin-s and --duration-s"
            raise InputError(f"the trace has more than {VMS_MAX:,} VMs", hint=hint)
        self.balance.read_vms += 1
        self._numbers[name] = len(self._owners)
        self._owners.append("" if outside else owner)
        self._why_not.append(OTHER_TIME if outside else "")
        self._start_s.append(start_s)
        self._end_s.append(max(end_s, start_s))
        self._cpu.append(max(cpu, 0.0))
        self._memory_mib.append(max(memory_mib, 0.0))

    def choose(self) -> None:
        """Draw the requested number of VMs with the seed. Only their samples are kept."""
        within = [n for n, why in enumerate(self._why_not) if not why]
        if 0 < self.wishes.vms < len(within):
            for n in within:
                self._why_not[n] = _NOT_DRAWN
            for n in Random(f"{self.wishes.seed}/trace").sample(within, self.wishes.vms):
                self._why_not[n] = ""

    # --- Their loads ----------------------------------------------------------------------------------------

    def sample(self, name: str, time_s: float, lasts_s: float, value_pct: float) -> None:
        """Record that the VM used `value_pct` of its virtual CPUs, from `time_s` for `lasts_s`."""
        vm = self._numbers.get(name)
        if vm is None:
            self._unlisted(name)
        else:
            self._add(vm, time_s, lasts_s, value_pct * (self._cpu[vm] or self.wishes.cpu) / 100)

    def usage(self, name: str, time_s: float, lasts_s: float, cores: float, memory_mib: float) -> None:
        """Record a sample in cores. The VM's size grows if its usage exceeds its request."""
        vm = self._numbers.get(name)
        if vm is None:
            self._unlisted(name)
            return
        if cores > (self._cpu[vm] or self.wishes.cpu):
            self._cpu[vm] = cores
            self._grown.add(vm)
        if memory_mib > (self._memory_mib[vm] or self.wishes.memory_mib):
            self._memory_mib[vm] = memory_mib
            self._grown.add(vm)
        self._add(vm, time_s, lasts_s, cores)

    def pause(self, name: str, from_s: float, to_s: float) -> None:
        """The VM does not run in this time. That is no sample: a VM with pauses alone is left out."""
        self._pauses.append((self._numbers[name], from_s, to_s))

    def _unlisted(self, name: str) -> None:
        self.balance.others[_UNLISTED] += 1
        self._stranger = self._stranger or name

    def _add(self, vm: int, time_s: float, lasts_s: float, cores: float) -> None:
        balance = self.balance
        core_s, to_s = cores * lasts_s, time_s + lasts_s
        if not (cores >= 0 and lasts_s >= 0 and -inf < to_s + core_s < inf):
            balance.others["samples that are no load"] += 1
            return
        balance.read_core_s += core_s
        if time_s < self._first_s:
            self._first_s = time_s
        if to_s > self._last_s:
            self._last_s = to_s
        if why := self._why_not[vm]:
            balance.left_core_s[why] += core_s
        elif time_s >= self._keep_to_s:
            balance.left_core_s[_OUTSIDE] += core_s
        elif to_s < self._keep_from_s:
            balance.left_core_s[_OUTSIDE] += core_s
            self._before[vm] = max(self._before.get(vm, (-inf, 0.0)), (time_s, cores))
        else:
            self._keep(vm, time_s, to_s, cores)

    def _keep(self, vm: int, from_s: float, to_s: float, cores: float) -> None:
        if len(self._vms) >= CHANGES_MAX:
            hint = "take fewer VMs with --vms, or a part of the time with --duration-s"
            raise InputError(f"the trace has more than {CHANGES_MAX:,} samples", hint=hint)
        self._vms.append(vm)
        self._from_s.append(from_s)
        self._to_s.append(to_s)
        self._cores.append(cores)

    # --- The file -------------------------------------------------------------------------------------------

    def write(self, path: Path) -> dict[str, Any]:
        """Write the trace file and return the import's summary. Raises `InputError` if it has no load."""
        begin_s, until_s = self.wishes.begin_s, min(self.wishes.end_s, self._last_s)
        cpu, memory_mib = np.array(self._cpu), np.array(self._memory_mib)
        unsized = cpu == 0, memory_mib == 0
        cpu[unsized[0]], memory_mib[unsized[1]] = self.wishes.cpu, self.wishes.memory_mib
        samples, start_s, end_s = self._lifetimes(self._samples())
        if not len(samples.vms) or self._last_s <= begin_s > self._first_s:
            raise self._nothing()
        samples = self._at_most(samples, cpu)
        self._account(samples, start_s, end_s, until_s)
        kept = np.unique(samples.vms)
        self._count(kept, *unsized)
        if until_s < self.wishes.end_s < inf:
            asked = f"--duration-s asks for {self.wishes.duration_s:,.0f} s"
            self.balance.warnings.append(f"{asked}, but the samples end after {until_s - begin_s:,.0f} s")
        sampled_s = np.zeros(len(cpu))
        np.maximum.at(sampled_s, samples.vms, samples.to_s - begin_s)
        names = list(self._numbers)
        columns: dict[str, NDArray[Any]] = {
            "vm": np.array([names[n] for n in kept], "U"),
            "owner": np.array([self._owners[n] for n in kept], "U"),
            "start_s": start_s[kept] - begin_s,
            "end_s": end_s[kept] - begin_s,
            "cpu": cpu[kept],
            "memory_mib": np.maximum(memory_mib[kept], 1.0),
            "sampled_s": sampled_s[kept],
        }
        steps = _steps(samples, start_s)
        to_s = np.minimum(steps.next_s(), end_s[steps.vms])
        core_s = steps.core_s(steps.from_s, np.minimum(to_s, until_s))
        steps = steps.only(np.lexsort((steps.vms, steps.from_s)))
        changes = {
            "time_s": steps.from_s - begin_s,
            "number": np.searchsorted(kept, steps.vms).astype("u4"),
            "cpu_pct": (100 * steps.cores / cpu[steps.vms]).astype("f4"),
        }
        write_trace(path, columns, changes, self.balance.left_out())
        return self.balance.told(len(kept), core_s) | {
            "changes": len(steps.vms),
            "duration_s": float(changes["time_s"][-1]),
            "sampled_s": until_s - begin_s,
        }

    def _samples(self) -> _Samples:
        """All samples, sorted, including pauses and each VM's last load before the window."""
        for vm, (time_s, used) in self._before.items():
            self._keep(vm, time_s, time_s, used)
        sampled = set(self._vms) if self._pauses else set()
        for vm, stop_s, go_s in self._pauses:
            if vm in sampled and stop_s < min(self._keep_to_s, self._last_s):
                self._keep(vm, stop_s, min(go_s, self._last_s), 0.0)
        vms, from_s, to_s, cores = map(np.asarray, (self._vms, self._from_s, self._to_s, self._cores))
        del self._vms, self._from_s, self._to_s, self._cores
        # Of two samples at one time the higher counts, in whichever order they came.
        return _Samples(vms, from_s, to_s, cores).only(np.lexsort((cores, from_s, vms)))

    def _lifetimes(self, samples: _Samples) -> tuple[_Samples, Floats, Floats]:
        """The samples of the VMs that live in the window, and when each VM begins and ends there."""
        start_s, end_s, first = np.array(self._start_s), np.array(self._end_s), samples.firsts()
        unknown = first & (start_s[samples.vms] == WITH_ITS_SAMPLES)
        vms, from_s = samples.vms[unknown], samples.from_s[unknown]
        until_s = end_s[vms]
        start_s[vms] = np.minimum(from_s, until_s)
        if self.wishes.idle_ends:
            # CloudSim removes VMs that are idle twice in a row.
            idle = (samples.cores == 0) & (np.roll(samples.cores, 1) == 0) & ~first
            np.minimum.at(end_s, samples.vms[idle], samples.from_s[idle])
            end_s = np.maximum(end_s, start_s)
        begin_s = self.wishes.begin_s
        over = ((start_s < begin_s) & (end_s <= begin_s))[samples.vms]
        if over.any():
            gone, samples = samples.only(over), samples.only(~over)
            self.balance.left_core_s[OTHER_TIME] += gone.core_s(gone.from_s, gone.to_s)
            for vm in np.unique(gone.vms):
                self._why_not[vm] = OTHER_TIME
        return samples, np.maximum(start_s, begin_s), end_s

    def _at_most(self, samples: _Samples, cpu: Floats) -> _Samples:
        """Cap each sample at its VM's virtual CPUs."""
        most = cpu[samples.vms]
        excess = samples._replace(cores=np.maximum(samples.cores - most, 0.0))
        why = "samples above 100 %, which count as 100 %"
        self.balance.others[why] += int((excess.cores > 1e-9).sum())
        self.balance.left_core_s[why] += excess.core_s(samples.from_s, samples.to_s)
        return samples._replace(cores=np.minimum(samples.cores, most))

    def _account(self, samples: _Samples, start_s: Floats, end_s: Floats, until_s: float) -> None:
        """Add to the balance the CPU time that was dropped from samples or filled into gaps."""
        born_s, gone_s, next_s = (
            start_s[samples.vms],
            np.minimum(end_s, until_s)[samples.vms],
            samples.next_s(),
        )
        from_s, to_s = samples.from_s, samples.to_s
        idled = "load after --idle-ends has ended its VM, or outside its life"
        core_s = samples.core_s(from_s, to_s)
        for why, earliest_s, latest_s in (
            (_OUTSIDE, self.wishes.begin_s, until_s),
            (
                idled if self.wishes.idle_ends else "load before its VM begins or after it ends",
                born_s,
                gone_s,
            ),
            ("load of samples that overlap", -inf, next_s),
        ):
            from_s, to_s = np.maximum(from_s, earliest_s), np.minimum(to_s, latest_s)
            before_s, core_s = core_s, samples.core_s(from_s, to_s)
            self.balance.left_core_s[why] += before_s - core_s
        first, last, over_s = samples.firsts(), next_s == inf, np.maximum(samples.to_s, born_s)
        self.balance.filled_core_s = {
            "before a VM's first sample": samples.core_s(
                born_s, np.where(first, np.minimum(samples.from_s, gone_s), born_s)
            ),
            "between samples": samples.core_s(over_s, np.where(last, over_s, np.minimum(next_s, gone_s))),
            "after a VM's last sample": samples.core_s(over_s, np.where(last, gone_s, over_s)),
        }

    def _count(self, kept: NDArray[Any], no_cpu: NDArray[np.bool_], no_memory: NDArray[np.bool_]) -> None:
        """Add to the balance the dropped VMs, and the assumptions about the kept VMs."""
        balance, there = self.balance, set(kept.tolist())
        balance.left_vms.update(why or _NO_SAMPLES for n, why in enumerate(self._why_not) if n not in there)
        balance.assumed["VMs that are as large as what they used"] = len(self._grown & there)
        balance.assumed[f"VMs with --cpu {self.wishes.cpu:g}"] = int(no_cpu[kept].sum())
        balance.assumed[f"VMs with --memory-mib {self.wishes.memory_mib:g}"] = int(no_memory[kept].sum())
        if self._stranger:
            balance.warnings.append(
                f"{self.listed_in} does not have all VMs of the samples, {self._such_as()}"
            )

    def _such_as(self) -> str:
        key = spelling(self._stranger)
        alike = next((name for name in self._numbers if spelling(name) == key), "")
        return f"such as {self._stranger!r}" + (f"; it has {alike!r}, spelt otherwise" if alike else "")

    def _nothing(self) -> InputError:
        """The error that explains why the import found no load."""
        wishes, hint = self.wishes, "are the files all of the same trace?"
        if self._first_s == inf and self._stranger:
            words = f"the samples are all of VMs that {self.listed_in} does not have, {self._such_as()}"
            return InputError(words, hint=hint)
        if self._first_s == inf and not self.balance.left_vms[OTHER_TIME]:
            text = "; ".join(self.balance.left_out()) or "its files have no samples"
            return InputError(f"the trace has no load of any VM: {text}", hint=hint)
        if self._first_s == inf:
            words = f"none of the trace's {self.balance.read_vms:,} VMs runs in the chosen time"
            return InputError(words, hint="choose another with --begin-s and --duration-s")
        span = f"samples begin at second {self._first_s:.0f} and end at second {self._last_s:.0f}"
        if self._first_s < wishes.end_s and wishes.begin_s < self._last_s and _NOT_DRAWN in self._why_not:
            return InputError("none of the VMs that were drawn has samples", hint="draw more with --vms")
        hint = f"choose a time between them, such as --begin-s {self._first_s:.0f}"
        return InputError(f"the trace has no load of any VM in this time: {span}", hint=hint)


def _steps(samples: _Samples, start_s: Floats) -> _Samples:
    """The changes of load. A VM begins with its last sample up to then, or else with its first."""
    born_s = start_s[samples.vms]
    from_s = np.where(samples.firsts(), born_s, np.maximum(samples.from_s, born_s))
    steps = samples._replace(from_s=from_s)
    steps = steps.only(steps.next_s() > from_s)
    return steps.only(steps.firsts() | (steps.cores != np.roll(steps.cores, 1)))
