"""Computes VMs' demand from hypervisor counters, and violations from demand. Pure: no world needed.

A saturated host hides demand: a starved VM's CPU time looks small. So demand is CPU time plus run delay, the
time its threads were runnable without running (both per second), smoothed.
"""

from __future__ import annotations

import msgspec

from lucos.actors import Reminder
from lucos.actors.ports import VmSample
from lucos.common.errors import InputError
from lucos.model import Resources, VmSpec, VmState
from lucos.model.vm.workload import parse_workload

IDLE_CPU_PCT = 2.0
# A VM above this demand after its warm-up counts as still booting, for at most BOOT_S_MAX.
# Time in which it waits for a core does not count, up to STARVED_BOOT_S_MAX in all.
BOOTED_CPU_PCT = 60.0
BOOT_S_MAX, STARVED_BOOT_S_MAX = 90.0, 300.0
# An overload begins above a host's capacity and ends below the share OVERLOAD_END. Repairs aim lower, at
# RELIEF, so that the next small rise does not start another overload.
OVERLOAD_END = 0.97
RELIEF = 0.93


def expected_cpu_pct(workload: str) -> float:
    """The workload's declared CPU, in percent of a core: the demand assumed before any measurement."""
    try:
        return max(float(parse_workload(workload).cpu_pct), IDLE_CPU_PCT)
    except InputError:
        return IDLE_CPU_PCT


class Demand(msgspec.Struct, frozen=True):
    """What a VM wants (`cpu_pct`) and gets (`used_pct`), and the counters it was computed from."""

    cpu_pct: float
    used_pct: float
    cpu_time_s: float
    run_delay_s: float
    time_s: float
    born_s: float


class _Boot(msgspec.Struct):
    began_s: float
    seen_s: float
    ran_s: float = 0.0

    def advance(self, demand: Demand | None, time_s: float) -> None:
        served = min(demand.used_pct / demand.cpu_pct, 1.0) if demand and demand.cpu_pct else 1.0
        self.ran_s += served * (time_s - self.seen_s)
        self.seen_s = time_s

    @property
    def is_overdue(self) -> bool:
        return self.ran_s >= BOOT_S_MAX or self.seen_s >= self.began_s + STARVED_BOOT_S_MAX


class GuestLoads(Reminder, frozen=True):
    """To the host actor: by lower-case name, the share of its CPUs that each guest says it wants."""

    busy: dict[str, float]
    valid_s: float


