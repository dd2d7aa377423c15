"""Load history in ring buffers of fixed size."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from lucos.api.overview import LoadSeries
from lucos.common.recent import put_recent
from lucos.model import VmSpec
from lucos.resources.host.snapshots import LastSample
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import holding

SUBJECTS_MAX = 1024
OF_HOST = ""
# The number of the step, how many samples it has, and their mean.
_SLOT = struct.Struct("<IH5f")

Steps = list[tuple[float, ...]]


class Load(NamedTuple):
    cpu_demand_pct: float
    cpu_used_pct: float
    cpu_capacity_pct: float
    memory_used_mib: float
    memory_capacity_mib: float


class Span(NamedTuple):
    step_s: int
    steps: int
    first_slot: int

    def until(self, time_s: float) -> range:
        last = int(time_s // self.step_s)
        return range(last - self.steps + 1, last + 1)

    def offset(self, step: int) -> int:
        return (self.first_slot + step % self.steps) * _SLOT.size


SPANS = {"hour": Span(15, 240, 0), "day": Span(600, 144, 240), "week": Span(3600, 168, 384)}
RINGS_BYTES = sum(span.steps for span in SPANS.values()) * _SLOT.size


class History:
    """Ring buffers per VM or host. When full, it evicts the least recently updated subject."""

    def __init__(self, rings: dict[str, bytearray] | None = None) -> None:
        self.rings = {name: each for name, each in (rings or {}).items() if len(each) == RINGS_BYTES}

    def add(self, subject: str, time_s: float, load: Load) -> None:
        rings = self.rings.get(subject, bytearray(RINGS_BYTES))
        put_recent(self.rings, subject, rings, SUBJECTS_MAX)
        for span in SPANS.values():
            step = span.until(time_s)[-1]
            held, count, *means = _SLOT.unpack_from(rings, span.offset(step))
            count = min(count, 0xFFFE) if held == step else 0
            means = [(mean * count + value) / (count + 1) for mean, value in zip(means, load, strict=True)]
            _SLOT.pack_into(rings, span.offset(step), step, count + 1, *means)

    def add_sample(self, time_s: float, sample: LastSample, *, vms: bool = True) -> None:
        self.add(OF_HOST, time_s, load_of([sample.snapshot]))
        if not vms:
            return
        used_mib = {vm.spec.id: vm.memory_used_mib for vm in sample.vms}
        for view in sample.snapshot.vms[: SUBJECTS_MAX - 1]:
            spec, demand = view.instance.spec, view.instance.demand
            load = Load(demand.cpu_pct, view.cpu_used_pct, 100 * spec.cpu, used_mib[spec.id], spec.memory_mib)
            self.add(subject_of(spec), time_s, load)

    def read(self, subject: str, span_name: str, until_s: float) -> Steps:
        rings, span = self.rings.get(subject), SPANS.get(span_name)
        if not (rings and span):
            return []
        slots = ((step, _SLOT.unpack_from(rings, span.offset(step))) for step in span.until(until_s))
        return [slot[2:] if slot[0] == step and slot[1] else () for step, slot in slots]


def subject_of(vm: VmSpec) -> str:
    """A VM's history key. The UUID distinguishes it from a later VM of the same name."""
    return f"{vm.id} {vm.uuid}"


def load_of(hosts: Sequence[Snapshot]) -> Load:
    held = [holding(host.instances) for host in hosts]
    return Load(
        sum(each.cpu_pct for each in held),
        sum(view.cpu_used_pct for host in hosts for view in host.vms),
        sum(host.node.capacity.cpu_pct for host in hosts),
        sum(each.memory_mib for each in held),
        sum(host.node.capacity.memory_mib for host in hosts),
    )


def series_of(
    parts: Iterable[Steps], span: Span, until_s: float, combine: Callable[[Sequence[float]], float]
) -> LoadSeries:
    """Combine the partial histories from several hosts into one series."""
    parts = [part for part in parts if len(part) == span.steps]
    width = len(Load._fields)
    steps = [[part[i] for part in parts if len(part[i]) == width] for i in range(span.steps)]
    columns = (
        [round(combine([load[column] for load in loads]), 1) if loads else None for loads in steps]
        for column in range(width)
    )
    return LoadSeries(span.until(until_s)[0] * span.step_s, span.step_s, *columns)
