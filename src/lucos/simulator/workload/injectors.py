"""Load injection for a simulated cluster: streams of changes in the VMs' CPU demand.

A stream is an iterator of `Changes` in time order. It is generated chunk by chunk from the seed alone, so all
strategies get the same load. A `Driver` feeds it to the fleet with one pending event at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

import numpy as np

# Imported eagerly: an interrupt during this import would be lost in native code.
from numpy.random import Generator, default_rng
from numpy.typing import NDArray

from lucos.actors.simulated import Simulation
from lucos.hypervisors.simulated.adapter import SimulatedFleet
from lucos.simulator.inputs.vms_table import VmsTable
from lucos.simulator.scenario import LoadTable, Scenario
from lucos.simulator.traces.columns import Trace
from lucos.simulator.traces.sample import drawn
from lucos.simulator.workload.recorded_loads import Changes, Stream, from_csv, planetlab, read_planetlab
from lucos.simulator.workload.trace_gaps import fill, trace_loads

__all__ = ["Changes", "Driver", "Stream", "from_csv", "gaussian", "planetlab", "read_planetlab", "stream_of"]

_CHUNK = 4096


def stream_of(scenario: Scenario, names: Sequence[str], seed: int, notes: list[str] | None = None) -> Stream:
    """The changes of a scenario's load for the VMs `names`; raises `InputError` for a bad trace.

    What the run leaves out of a trace, and what it adds, is in `notes` with the first change.
    """
    load, until_s = scenario.load, scenario.duration_s
    notes = [] if notes is None else notes
    if load.after != "last" and load.kind in ("gaussian", "constant"):
        notes.append(f"a load of kind {load.kind} never ends: load.after has no effect")
    match load.kind:
        case "gaussian" if names:
            return gaussian(load, len(names), seed, until_s)
        case "planetlab" | "csv":
            if scenario.arrivals.interval_s:
                wanted = f"{load.mean_pct:g} ± {load.sigma_pct:g} %"
                notes.append(
                    f"VMs that arrive are not in the trace: they want load.mean_pct ± sigma_pct, {wanted}"
                )
            return _recorded(load, names, until_s, notes)
        case "trace":
            trace = Trace(Path(load.trace))
            notes += [f"left out of the trace: {note}" for note in trace.notes]
            table, usual = scenario.vms, VmsTable()
            if not table.kind and (table.cpu, table.memory_mib) != (usual.cpu, usual.memory_mib):
                notes.append("VMs have the sizes of the trace: vms.cpu and vms.memory_mib have no effect")
            return trace_loads(trace, drawn(trace, len(names), until_s, seed), until_s, load.after, notes)
        case _:
            return iter(())


def _recorded(load: LoadTable, names: Sequence[str], until_s: float, notes: list[str]) -> Stream:
    path = Path(load.trace)
    if load.kind == "planetlab":
        yield from planetlab(path, load.interval_s, len(names), until_s, notes, load.after)
    else:
        for changes in from_csv(path, names, until_s, notes, whole=True):
            yield from fill(changes, len(names), until_s, load.after, notes)


def demands(load: LoadTable, random: Generator, count: int) -> NDArray[np.float64]:
    """`count` demands in percent: Gaussian within 0..100, rounded to a slot of the load, or all the same."""
    if load.kind == "constant":
        return np.full(count, load.mean_pct)
    slot_pct = 100.0 / load.slots
    drawn = np.clip(random.normal(load.mean_pct, load.sigma_pct, count), 0.0, 100.0)
    return np.rint(drawn / slot_pct) * slot_pct


def generator(seed: int, what: str) -> Generator:
    """The random numbers of one purpose, independent of all others."""
    return default_rng(Random(f"{seed}/{what}").getrandbits(128))


def gaussian(load: LoadTable, vms: int, seed: int, until_s: float) -> Stream:
    """One Poisson stream of vms / `interval_s` changes a second, each of a uniform VM. Source: VMPlaceS."""
    random, begin_s = generator(seed, "load"), 0.0
    while begin_s < until_s:
        times_s = begin_s + np.cumsum(random.exponential(load.interval_s / vms, _CHUNK))
        begin_s = float(times_s[-1])
        kept = int(np.searchsorted(times_s, until_s))
        which, values_pct = random.integers(vms, size=_CHUNK), demands(load, random, _CHUNK)
        yield Changes(times_s[:kept], which[:kept], values_pct[:kept])


class Driver:
    """Applies a stream's demands to the VMs `names` in `fleet`, with times counted from now.

    `cpus` has each VM's virtual CPUs. `around` is called with True before and False after each batch of
    changes, so that an observer can distinguish them from the effects of migrations. `wanted_pct` is each
    VM's last demand, whether it runs or not. `hears` are called with the changes of each instant.
    """

    def __init__(
        self,
        simulation: Simulation,
        fleet: SimulatedFleet,
        names: Sequence[str],
        cpus: Sequence[float],
        stream: Stream,
        around: Callable[[bool], None],
    ) -> None:
        self.changes = 0
        self.wanted_pct: dict[str, float] = {}
        self.hears: list[Callable[[dict[str, float]], None]] = []
        self._fleet = fleet
        self.names = names
        self._cpus = np.array(cpus, float)
        self._around = around
        self._begin_s = simulation.now_s
        simulation.follow(self._changes(stream))

    def _changes(self, stream: Stream) -> Iterator[float]:
        """Yields each instant, then makes its changes. A VM's last one counts."""
        at_s, wanted_pct, count = 0.0, dict[str, float](), 0
        for chunk in stream:
            times_s = (chunk.times_s + self._begin_s).tolist()
            vms = [self.names[vm] for vm in chunk.vms.tolist()]
            values_pct = (chunk.values_pct * self._cpus[chunk.vms]).tolist()
            for time_s, vm, value_pct in zip(times_s, vms, values_pct, strict=True):
                if count and time_s > at_s:
                    yield at_s
                    self._change(wanted_pct, count)
                    wanted_pct, count = {}, 0
                at_s, wanted_pct[vm] = time_s, value_pct
                count += 1
        if count:
            yield at_s
            self._change(wanted_pct, count)

    def _change(self, wanted_pct: dict[str, float], count: int) -> None:
        """Make all changes of this instant, as one."""
        self.changes += count
        self.wanted_pct |= wanted_pct
        self._around(True)
        if count == 1:
            (vm,) = wanted_pct
            self._fleet.set_demand(vm, wanted_pct[vm])
        else:
            self._fleet.set_demands(wanted_pct.items())
        self._around(False)
        for hear in self.hears:
            hear(wanted_pct)
