"""One day of the experiment under one strategy."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np

from lucos.common.errors import InputError
from lucos.resources.schedulers.consolidation import ConsolidationSettings, Consolidator, HostRoom, VmLoad
from lucos.simulator.cloudsim.accounting import Account, Move
from lucos.simulator.cloudsim.datacenter import (
    DAY_S,
    OFFSET_S,
    STEP_S,
    Datacenter,
    Floats,
    make_datacenter,
)
from lucos.simulator.cloudsim.rivals import LrMmt, ThrMmt, first_fit, least_power
from lucos.simulator.cloudsim.settings import CloudSimSettings
from lucos.simulator.workload.injectors import generator, read_planetlab

_J_PER_KWH = 3.6e6

SAMPLES = round(DAY_S / STEP_S)

# An informal fit to 2011-03-03: means are lognormal, and VMs with smaller means vary more.
_LOG_MEAN_PCT, _LOG_MEAN_SPREAD = 1.93, 1.09
_MEAN_PCT_RANGE = (0.5, 90.0)
_WILD, _WILD_EXPONENT, _WILD_SPREAD = 1.65, -0.45, 0.5
# The share of a VM's variance that is slow (hours); the rest is fresh at every sample.
PLANETLAB_SLOW_SHARE = 0.12
_SLOW_SAMPLES = 50.0


class CloudSimResult(msgspec.Struct, frozen=True):
    """What CloudSim prints at the end of a day; and of each step its end, hosts in use, energy, migrations.

    `unserved_percent` is the share of the MIPS requested that VMs did not get, for whatever reason.
    """

    strategy: str
    hosts: int
    vms: int
    simulated_s: float
    energy_kwh: float
    migrations: int
    slav_percent: float
    otf_percent: float
    pdm_percent: float
    unserved_percent: float
    step_s: tuple[float, ...]
    step_hosts: tuple[int, ...]
    step_kwh: tuple[float, ...]
    step_migrations: tuple[int, ...]


class Consolidate:
    """Runs the consolidator on the data that CloudSim's policies get. RAM is ignored, as in CloudSim."""

    def __init__(self, centre: Datacenter, settings: ConsolidationSettings) -> None:
        columns = (centre.host_mips.tolist(), centre.core_mips.tolist(), centre.watts.tolist())
        self._hosts = [
            HostRoom(str(host), mips, watts=tuple(watts), vm_cpu_max=core_mips)
            for host, (mips, core_mips, watts) in enumerate(zip(*columns, strict=True))
        ]
        self._vm_mips = centre.vm_mips.tolist()
        self._consolidator = Consolidator(settings)

    def decide(self, account: Account) -> list[Move]:
        wanted = account.requested.tolist()
        vms = [
            VmLoad(str(vm), str(host), wanted[vm], self._vm_mips[vm])
            for host, vms in enumerate(account.vms_of)
            for vm in vms
        ]
        moves = self._consolidator.decide(account.time_s, self._hosts, vms)
        return [(int(move.vm), int(move.destination)) for move in moves]


def _policy(settings: CloudSimSettings, centre: Datacenter) -> ThrMmt | LrMmt | Consolidate | None:
    match settings.strategy:
        case "dvfs":
            return None  # no VM moves, and hosts without VMs are off
        case "thr-mmt":
            return ThrMmt(settings.threshold)
        case "lr-mmt":
            return LrMmt(settings.safety)
        case "consolidate":
            return Consolidate(centre, settings.consolidation)


# A day of load: PlanetLab's, or one drawn with its statistics.
def read_day(path: Path) -> Floats:
    """Read a day as [V, SAMPLES] CPU in 0..1, ordered by file name. Raises `InputError` if too short."""
    load = read_planetlab(path) / 100
    if load.shape[1] < SAMPLES:
        words = f"the trace has {load.shape[1]} samples a VM, a day has {SAMPLES}"
        raise InputError(words, file=str(path), hint=f"give one sample for each {STEP_S:g} s")
    return load[:, :SAMPLES]


def synthetic_day(vms: int, seed: int, slow_share: float = PLANETLAB_SLOW_SHARE) -> Floats:
    """[vms, SAMPLES] CPU in 0..1 with the statistics of PlanetLab's 2011-03-03, in whole percent.

    Lognormal means; gamma noise whose relative size falls with the mean; a drift that takes `slow_share` of
    its variance. Rounding to whole percent makes small VMs idle at times, as in the original.
    """
    random = generator(seed, "cloudsim")
    mean_pct = np.exp(random.normal(_LOG_MEAN_PCT, _LOG_MEAN_SPREAD, (vms, 1))).clip(*_MEAN_PCT_RANGE)
    wildness = _WILD * mean_pct**_WILD_EXPONENT * np.exp(random.normal(0, _WILD_SPREAD, (vms, 1)))
    drift = np.empty((vms, SAMPLES))
    keep = np.exp(-1 / _SLOW_SAMPLES)
    drift[:, 0] = random.normal(size=vms)
    for n, fresh in enumerate(random.normal(0, np.sqrt(1 - keep**2), (SAMPLES - 1, vms)), 1):
        drift[:, n] = keep * drift[:, n - 1] + fresh
    slow = np.sqrt(slow_share) * wildness
    around_pct = mean_pct * np.exp(slow * drift - slow**2 / 2)
    shape = 1 / (wildness**2 * (1 - slow_share))
    load_pct: Floats = np.round(random.gamma(shape, around_pct / shape)).clip(0, 100)
    return load_pct / 100


def run_cloudsim(settings: CloudSimSettings, seed: int = 1) -> CloudSimResult:
    """Run the day; raises `InputError` for a bad trace, and for VMs that do not fit in the hosts."""
    load = read_day(Path(settings.trace)) if settings.trace else synthetic_day(settings.vms, seed)
    return run_day(settings, load)


def run_day(settings: CloudSimSettings, load: Floats) -> CloudSimResult:
    """Run a day whose load is [V, SAMPLES], CPU as a share of each VM's size."""
    centre = make_datacenter(settings.hosts, len(load))
    policy = _policy(settings, centre)
    account = Account(centre, load, least_power(centre) if policy else first_fit(centre))
    totals = account.totals
    steps: list[tuple[float, int, float, int]] = []
    # CloudSim ends at 24 h, just before what would be the last step.
    for step in range(1, round(DAY_S / STEP_S)):
        joules, migrations = totals.energy_j, totals.migrations
        account.advance(OFFSET_S + step * STEP_S)
        for end_s, moves in account.start(policy.decide(account) if policy else []):
            account.advance(end_s)
            account.finish(moves)
        hosts, kwh = int((account.utilisation > 0).sum()), (totals.energy_j - joules) / _J_PER_KWH
        steps.append((account.time_s, hosts, kwh, totals.migrations - migrations))
    otf = _percent(totals.overloaded_s, totals.active_s)
    pdm = _percent(totals.lost_in_migrations, totals.requested)
    return CloudSimResult(
        settings.strategy,
        settings.hosts,
        len(load),
        DAY_S,
        totals.energy_j / _J_PER_KWH,
        totals.migrations,
        otf * pdm / 100,
        otf,
        pdm,
        _percent(totals.requested - totals.allocated, totals.requested),
        *map(tuple, zip(*steps, strict=True)),
    )


def _percent(part: float, whole: float) -> float:
    return 100 * part / whole if whole else 0.0
