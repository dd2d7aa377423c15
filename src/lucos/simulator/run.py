"""One run of a scenario with one seed, from the platform to `summary.json`."""

from __future__ import annotations

import atexit
import gc
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec

from lucos.actors.ports import SOLVER
from lucos.actors.simulated.solver import SimulatedSolver
from lucos.common.atomic_files import write_atomically
from lucos.common.errors import InputError, OperationFailed
from lucos.common.memory_usage import peak_rss_mb, use_huge_pages
from lucos.common.tomlfile import to_toml
from lucos.model import Resources
from lucos.resources.host.settings import HostSettings
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.cluster import Invariants, InvariantViolated
from lucos.simulator.invariants.sites import SiteInvariants
from lucos.simulator.invariants.ves import VeInvariants
from lucos.simulator.other_experiments import measure_cloudsim, measure_vjobs
from lucos.simulator.outputs.load_tables import HOSTS, VMS, LoadTables
from lucos.simulator.outputs.metrics import Metrics
from lucos.simulator.outputs.trace import FORMATS, TraceWriter
from lucos.simulator.scenario import Scenario, guests_of, platform_of, settings_of
from lucos.simulator.workload.clients import Clients
from lucos.simulator.workload.faults import FaultPlan
from lucos.simulator.workload.injectors import Driver, stream_of
from lucos.simulator.workload.owners import add_owners
from lucos.simulator.workload.users import add_users

SUMMARY = "summary.json"
SCENARIO = "scenario.toml"
# The summary fields that depend on the machine and its load.
WALL_CLOCK = ("wall_s", "cpu_s", "events_per_s", "speed", "peak_rss_mb")

# The overlay simulated in full needs a while until all nodes know each other.
_SETTLE_S = 120.0
_SLICES = 500
# From this many hosts, a run is bound by memory access.
_MANY_HOSTS = 500

# The garbage collector's allocation threshold. Few objects are in cycles. At Python's default of 700 the
# collector runs constantly, at a cost per event that grows with the number of hosts.
COLLECT_AFTER = 100_000


class Progress(NamedTuple):
    """How far a run is, and what it took so far."""

    simulated_s: float
    duration_s: float
    wall_s: float
    events: int


OnProgress = Callable[[Progress], None]
InvariantsMode = Literal["every-event", "light"]


