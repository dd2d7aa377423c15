"""Runs side by side: one row per configuration, with the spread over its seeds."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import sqrt
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import counted, one_line
from lucos.simulator.reports.digest import INDEX, Run, find_runs

# Student's t for 95 %, by degrees of freedom from 1 on; beyond, it is nearly that of the normal distribution.
_T95 = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160)


class Spread(msgspec.Struct, frozen=True):
    """Mean and standard deviation over seeds (0 for one seed); None when no run has the figure.

    `ci95` is the half-width of the mean's 95 % confidence interval. It is None for one seed, or if all seeds
    gave the same value.
    """

    mean: float | None = None
    stdev: float = 0.0
    median: float | None = None
    ci95: float | None = None

    def __str__(self) -> str:
        if self.mean is None:
            return ""
        return f"{_short(self.mean)}±{_rough(self.stdev)}" if self.stdev else _short(self.mean)

    @property
    def interval(self) -> str:
        """The mean with its confidence interval."""
        if self.mean is None:
            return ""
        if self.ci95 is None or self.ci95 < min(abs(self.mean), 1000) / 2000:  # beyond the digits of the mean
            return _short(self.mean)
        return f"{_short(self.mean)}±{_rough(self.ci95)}"


def spread(values: Sequence[float]) -> Spread:
    if len(values) < 2:
        return Spread(values[0], median=values[0]) if values else Spread()
    deviation, freedom = stdev(values), len(values) - 1
    t = _T95[freedom - 1] if freedom <= len(_T95) else 1.96 + 2.6 / freedom
    return Spread(
        fmean(values), deviation, median(values), t * deviation / sqrt(len(values)) if deviation else None
    )


# The figures of a configuration, and where summaries have them.
FIGURES = {
    "violations": "violations.count",
    "violation_mean_s": "violations.mean_s",
    "violation_p95_s": "violations.p95_s",
    "violation_total_s": "violations.total_s",
    "migrations": "migrations.count",
    "intra_share": "",
    "energy_kwh": "energy_kwh",
    "messages_per_host_per_s": "messages.per_host_per_s",
    "wall_s": "wall_s",
    "migrations_failed": "migrations.failed",
    "migrations_repeated": "migrations.repeated",
    "unserved_percent": "service.unserved_percent",
    "served_core_h": "service.served_core_h",
    "availability_percent": "service.availability_percent",
    "down_max_s": "service.down.max_s",
    "wh_per_core_h": "service.wh_per_core_h",
    "otf_percent": "otf_percent",
    "slav_percent": "slav_percent",
    "latency_ms": "users.latency_ms",
    "best_latency_ms": "users.best_ms",
}


class Configuration(msgspec.Struct, frozen=True):
    """The runs of one configuration. Fields are those of their summaries (docs/reference/scenarios.md).

    `alike`: all seeds gave the same figures, so they are no sample. `one_load`: they had the same recording.
    """

    scenario: str
    strategy: str
    settings: str
    hosts: int
    vms: int
    seeds: tuple[int, ...]
    violations: Spread
    violation_mean_s: Spread
    violation_p95_s: Spread
    violation_total_s: Spread
    migrations: Spread
    intra_share: Spread
    energy_kwh: Spread
    messages_per_host_per_s: Spread
    wall_s: Spread
    migrations_failed: Spread = Spread()
    migrations_repeated: Spread = Spread()
    unserved_percent: Spread = Spread()
    served_core_h: Spread = Spread()
    availability_percent: Spread = Spread()
    down_max_s: Spread = Spread()
    wh_per_core_h: Spread = Spread()
    otf_percent: Spread = Spread()
    slav_percent: Spread = Spread()
    alike: bool = False
    one_load: bool = False
    latency_ms: Spread = Spread()
    best_latency_ms: Spread = Spread()

    @property
    def keys(self) -> dict[str, str]:
        """The swept settings, always including strategy and host count."""
        parts = (part.partition("=") for part in self.settings.split(",") if "=" in part)
        return {"strategy": self.strategy, "hosts": str(self.hosts)} | {key: value for key, _, value in parts}

    @property
    def other_settings(self) -> str:
        """The swept settings that are neither the size nor the strategy, which have fields of their own."""
        shown = ("all", "hosts", "strategy")
        kept = (part for part in self.settings.split(",") if part.partition("=")[0] not in shown)
        return ",".join(kept)


def compare(folders: Sequence[Path]) -> list[Configuration]:
    """The configurations found in folders of runs and sweeps; raises `InputError` for what is none.

    Runs of the same scenario, strategy, size and swept settings are one configuration, whatever their seed.
    """
    return [row for row, _ in _groups(folders)]


def differences(folders: Sequence[Path], against: str) -> list[Configuration]:
    """Subtract from each configuration its baseline: the same, but with the setting `against`.

    `against` is like `strategy=dvms` or `dvms`. Figures are subtracted seed by seed. Raises `InputError` if
    no configuration has that setting.
    """
    key, equals, value = against.partition("=")
    if not equals:
        key, value = "strategy", against
    groups = _groups(folders)
    bases = {_others(row, key): runs for row, runs in groups if row.keys.get(key) == value}
    if not bases:
        known = sorted({f"{name}={value}" for row, _ in groups for name, value in row.keys.items()})
        raise InputError(f"no run has {key}={value}", hint=f"there are {', '.join(known)}")
    found = []
    for row, runs in groups:
        base = {run.summary.get("seed"): run for run in bases.get(_others(row, key), ())}
        pairs = [(run, base[seed]) for run in runs if (seed := run.summary.get("seed")) in base]
        if pairs and row.keys.get(key) != value:
            found.append(_difference(row, pairs))
    return found


def _others(row: Configuration, key: str) -> tuple[Any, ...]:
    # Other settings may change the number of VMs, a strategy does not.
    vms = row.vms if key == "strategy" else 0
    return row.scenario, vms, *sorted((name, value) for name, value in row.keys.items() if name != key)


def _difference(row: Configuration, pairs: list[tuple[Run, Run]]) -> Configuration:
    def read(name: str) -> Spread:
        values = [(_figure(run, name), _figure(base, name)) for run, base in pairs]
        return spread([one - other for one, other in values if one is not None and other is not None])

    seeds = tuple(int(run.summary.get("seed", 0)) for run, _ in pairs)
    return msgspec.structs.replace(row, seeds=seeds, **{name: read(name) for name in FIGURES})


def _groups(folders: Sequence[Path]) -> list[tuple[Configuration, list[Run]]]:
    groups: dict[tuple[Any, ...], list[Run]] = {}
    for folder in folders:
        for run in find_runs(folder):
            try:
                summary = run.summary
                key = (summary["scenario"], summary["strategy"], run.label, summary["hosts"], summary["vms"])
            except KeyError as error:
                path = run.folder / "summary.json"
                raise InputError(f"the summary lacks {error}", hint="run it again", file=str(path)) from None
            groups.setdefault(key, []).append(run)
    found = [(_configuration(key, runs), runs) for key, runs in groups.items()]
    return sorted(
        found, key=lambda one: (one[0].scenario, one[0].strategy, one[0].hosts, one[0].vms, one[0].settings)
    )


def _configuration(key: tuple[Any, ...], runs: list[Run]) -> Configuration:
    scenario, strategy, settings, hosts, vms = key
    values = {name: [v for run in runs if (v := _figure(run, name)) is not None] for name in FIGURES}
    measured = (figures for name, figures in values.items() if name != "wall_s")
    load = runs[0].summary.get("settings", {}).get("load") or {}
    alike = len(runs) > 1 and all(len(set(figures)) < 2 for figures in measured)
    return Configuration(
        scenario,
        strategy,
        settings,
        hosts,
        vms,
        tuple(int(run.summary.get("seed", 0)) for run in runs),
        **{name: spread(figures) for name, figures in values.items()},
        alike=alike,
        one_load=len(runs) > 1 and load.get("kind") in ("planetlab", "csv"),
    )


def remarks(rows: Sequence[Configuration]) -> list[str]:
    """Warnings about rows whose seeds gave identical figures or shared one recorded load."""
    found = []
    alike = ["/".join(row.keys.values()) for row in rows if row.alike]
    if alike:
        words = "all seeds gave the same figures, as nothing in it is drawn: there is no confidence interval"
        found.append(f"{', '.join(alike)}: {words}")
    if any(row.one_load for row in rows):
        words = "all seeds have the same recorded load, so their spread says nothing of other loads"
        found.append(f'{words}: with load.kind = "trace" and vms.count each seed draws VMs')
    return found


def caveats(folders: Sequence[Path]) -> list[str]:
    """What the figures of these folders leave out: runs that are not done, refused VMs, parts of traces."""
    found = []
    for folder in folders:
        with suppress(OSError, msgspec.DecodeError, LookupError, TypeError):
            states = [run["state"] for run in msgspec.json.decode((folder / INDEX).read_bytes())["runs"]]
            if (done := states.count("done")) < len(states):
                found.append(f"{folder} has only {done} of its {len(states)} runs: repeat its luc sim run")
    summaries = [run.summary for folder in folders for run in find_runs(folder)]
    if refused := max(int(figure(summary, "clients.refused") or 0) for summary in summaries):
        found.append(f"up to {counted(refused, 'VM')} of a run found no host: figures leave out their load")
    found += [note for summary in summaries for note in summary.get("load_notes", ())]
    return [one_line(note) for note in dict.fromkeys(found)]


def _figure(run: Run, name: str) -> float | None:
    if name == "intra_share":
        return _intra_share(run.summary)
    value = figure(run.summary, FIGURES[name])
    # A platform whose power is not known has no energy.
    return None if name == "energy_kwh" and not value else value


def figure(summary: dict[str, Any], path: str) -> float | None:
    """The number at a dotted path of a summary, None when it has none."""
    value: Any = summary
    for step in path.split("."):
        value = value.get(step) if isinstance(value, dict) else None
    return float(value) if isinstance(value, int | float) else None


def _intra_share(summary: dict[str, Any]) -> float | None:
    """Share of the migrations that stayed within their site."""
    intra, inter = figure(summary, "migrations.intra_site"), figure(summary, "migrations.inter_site")
    return intra / (intra + inter) if intra is not None and inter is not None and intra + inter else None


def _rough(value: float) -> str:
    return f"{value:.0f}" if value >= 10 else f"{value:.2g}"


def _short(value: float) -> str:
    return f"{value:.0f}" if abs(value) >= 1000 else f"{value:.3g}"
