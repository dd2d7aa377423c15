"""Fits the simulated hypervisor to the migrations and boots of real runs.

A prediction repeats the batch in the simulated fleet itself. Errors are cross-validated: each combination of
the sweep is predicted by a fit that saw none of its runs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import msgspec
import numpy as np

from lucos.actors.ports import Perform, Performed
from lucos.actors.simulated import Simulation
from lucos.common.errors import InputError
from lucos.experiments.file import label_of
from lucos.experiments.results import Batch, Guest, Results
from lucos.experiments.testbeds import Simulator
from lucos.hypervisors.simulated.fleet import SimulatedFleet
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Boot, Migrate, Resources, VmSpec
from lucos.model.vm.workload import parse_workload

FOLDS = 4
_START = {
    "migration": {
        "setup_s": 0.5,
        "setup_cpu_s": 0.5,
        "copy_mibps": 200.0,
        "used_base_mib": 64.0,
        "used_share": 0.1,
        "dirty_set_mib": 16.0,
        "disk_dirty_share": 0.5,
        "write_cpu_pct": 5.0,
        "compression_ratio": 2.0,
    },
    "boot": {"boot_s": 1.0, "boot_cpu_s": 2.0},
}
_ROUNDS = 15
_STEP = 0.05  # wide, as durations jump with the number of rounds
_PULL = 0.03  # regularisation towards the initial values, for terms that the runs do not determine
_LIMIT_S = 86400.0
_UNLIMITED_MIBPS = 100_000.0


class Errors(msgspec.Struct, frozen=True):
    """Quantiles of |predicted - real| / real, in percent. `unfitted_pct` is the default model's median."""

    cases: str
    count: int
    median_pct: float
    p90_pct: float
    worst_pct: float
    unfitted_pct: float


class Fit(msgspec.Struct, frozen=True):
    """`hypervisor` is fitted to all runs; `held_out` are errors on runs that the fit did not see."""

    hypervisor: dict[str, float]
    held_out: list[Errors]


def fit(*results: Results) -> Fit:
    """Fit the simulator's migration and boot model to real results.

    Raises `InputError` for simulated results, or unless two combinations have migrations or boots.
    """
    for each in results:
        if each.heading.testbed == Simulator.title:
            raise InputError(
                f"{each.directory} has results of the simulator, which say nothing about real guests",
                hint="luc experiment run FILE without --simulated makes results to fit to",
            )
    found = Fit({}, [])
    for kind in _START:
        by_combination: dict[tuple[str, str], list[Batch]] = {}
        for each in results:
            for run in each.runs:
                batches = by_combination.setdefault((each.heading.about.name, label_of(run.keys)), [])
                batches += [batch for batch in run.batches if batch.kind == kind]
        groups = list(filter(None, by_combination.values()))
        # Boots under equal contention cannot separate constant time from CPU work.
        crowds = {(len(b.guests), b.hosts.count, b.hosts.cpus) for group in groups for b in group}
        if len(groups) > 1 and (kind != "boot" or len(crowds) > 1):
            found.hypervisor.update(_fitted([batch for group in groups for batch in group]))
            found.held_out.extend(_cross_validated(groups))
    if not found.held_out:
        raise InputError(
            "a fit needs two combinations with migrations or boots: one to fit, one to check",
            hint="run an experiment with [hosts], [sweep] and a migrate step",
        )
    return found


def predicted_s(batch: Batch, terms: dict[str, Any]) -> list[float]:
    """The model's `durations_s`. A migration that fails in the model counts with the time until then."""
    simulation, hosts = Simulation(1), batch.hosts
    fleet = SimulatedFleet(simulation, FleetSettings(**terms))
    for name in dict.fromkeys(name for guest in batch.guests for name in (guest.host, guest.to) if name):
        available = Resources(100.0 * hosts.cpus, hosts.memory_mib)
        fleet.add_host(name, available, link_mibps=hosts.link_mibps or _UNLIMITED_MIBPS)
    ended_s: dict[str, float] = {}
    timed: dict[str, Guest] = {}

    def end(vm: str, _: Performed | None = None) -> None:
        ended_s.setdefault(vm, simulation.now_s)

    def all_ended() -> bool:
        for vm, guest in timed.items() if batch.kind == "boot" else ():
            if fleet.answers(guest.host, vm):
                end(vm)
        return len(ended_s) == len(timed)

    for n, guest in enumerate(batch.guests):
        vm = f"fit.vm{n}"
        spec = VmSpec(vm, "fit", "mini", 1, guest.memory_mib, guest.workload)
        if guest.duration_s:
            timed[vm] = guest
        if batch.kind == "boot":
            fleet.perform(guest.host, Perform(n, Boot(vm, guest.host), spec), lambda _: None)
            continue
        fleet.place(spec, guest.host)
        if guest.duration_s:
            order = Perform(
                n, Migrate(vm, guest.host, guest.to), timeout_s=_LIMIT_S, post_copy=hosts.post_copy
            )
            fleet.perform(guest.host, order, partial(end, vm))
    simulation.run(_LIMIT_S, stop=all_ended)
    return [ended_s.get(vm, _LIMIT_S) for vm in timed]