class ClusterRun:
    """A simulated cluster with its load, faults, invariants and metrics. `to` advances it.

    `luc` is ready: with the full overlay, all hosts have found each other. Times count from `begin_s`. With
    `steered`, hosts also run the trackers that interactive commands need.
    """

    def __init__(
        self, scenario: Scenario, seed: int, *, laws: InvariantsMode = "light", steered: bool = False
    ) -> None:
        self.scenario = scenario
        self.luc = cluster = SimulatedCluster(
            seed,
            platform_of(scenario, seed),
            scheduler=scenario.scheduler,
            overlay=scenario.overlay.fidelity,
            host=HostSettings(
                Resources(),
                period_s=scenario.host.period_s,
                bandwidth_mibps=scenario.host.bandwidth_mibps,
                migration_timeout_s=scenario.host.migration_timeout_s,
                monitor=scenario.monitor,
                notices=True,
            ),
            membership=scenario.overlay.membership,
            fleet=scenario.hypervisor,
            solver=scenario.solver,
            environments=steered or bool(scenario.users.ves or scenario.owners.ves),
            forwarding=not (steered or scenario.users.ves),
            keep_events=False,
            count_bytes=not steered,
        )
        if scenario.overlay.fidelity == "full":
            cluster.settle(_SETTLE_S)
        self._federation = None
        if scenario.owners.ves and len(cluster.cells) > 1:
            from lucos.simulator.federation import Federation  # slow to import

            self._federation = Federation(cluster)
        self.begin_s = cluster.simulation.now_s
        self.invariants = Invariants(cluster, laws)
        self.owners = add_owners(cluster, scenario, seed) if scenario.owners.ves else None
        self.users = add_users(cluster, scenario.users, seed) if scenario.users.ves else None
        self.ve_invariants = VeInvariants(cluster, self.owners, self.invariants.fail) if self.owners else None
        if self.owners:
            SiteInvariants(
                cluster, (s.name for s in cluster.platform.sites if s.autonomous), self.invariants.fail
            )
        for vm in cluster.platform.vms:
            self.invariants.expect(vm.id)
        self.guests = guests_of(scenario, seed)
        names = [guest.name for guest in self.guests]
        self.metrics = Metrics(cluster, scenario.host_sites)
        if self.owners is not None:
            self.metrics.service.asked = self.owners.wants
            self.owners.wishing.append(self.metrics.service.poll)
        self.clients = Clients(cluster, scenario, seed)
        self.clients.begins.append(self._runs)
        self.clients.ends += [self.invariants.forget, self.metrics.service.over]
        self.load_notes: list[str] = []
        self.driver = Driver(
            cluster.simulation,
            cluster.fleet,
            names,
            [guest.size.cpu for guest in self.guests],
            stream_of(scenario, names, seed, self.load_notes),
            self.metrics.load_changes,
        )
        self.driver.wanted_pct |= {vm.id: vm.cpu_pct for vm in cluster.platform.vms}
        self.driver.hears.append(self.metrics.service.want)
        self.clients.wanted_pct = self.driver.wanted_pct
        self.clients.sizes = {guest.name: guest.size for guest in self.guests}
        if scenario.load.kind == "trace":
            self.clients.expect(self.guests)
        self.faults = FaultPlan(cluster, scenario, seed, self.clients)
        self.faults.crashes += [self.invariants.host_crashes, self.metrics.crashes]

    def _runs(self, vm: str) -> None:
        self.invariants.lost.discard(vm)
        self.invariants.expect(vm)

    def to(self, at_s: float) -> None:
        """Run on until `at_s` seconds after the beginning. Raises `OperationFailed` if a policy fails."""
        if self._federation:
            self._federation.to(self.begin_s + at_s)
        else:
            self.luc.simulation.run(self.begin_s + at_s, events_max=2**62)
        self.luc.policies.check()

    def close(self) -> None:
        if self._federation:
            self._federation.close()
        self.luc.policies.close()

    def summary(self) -> dict[str, Any]:
        """The run's measurements so far, after one more check of the invariants."""
        self.invariants.check_vms()
        failures = self.luc.simulation.failures
        measured = self.metrics.summary()
        measured["overlay"] = {"fidelity": self.scenario.overlay.fidelity, **measured["overlay"]}
        solvers = [self.luc.simulation.nodes[name].actor(SOLVER) for name in self.luc.names]
        working = [solver for solver in solvers if isinstance(solver, SimulatedSolver)]
        return {
            "hosts": len(self.luc.names),
            "vms": self.scenario.vm_count + self.scenario.users.ves * self.scenario.users.vms,
            **measured,
            "solver": {
                "calls": sum(solver.calls for solver in working),
                "charged_s": sum(solver.charged_s for solver in working),
            },
            "laws_broken": self.invariants.broken,
            "load_changes": self.driver.changes,
            "load_notes": self.load_notes,
            "clients": dict(sorted(self.clients.counts.items())),
            "owners": self._asked(),
            **({"users": self.users.summary()} if self.users else {}),
            "faults": dict(sorted(self.faults.counts.items())),
            "actors_failed": [f"{node}/{name}: {error!r}" for node, name, error in failures[:20]],
        }

    def _asked(self) -> dict[str, Any]:
        """Counts of the owners' requests, and how long VEs differed from their requested state."""
        if self.owners is None or self.ve_invariants is None:
            return {}
        return {**dict(sorted(self.owners.counts.items())), **self.ve_invariants.summary()}