class DemandTracker:
    """Demand per VM from successive samples.

    While a VM warms up (`warmup_s` after its boot, or longer while it boots; `arrival_s` after its arrival by
    migration) its assumed demand is used, because the load of a boot does not predict later load.
    """

    def __init__(self, smoothing: float = 0.5, warmup_s: float = 20.0, arrival_s: float = 8.0) -> None:
        self._smoothing = smoothing
        self._warmup_s = warmup_s
        self._arrival_s = arrival_s
        self._demands: dict[str, Demand] = {}
        self._assumed: dict[str, tuple[float, float]] = {}
        self._told_pct: dict[str, float] = {}
        self._booting: dict[str, _Boot] = {}
        self._busy: dict[str, float] = {}
        self._busy_until_s = 0.0

    def reported(self, loads: GuestLoads, now_s: float) -> None:
        """Take the loads that guests report. While valid, they override the demand from counters."""
        self._busy, self._busy_until_s = loads.busy, now_s + loads.valid_s

    def assume(self, vm: str, cpu_pct: float, until_s: float) -> None:
        """Use `cpu_pct` as the demand of `vm` until `until_s`, replacing any earlier assumption."""
        self._booting.pop(vm, None)
        self._assumed[vm] = (cpu_pct, until_s)

    def booted(self, spec: VmSpec, now_s: float) -> None:
        self.assume(spec.id, expected_cpu_pct(spec.workload), now_s + self._warmup_s)
        self._booting[spec.id] = _Boot(now_s, now_s)

    def loaded(self, vm: str, workload: str) -> None:
        """A new workload ends the warm-up. A guest that is to stay idle may still be booting."""
        if vm in self._booting and workload == "idle":
            self._assumed[vm] = IDLE_CPU_PCT, self._assumed[vm][1]
            return
        if vm in self._booting:
            self._end_boot(vm, expected_cpu_pct(workload))
        self._assumed.pop(vm, None)

    def _end_boot(self, vm: str, cpu_pct: float) -> None:
        """Restart the average, which still contains the load of the boot."""
        del self._booting[vm]
        if demand := self._demands.get(vm):
            self._demands[vm] = msgspec.structs.replace(demand, cpu_pct=cpu_pct, born_s=demand.time_s)

    def arrived(self, vm: str, demand: Resources, now_s: float) -> None:
        self.assume(vm, demand.cpu_pct, now_s + self._arrival_s)

    def told(self, vm: str, cpu_pct: float) -> None:
        """Set the exact demand that the hypervisor reports. It overrides measurements and assumptions."""
        self._told_pct[vm] = cpu_pct

    def exact(self, count: int) -> bool:
        """Whether all `count` VMs of the host have an exact demand from `told`."""
        return len(self._told_pct) == count

    def forget(self, vm: str) -> None:
        """Drop the exact and the assumed demand of a VM that is gone."""
        self._told_pct.pop(vm, None)
        self._booting.pop(vm, None)
        self._assumed.pop(vm, None)

    def update(self, samples: tuple[VmSample, ...], time_s: float) -> None:
        """Take one reading of all VMs of the host; those gone are forgotten."""
        booting = ((self._demands[vm], self._assumed[vm][0]) for vm in self._booting if vm in self._demands)
        boots_pct = sum(max(demand.used_pct - assumed_pct, 0.0) for demand, assumed_pct in booting)
        self._demands = {s.spec.id: self._next(s, time_s, boots_pct) for s in samples if not s.incoming}
        for vm, boot in list(self._booting.items()):
            demand = self._demands.get(vm)
            boot.advance(demand, time_s)
            if boot.is_overdue:
                del self._booting[vm]
            elif demand and demand.time_s > demand.born_s and time_s >= self._assumed[vm][1] - 1.0:
                # A boot takes longer on a busy host, so extend the warm-up while the demand stays high.
                if demand.cpu_pct < BOOTED_CPU_PCT:
                    self._end_boot(vm, self._assumed[vm][0])
                else:
                    self._assumed[vm] = (self._assumed[vm][0], time_s + 2.0)
        self._assumed = {
            vm: assumed
            for vm, assumed in self._assumed.items()
            if assumed[1] > time_s or vm in self._demands or vm in self._booting
        }

    def _next(self, sample: VmSample, time_s: float, boots_pct: float) -> Demand:
        """`boots_pct` is the CPU that boots take. Other VMs wait for that only until those have ended."""
        old = self._demands.get(sample.spec.id)
        counters = sample.cpu_time_s, sample.run_delay_s, time_s
        if old is None or sample.cpu_time_s < old.cpu_time_s:
            return Demand(expected_cpu_pct(sample.workload or sample.spec.workload), 0.0, *counters, time_s)
        elapsed_s = time_s - old.time_s
        if elapsed_s <= 0:
            return old
        if sample.migrating:
            # The CPU spent on sending its memory is not the guest's demand.
            return Demand(old.cpu_pct, old.used_pct, *counters, old.born_s)
        used = 100.0 * (sample.cpu_time_s - old.cpu_time_s) / elapsed_s
        waited = 100.0 * max(sample.run_delay_s - old.run_delay_s, 0.0) / elapsed_s
        if sample.spec.id not in self._booting:
            waited = max(waited - boots_pct, 0.0)
        busy = self._busy.get(sample.spec.id.lower()) if time_s < self._busy_until_s else None
        wanted = used + waited if busy is None else 100.0 * busy * sample.spec.cpu
        # A vCPU cannot want more than a core; QEMU's own threads add little.
        wanted = min(wanted, 100.0 * sample.spec.cpu) if sample.state is VmState.RUNNING else 0.0
        # Demand above the VM's own CPU limit would not be served on any host.
        wanted = min(wanted, sample.spec.limits.cpu_pct or wanted)
        share = self._smoothing if old.time_s > old.born_s else 1.0
        cpu_pct = share * wanted + (1 - share) * old.cpu_pct
        used_pct = share * used + (1 - share) * old.used_pct
        return Demand(cpu_pct, used_pct, *counters, old.born_s)

    def of(self, vm: str, now_s: float) -> tuple[float, float]:
        """(wanted, used) CPU of `vm` in percent of a core."""
        told_pct = self._told_pct.get(vm)
        if told_pct is not None:
            return told_pct, told_pct
        demand = self._demands.get(vm)
        used = demand.used_pct if demand else 0.0
        assumed = self._assumed.get(vm)
        if assumed and now_s < assumed[1]:
            return assumed[0], used
        return (demand.cpu_pct if demand else 0.0), used


