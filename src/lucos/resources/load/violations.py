"""Detects violations: an overload, a broken rule, a drain, or a VM that a plan left suspended.

It saves the state that must outlive the agent: drain, standby, and the VMs that plans have suspended.
"""

from __future__ import annotations

from collections.abc import Container
from math import inf

import msgspec

from lucos.actors import World
from lucos.common.plain import counted
from lucos.model import Instance, Resources, VmState
from lucos.model.events import EventKind
from lucos.model.migration_cost import move_cost
from lucos.networks.messages import PORTS, StandBack
from lucos.resources.host.inventory import Inventory
from lucos.resources.load.anchors import OverloadClock, deferred, why_anchored
from lucos.resources.load.demand import OVERLOAD_END, Detector
from lucos.resources.load.prediction import PredictionSettings, make_predictor
from lucos.resources.messages import SCHEDULER, Relief, Rising, Underload, Violation

# How long a plan may leave a VM suspended before the host asks for help.
PARKED_S_MAX = 60.0


class MonitorSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[monitor]: when a host is overloaded or underloaded.

    `samples_on`: number of consecutive readings above the host's capacity that start an overload.
    `overload_end`: an overload ends below this share of the capacity.
    `underload`: a host is underloaded below this share of its capacity; 0: never.
    `underload_s`: the minimum duration of an underload.
    `cooldown_s`: time after an overload in which a host does not count as underloaded.
    `ahead_s`: forecast horizon; the forecast counts if it exceeds the current load. 0: no forecast.
    `prediction`: how loads are forecast.
    """

    samples_on: int = 3
    overload_end: float = OVERLOAD_END
    underload: float = 0.0
    underload_s: float = 60.0
    cooldown_s: float = 60.0
    ahead_s: float = 0.0
    prediction: PredictionSettings = PredictionSettings(half_life_s=30.0, trend_half_life_s=60.0)


class Monitor:
    """Checks the inventory. It informs the scheduler each time, and emits an event at each change."""

    def __init__(self, world: World, inventory: Inventory, settings: MonitorSettings) -> None:
        self._world = world
        self._inventory = inventory
        self._detector = Detector(
            settings.samples_on,
            low=settings.overload_end,
            under=settings.underload,
            under_s=settings.underload_s,
            cooldown_s=settings.cooldown_s,
        )
        self._ahead_s = settings.ahead_s
        self._predictor = make_predictor(settings.prediction)
        self._underload = settings.underload
        self._since_s = 0.0
        self._clock = OverloadClock()
        self._deferred = False
        self.violation = ""
        self.quiet = False  # the scheduler knows of the CPU overload, and needs no reminder yet
        self._closing = self._drained = False
        marks, *parked = (world.load() or b"").decode().split("\n")
        self.parked = dict.fromkeys(filter(None, parked), world.now_s())
        self._mark(draining="draining" in marks, online="standby" not in marks)

    def poll(self, busy: Container[str], granted: bool) -> None:
        """Check for violations. VMs in `busy` have an action under way; `granted`: a plan runs here."""
        now_s, world, inventory = self._world.now_s(), self._world, self._inventory
        ruled = inventory.ruled
        load = self._expected(inventory.load(now_s), now_s)
        capacity = inventory.capacity() if ruled else inventory.node.capacity
        reason = overload = self._detector.update(load, capacity, now_s)
        spare = self._detector.underload(load, capacity, now_s)
        if ruled and self._detector.rising:
            world.send(SCHEDULER, Rising())
        draining = inventory.node.draining and not self._closing and bool(inventory.here())
        measured = bool(overload) and not draining and not self._detector.memory_over
        overloaded_s = self._clock.update(now_s, overloaded=bool(overload))
        inventory.overloaded_s = inf if self._detector.memory_over else overloaded_s
        waits = False
        if measured and (vms := self._with_anchors()):
            reason = "; ".join(filter(None, (overload, why_anchored(vms))))
            waits = deferred(vms, capacity.cpu_pct)
        if draining:
            reason = f"draining with {counted(len(inventory.here()), 'VM')}"
        elif waits or not reason:
            other = inventory.broken_rule(now_s) if ruled else ""
            if other := other or ("" if granted else self._left_asleep(busy)):
                reason, measured, waits = other, False, False
        if reason and not self.violation:
            self._since_s = now_s
            world.emit(EventKind.VIOLATION_START, world.node, reason)
        elif self.violation and not reason:
            lasted_s = now_s - self._since_s
            text = f"over after {lasted_s:.1f} s ({self.violation})"
            world.emit(EventKind.VIOLATION_END, world.node, text, duration_s=lasted_s)
        if waits and not self._deferred:
            world.emit(EventKind.VIOLATION_DEFERRED, world.node, reason)
        self._deferred = waits
        self.quiet &= measured
        if reason:
            if not (self.quiet or waits):
                world.send(SCHEDULER, Violation(reason, self._since_s, measured, draining))
        elif self.violation:
            world.send(SCHEDULER, Relief())
        elif spare and not granted and inventory.here() and self._worth_emptying():
            world.send(SCHEDULER, Underload(spare))
        self.violation = reason

    def _with_anchors(self) -> list[Instance]:
        """All VMs here, or none if their disks are small and the host has no devices."""
        inventory, now_s = self._inventory, self._world.now_s()
        anchors = inventory.drive.has_large or inventory.node.counted
        return [inventory.instance(s, now_s) for s in inventory.here()] if anchors else []

    def _worth_emptying(self) -> bool:
        if any(sample.spec.near_to or sample.spec.devices for sample in self._inventory.here()):
            return False
        lasted_s = self._detector.underloaded_s(self._world.now_s())
        return all(move_cost(vm).worth_after_s <= lasted_s for vm in self._with_anchors())

    def _expected(self, load: Resources, now_s: float) -> Resources:
        """The current load, or the forecast if that is higher. Snapshots then show the forecast too."""
        if not self._ahead_s:
            return load
        self._predictor.update(now_s, load.cpu_pct)
        forecast = self._predictor.predict(self._ahead_s)
        expected_pct = max(load.cpu_pct, forecast.value + forecast.margin)
        self._inventory.outlook = expected_pct / load.cpu_pct if load.cpu_pct else 1.0
        return Resources(expected_pct, load.memory_mib)

    @property
    def calm(self) -> bool:
        """Whether there is no violation, and none can start while the load stays the same."""
        return not (self.violation or self.parked or self._ahead_s) and self._detector.calm

    @property
    def steady(self) -> bool:
        """Whether the host is overloaded, and stays so while the load stays the same."""
        return self._detector.since_s is not None and not (self._ahead_s or self._underload)

    @property
    def calm_pct(self) -> tuple[float, float] | None:
        """The range of loads in which the verdict stays the same; None if any change can matter."""
        if not self.calm or self._inventory.ruled:
            return None
        return self._detector.calm_pct(self._inventory.node.capacity)

    def _left_asleep(self, busy: Container[str]) -> str:
        """The violation text for a VM that a plan suspended over `PARKED_S_MAX` ago; else ""."""
        if not self.parked:
            return ""
        for sample in self._inventory.samples():
            vm = sample.spec.id
            asleep_s = self._world.now_s() - self.parked.get(vm, inf)
            if sample.state is VmState.SLEEPING and vm not in busy and asleep_s > PARKED_S_MAX:
                return f"{vm} was suspended to free capacity and must be resumed"
        return ""

    def drain(self, draining: bool) -> None:
        self._mark(draining=draining)
        self._save()

    def close(self) -> None:
        """Refuse new VMs while the host shuts down. This drain is not saved, so it ends with the agent."""
        if not self._closing:
            self._closing, self._drained = True, self._inventory.node.draining
        self._mark(draining=True)

    def switch(self, online: bool) -> None:
        """The host was woken, or went into standby."""
        self._mark(online=online)
        self._save()

    def park(self, vm: str, parked: bool) -> None:
        """Record whether a plan has left the VM suspended."""
        if parked and vm not in self.parked:
            self.parked[vm] = self._world.now_s()
            self._save()
        elif not parked and self.parked.pop(vm, None) is not None:
            self._save()

    def _mark(self, **marks: bool) -> None:
        before = self._inventory.node
        self._inventory.node = node = msgspec.structs.replace(before, **marks)
        if node.draining != before.draining:
            self._world.send(PORTS, StandBack(node.draining))

    def _save(self) -> None:
        node = self._inventory.node
        draining = self._drained if self._closing else node.draining
        first = " ".join((["draining"] if draining else []) + ([] if node.online else ["standby"]))
        self._world.save("\n".join((first, *sorted(self.parked))).encode())