def run_one(
    scenario: Scenario,
    seed: int,
    out_dir: Path | None = None,
    *,
    progress: OnProgress | None = None,
    laws: InvariantsMode = "light",
) -> dict[str, Any]:
    """Run a scenario and return its summary. `out_dir` gets the scenario, the traces, then the summary.

    The same scenario and seed give the same summary, except for `WALL_CLOCK`. Raises `InputError` for a bad
    load trace, and `OperationFailed` for a violated invariant if `laws` is `every-event`.
    """
    started_s, started_cpu_s = time.perf_counter(), time.process_time()
    scenario = msgspec.structs.replace(scenario, seed=seed)
    if out_dir is not None:
        _prepare(out_dir, scenario)
    match scenario.kind:
        case "luc":
            measured = _run_cluster(scenario, seed, out_dir, progress, laws)
        case "cloudsim":
            measured = measure_cloudsim(scenario.cloudsim, seed)
        case "vjobs":
            measured = measure_vjobs(scenario.vjobs, seed)
    wall_s = time.perf_counter() - started_s
    simulated_s, events = measured["simulated_s"], measured["events"]
    summary = {
        "scenario": scenario.name,
        "strategy": scenario.strategy,
        "seed": seed,
        "hosts": measured["hosts"],
        "vms": measured["vms"],
        "simulated_s": simulated_s,
        "wall_s": wall_s,
        "cpu_s": time.process_time() - started_cpu_s,
        "events": events,
        "events_per_s": None if events is None else events / wall_s,
        "speed": simulated_s / wall_s,
        "peak_rss_mb": peak_rss_mb(),
        **measured,
        "settings": settings_of(scenario),
    }
    if out_dir is not None:
        write_atomically(out_dir / SUMMARY, msgspec.json.format(msgspec.json.encode(summary), indent=2))
    return summary


def _prepare(out_dir: Path, scenario: Scenario) -> None:
    """Create the output folder, remove an earlier run's outputs, and write the effective scenario."""
    try:
        out_dir.mkdir(parents=True, exist_ok=True)
        for old in (SUMMARY, HOSTS, VMS, *(f"events.{form}" for form in FORMATS)):
            (out_dir / old).unlink(missing_ok=True)
        write_atomically(out_dir / SCENARIO, to_toml(settings_of(scenario)).encode())
    except OSError as error:
        raise InputError(
            f"cannot write to {out_dir}: {error.strerror}", hint="choose another -o DIR"
        ) from None


def _export(run: ClusterRun, out_dir: Path, stack: ExitStack) -> None:
    """Start the trace writers, which close with `stack`."""
    scenario = run.scenario
    formats = [form for form in scenario.output.trace if form != "csv"]
    if formats:
        stack.enter_context(TraceWriter(out_dir, run.luc, formats=formats))
    if "csv" in scenario.output.trace:
        cpus = {guest.name: guest.size.cpu for guest in run.guests}
        tables = stack.enter_context(LoadTables(out_dir, run.luc, run.metrics.service, cpus))
        run.driver.hears.append(tables.want)


def _run_cluster(
    scenario: Scenario, seed: int, out_dir: Path | None, progress: OnProgress | None, laws: InvariantsMode
) -> dict[str, Any]:
    started_s, duration_s = time.perf_counter(), scenario.duration_s
    with ExitStack() as stack:
        gc.collect()
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(0)
        run = ClusterRun(scenario, seed, laws=laws)
        stack.callback(run.close)
        if out_dir is not None:
            _export(run, out_dir, stack)
        # The cluster's objects are long-lived, so exclude them from garbage collection.
        gc.freeze()
        gc.set_threshold(COLLECT_AFTER)
        stack.callback(gc.unfreeze)
        if len(run.luc.names) >= _MANY_HOSTS:
            # Python would take seconds at its exit to free the hosts one by one.
            atexit.register(gc.freeze)
        try:
            for n in range(1, _SLICES + 1):
                run.to(duration_s * n / _SLICES)
                if n % 25 == 1 and len(run.luc.names) >= _MANY_HOSTS:
                    use_huge_pages()
                if progress is not None:
                    wall_s, events = time.perf_counter() - started_s, run.luc.simulation.events_processed
                    progress(Progress(duration_s * n / _SLICES, duration_s, wall_s, events))
            return run.summary()
        except InvariantViolated as error:
            words = f"{scenario.name} with seed {seed}: {error}"
            raise OperationFailed(words, hint="luc sim replay shows what led to it") from None