class Detector:
    """Overload with hysteresis: `samples_on` readings above `high` x capacity, until one below `low` x it.

    Underload: below `under` x capacity (0: never) for `under_s` without an overload, and not within
    `cooldown_s` of the last overload.
    """

    def __init__(
        self,
        samples_on: int = 3,
        high: float = 1.0,
        low: float = OVERLOAD_END,
        under: float = 0.0,
        under_s: float = 60.0,
        cooldown_s: float = 60.0,
    ) -> None:
        self._samples_on = samples_on
        self._high = high
        self._low = low
        self._under = under
        self._under_s = under_s
        self._cooldown_s = cooldown_s
        self._above = 0
        self._below_since_s: float | None = None
        self._not_under_before_s = 0.0
        self.since_s: float | None = None
        self.memory_over = False

    @property
    def calm(self) -> bool:
        """Whether no overload or underload exists or can begin while the load stays the same."""
        return not self._above and self._below_since_s is None

    def calm_pct(self, capacity: Resources) -> tuple[float, float]:
        """The range of loads in which it stays `calm`."""
        return capacity.cpu_pct * self._under, capacity.cpu_pct * self._high

    def underload(self, load: Resources, capacity: Resources, now_s: float) -> str:
        """The underload in words, "" when there is none; call it after `update`."""
        if self._above:
            self._not_under_before_s = now_s + self._cooldown_s
        if not self._under or self._above or load.cpu_pct >= capacity.cpu_pct * self._under:
            self._below_since_s = None
            return ""
        if self._below_since_s is None:
            self._below_since_s = now_s
        if now_s < max(self._below_since_s + self._under_s, self._not_under_before_s):
            return ""
        return f"CPU demand {load.cpu_pct:.0f} % of {capacity.cpu_pct:.0f} %"

    def underloaded_s(self, now_s: float) -> float:
        return 0.0 if self._below_since_s is None else now_s - self._below_since_s

    @property
    def rising(self) -> bool:
        """Above capacity at the last reading and not at the one before."""
        return self._above == 1 and self.since_s is None

    def update(self, load: Resources, capacity: Resources, now_s: float) -> str:
        """The overload in words, "" when there is none (or not for long enough)."""
        self.memory_over = memory_over = load.memory_mib > capacity.memory_mib
        limit = self._high if self.since_s is None else self._low
        if load.cpu_pct > capacity.cpu_pct * limit or memory_over:
            self._above += 1
        else:
            self._above = 0
            self.since_s = None
        if self._above >= self._samples_on and self.since_s is None:
            self.since_s = now_s
        if self.since_s is None:
            return ""
        if memory_over:
            return f"memory {load.memory_mib:.0f} of {capacity.memory_mib:.0f} MiB"
        return f"CPU demand {load.cpu_pct:.0f} % of {capacity.cpu_pct:.0f} %"
