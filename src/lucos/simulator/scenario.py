"""The TOML tables of a scenario, which describes a simulated run. `inputs` reads the files.

A scenario of kind `luc` runs a whole cluster with the production trackers. The kinds `cloudsim` and `vjobs`
are separate experiments, which share the sweep, the seeds and the summary.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, Literal

import msgspec

from lucos.actors.simulated.solver import SolverCost
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Constraint
from lucos.overlay import MembershipSettings
from lucos.resources.load.violations import MonitorSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator.cloudsim.settings import CloudSimSettings
from lucos.simulator.inputs.fields import AtLeastOne, Count, NotNegative, Percent, Positive, Share, Table
from lucos.simulator.inputs.platform_table import PlatformTable, Site, host_plans, site_plans, sites_of
from lucos.simulator.inputs.rules_table import RulesTable, rules_of, under_rules
from lucos.simulator.inputs.users_table import UsersTable
from lucos.simulator.inputs.vms_table import Guest, Placer, Size, VmsTable, sizes_of
from lucos.simulator.platform import HostPlan, Platform, VmPlan, cells_of
from lucos.simulator.traces.columns import Trace
from lucos.simulator.traces.sample import guests_in
from lucos.simulator.vjobs import VjobsSettings

# The tables that a scenario of each kind has, beside the fields of all.
TABLES: dict[str, tuple[str, ...]] = {
    "luc": (
        "platform",
        "vms",
        "load",
        "arrivals",
        "owners",
        "users",
        "rules",
        "faults",
        "scheduler",
        "overlay",
        "host",
        "monitor",
        "hypervisor",
        "solver",
        "output",
    ),
    "cloudsim": ("cloudsim", "output"),
    "vjobs": ("vjobs", "output"),
}


After = Literal["last", "idle", "repeat"]


class LoadTable(Table, frozen=True):
    """[load]: how the demand of VMs changes, in percent of their virtual CPUs.

    - `gaussian` is one Poisson stream of (VMs / `interval_s`) changes a second, as in VMPlaceS. Each change
      sets a random VM to N(`mean_pct`, `sigma_pct`) within 0..100, rounded to `slots` equal steps.
    - `planetlab` reads a folder or tar with one file per VM, and one sample in percent per `interval_s`.
    - `csv` reads the columns `time_s,vm,cpu_pct`.
    - `constant` holds `mean_pct` from the start.
    - `trace` replays VMs with their own lifetimes, sizes and loads. The seed selects `vms.count` VMs.

    The path `trace` is relative to the scenario's folder or to LUC_DATA. `after` says what a VM does after
    its last sample: keep that load, idle, or repeat its samples.
    """

    kind: Literal["gaussian", "planetlab", "csv", "constant", "trace"] = "gaussian"
    mean_pct: Percent = 60.0
    sigma_pct: NotNegative = 20.0
    slots: AtLeastOne = 10
    interval_s: Positive = 300.0
    trace: str = ""
    after: After = "last"


class ArrivalsTable(Table, frozen=True):
    """[arrivals]: VMs that arrive each `interval_s` and are killed after `lifetime_s`, both means (Poisson).

    A new VM's demand follows `mean_pct` and `sigma_pct` of [load]. At most `tries` hosts are tried: at
    random, or by [vms] `placement` if that is first-fit or best-fit. With an `interval_s` of 0 no VMs arrive.
    With a `lifetime_s` of 0 they stay.
    """

    interval_s: NotNegative = 0.0
    lifetime_s: NotNegative = 0.0
    tries: AtLeastOne = 8


class OwnersTable(Table, frozen=True):
    """[owners]: the VMs of [vms] are in `ves` VEs of equal size, and hosts run the whole agent for them.

    The owner of each has it started within the first `interval_s`. Then each `interval_s` on average the
    owner has it changed (a VM more or less, another rule), suspended and resumed, or stopped and started.
    With `replicated`, each disk has a replica. Autonomous sites get VEs in proportion to their hosts.
    """

    ves: Count = 0
    interval_s: Positive = 600.0
    replicated: bool = True


class Fault(Table, frozen=True):
    """[[faults.at]]: a fault planned for `at_s`. `target` is a host, a site, or a list of hosts.

    The kinds: crash (power off, on again after `duration_s`; 0: never), cut (a network partition), cut-oneway
    (only the targets' outgoing messages are lost), restart (a rolling restart of agents within `duration_s`),
    slow (agents stall for `duration_s`), loss (this `share` of datagrams), heal (ends all cuts and losses). A
    `duration_s` of 0 lasts until heal.
    """

    at_s: NotNegative
    kind: Literal["crash", "cut", "cut-oneway", "restart", "slow", "loss", "heal"]
    target: str | tuple[str, ...] = ()
    duration_s: NotNegative = 0.0
    share: Share = 0.0

    @property
    def targets(self) -> tuple[str, ...]:
        return (self.target,) if isinstance(self.target, str) else self.target


class FaultsTable(Table, frozen=True):
    """[faults]: planned and random faults. A period is the mean time between faults per host; 0: never.

    With `restart_vms`, a crashed host's VMs boot on it again when it is back. `site_cut_period_s` counts per
    site: the site loses its uplink for `site_cut_s`.
    """

    crash_period_s: NotNegative = 0.0
    downtime_s: Positive = 300.0
    cut_period_s: NotNegative = 0.0
    cut_s: Positive = 30.0
    slow_period_s: NotNegative = 0.0
    slow_s: Positive = 5.0
    restart_vms: bool = True
    at: tuple[Fault, ...] = ()
    site_cut_period_s: NotNegative = 0.0
    site_cut_s: Positive = 120.0


class OverlayTable(Table, frozen=True):
    """[overlay]: `full` simulates every ping; `oracle` answers from the platform, with measured delays."""

    fidelity: Literal["full", "oracle"] = "oracle"
    membership: MembershipSettings = MembershipSettings()


class HostTable(Table, frozen=True):
    """[host]: settings of host actors (`resources.host.actor.HostSettings`)."""

    period_s: Positive = 1.0
    bandwidth_mibps: NotNegative = 0.0
    migration_timeout_s: NotNegative = 0.0


class OutputTable(Table, frozen=True):
    """[output]: `trace` names the formats in which all that happens is written, beside the summary.

    csv are tables of the load of each host and VM over time.
    """

    trace: tuple[Literal["jsonl", "parquet", "paje", "csv"], ...] = ()


class Scenario(Table, frozen=True):
    """All settings of a simulated run. `description` is free text."""

    name: str
    kind: Literal["luc", "cloudsim", "vjobs"] = "luc"
    description: str = ""
    duration_s: Positive = 3600.0
    seed: Count = 1
    platform: PlatformTable = PlatformTable()
    vms: VmsTable = VmsTable()
    load: LoadTable = LoadTable()
    arrivals: ArrivalsTable = ArrivalsTable()
    owners: OwnersTable = OwnersTable()
    faults: FaultsTable = FaultsTable()
    scheduler: SchedulerSettings = SchedulerSettings()
    overlay: OverlayTable = OverlayTable()
    host: HostTable = HostTable()
    monitor: MonitorSettings = MonitorSettings()
    hypervisor: FleetSettings = FleetSettings()
    solver: SolverCost = SolverCost()
    output: OutputTable = OutputTable()
    cloudsim: CloudSimSettings = CloudSimSettings()
    vjobs: VjobsSettings = VjobsSettings()
    users: UsersTable = UsersTable()
    rules: RulesTable = RulesTable()

    @property
    def strategy(self) -> str:
        """The name of the scheduling strategy or policy, for any kind of scenario."""
        match self.kind:
            case "cloudsim":
                return self.cloudsim.strategy
            case "vjobs":
                return self.vjobs.queue.policy.policy
            case _:
                return self.scheduler.strategy

    @property
    def sites(self) -> tuple[Site, ...]:
        """The sites, with how many hosts each has."""
        return sites_of(self.platform)

    @property
    def host_sites(self) -> dict[str, str]:
        """The site of each host, from the first site on."""
        return {host.name: host.site for host in host_plans(self.platform)}

    @property
    def has_autonomous_sites(self) -> bool:
        return len(cells_of(site_plans(self.platform), host_plans(self.platform))) > 1

    @property
    def vm_count(self) -> int:
        """How many VMs there are at the beginning, or that owners have at most."""
        if self.vms.kind:
            return sum(kind.number for kind in self.vms.kind)
        return self.vms.count or round(self.vms.per_host * sum(site.hosts for site in self.sites))


def settings_of(scenario: Scenario) -> dict[str, Any]:
    """The tables that concern a scenario as plain values, as summaries and effective scenarios have them."""
    plain: dict[str, Any] = msgspec.to_builtins(scenario)
    concerned = TABLES[scenario.kind]
    if scenario.rules == RulesTable():
        del plain["rules"]
    return {key: value for key, value in plain.items() if key in concerned or not isinstance(value, dict)}


def platform_of(scenario: Scenario, seed: int) -> Platform:
    """The hosts, links and VMs of a scenario of kind `luc` in which `validation.problems` finds nothing."""
    table = scenario.platform
    hosts = tuple(host_plans(table))
    pairs = {tuple(pair.split("/")): rtt_ms for pair, rtt_ms in table.pairs_rtt_ms.items()}
    return Platform(
        site_plans(table),
        hosts,
        tuple(_vms(scenario, hosts, seed)),
        {(a, b): rtt_ms for (a, b), rtt_ms in pairs.items()},
        table.between_rtt_ms,
        table.jitter,
        table.loss,
        rules_of(scenario.rules, hosts),
        table.registry,
    )


def ve_sizes(scenario: Scenario) -> dict[str, int]:
    """The maximum number of VMs of each VE of [owners]."""
    each, more = divmod(scenario.vm_count, scenario.owners.ves)
    return {f"ve{n + 1}": each + (n < more) for n in range(scenario.owners.ves)}


def vm_names(scenario: Scenario) -> list[str]:
    """All VMs that there are at the beginning, or that owners have at most."""
    if not scenario.owners.ves:
        return [f"sim.vm{n + 1}" for n in range(scenario.vm_count)]
    return [f"{ve}.vm{n + 1}" for ve, size in ve_sizes(scenario).items() for n in range(size)]


def _vms(scenario: Scenario, hosts: Sequence[HostPlan], seed: int) -> Iterator[VmPlan]:
    """The VMs that run from the beginning: those of VEs are started by their owners."""
    if scenario.owners.ves:
        return
    table, guests = scenario.vms, [guest for guest in guests_of(scenario, seed) if guest.start_s <= 0]
    names, sizes = [guest.name for guest in guests], [guest.size for guest in guests]
    bound: dict[str, tuple[Constraint, ...]] = {}
    for rule in table.rules:
        for first in range(0, rule.size * rule.count, rule.size):
            vms = tuple(names[first : first + rule.size])
            for vm in vms:
                bound[vm] = (*bound.get(vm, ()), Constraint(rule.rule, vms))
    constant = scenario.load.kind == "constant"
    for name, size, host in zip(names, sizes, first_hosts(scenario, sizes, hosts, seed), strict=True):
        if host is not None:
            cpu_pct = (scenario.load.mean_pct if constant else table.cpu_pct) * size.cpu
            rules = bound.get(name, ())
            yield VmPlan(
                name, hosts[host].name, size.memory_mib, size.cpus, cpu_pct, size.dirty_intensity, rules
            )


def guests_of(scenario: Scenario, seed: int) -> list[Guest]:
    """All VMs of a run, except those of [arrivals]. Owners start their VMs themselves."""
    sizes = sizes_of(scenario.vms, scenario.vm_count)
    if scenario.load.kind == "trace":
        trace = Trace(Path(scenario.load.trace))
        guests = guests_in(trace, scenario.vm_count, scenario.duration_s, seed)
        if scenario.vms.kind:
            return [guest._replace(size=size) for guest, size in zip(guests, sizes, strict=True)]
        dirty = scenario.vms.dirty_intensity
        return [guest._replace(size=guest.size._replace(dirty_intensity=dirty)) for guest in guests]
    return [Guest(name, size) for name, size in zip(vm_names(scenario), sizes, strict=True)]


def first_hosts(
    scenario: Scenario, sizes: Sequence[Size], hosts: Sequence[HostPlan], seed: int
) -> Iterator[int | None]:
    """The number of the host on which each VM begins; None for one that fits on none."""
    smallest_mib = min((size.memory_mib for size in sizes), default=1)
    hosts = under_rules(hosts, rules_of(scenario.rules, hosts), "sim")
    placer = Placer(scenario.vms, hosts, Random(f"{seed}/placement"), smallest_mib)
    return map(placer.place, sizes)