def _fitted(batches: Sequence[Batch]) -> dict[str, float]:
    """Least squares of log(predicted / real) by Levenberg-Marquardt, over the logarithms of the terms."""
    start = dict(_START[batches[0].kind])
    moved = [parse_workload(guest.workload) for batch in batches for guest in batch.guests if guest.to]
    if not any(workload.dirty_mib_per_s for workload in moved):
        start.pop("dirty_set_mib", None)
    if not any(workload.disk_mib_per_s for workload in moved):
        start.pop("disk_dirty_share", None)
    if not start.keys() & {"dirty_set_mib", "disk_dirty_share"}:
        start.pop("write_cpu_pct", None)
    real = np.log([duration_s for batch in batches for duration_s in batch.durations_s])

    def terms(at: Any) -> dict[str, float]:
        return {name: float(f"{start[name] * np.exp(x):.4g}") for name, x in zip(start, at, strict=True)}

    def residuals(at: Any) -> Any:
        chosen = terms(at)
        model = np.log([duration_s for batch in batches for duration_s in predicted_s(batch, chosen)])
        return np.concatenate((model - real, _PULL * at))

    at, unit = np.zeros(len(start)), np.eye(len(start))
    now = residuals(at)
    for _ in range(_ROUNDS):
        slopes = np.array([(residuals(at + _STEP * axis) - now) / _STEP for axis in unit])
        for damping in (0.001, 0.03, 1.0, 30.0):
            step = np.clip(np.linalg.solve(slopes @ slopes.T + damping * unit, -slopes @ now), -1.0, 1.0)
            then = residuals(at + step)
            if then @ then < 0.995 * (now @ now):
                at, now = at + step, then
                break
        else:
            break
    return terms(at)


def _cross_validated(groups: Sequence[Sequence[Batch]]) -> list[Errors]:
    errors: dict[str, list[tuple[float, float]]] = {}
    folds = min(FOLDS, len(groups))
    for fold in range(folds):
        terms = _fitted([batch for n, group in enumerate(groups) if n % folds != fold for batch in group])
        for batch in (batch for group in groups[fold::folds] for batch in group):
            timed = [guest for guest in batch.guests if guest.duration_s]
            for guest, new_s, old_s in zip(
                timed, predicted_s(batch, terms), predicted_s(batch, {}), strict=True
            ):
                for case in _cases(batch, guest):
                    errors.setdefault(case, []).append((new_s / guest.duration_s, old_s / guest.duration_s))
    rows = []
    for case, ratios in sorted(errors.items()):
        new, old = 100 * np.abs(np.array(ratios).T - 1)
        p90 = np.quantile(new, 0.9, method="inverted_cdf")
        rows.append(Errors(case, len(new), *map(float, (np.median(new), p90, new.max(), np.median(old)))))
    return rows


def _cases(batch: Batch, guest: Guest) -> Iterator[str]:
    yield f"{batch.kind}s"
    if batch.kind == "migration":
        yield f"migrations, {len(batch.durations_s)} at once"
        workload = parse_workload(guest.workload)
        if batch.hosts.post_copy:
            yield "migrations, post-copy allowed"
        if workload.dirty_mib_per_s:
            yield "migrations, memory writes"
        if workload.disk_mib_per_s:
            yield "migrations, disk writes"
        if any(parse_workload(other.workload).cpu_pct for other in batch.guests):
            yield "migrations, busy hosts"
