"""Pictures of runs, as SVG in the colour of the text around it: readable in dark and in light."""

from __future__ import annotations

import io
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from itertools import cycle
from math import ceil, isfinite
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from lucos.common.errors import EnvironmentMissing, InputError
from lucos.simulator.reports.compare import FIGURES, Configuration, Spread
from lucos.simulator.reports.digest import Digest

# Legible on white and on black alike.
BLUE, ORANGE, GREEN, RED, PURPLE, TEAL = "#4c8dd6", "#e0872e", "#4fae5f", "#dd5555", "#9b7fd4", "#33a3a3"
COLOURS = (BLUE, ORANGE, GREEN, RED, PURPLE, TEAL)
# Drawn hollow, so that series which coincide all show.
_MARKERS = "os^vD<>"
_TEXT = "#010203"
PICTURES = ("svg", "png", "pdf")
_PLANES = {"SCHEDULING": "schedulers", "OVERLAY": "overlay"}
_STYLE = {
    "svg.fonttype": "none",
    "text.parse_math": False,
    "font.family": "sans-serif",
    "font.size": 9.0,
    "axes.edgecolor": _TEXT,
    "axes.labelcolor": _TEXT,
    "axes.titlecolor": _TEXT,
    "axes.titlesize": 10.0,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "#888888",
    "grid.alpha": 0.25,
    "text.color": _TEXT,
    "xtick.color": _TEXT,
    "ytick.color": _TEXT,
    "legend.frameon": False,
    "legend.fontsize": 8.0,
}


def _matplotlib() -> Any:
    """The module; raises `EnvironmentMissing` when it is absent."""
    try:
        matplotlib: Any = import_module("matplotlib")
        matplotlib.use("Agg")
        import_module("matplotlib.figure")
    except ImportError:
        hint = 'pip install "lucos[sim-plots]"'
        raise EnvironmentMissing("plots need matplotlib, which is not installed", hint=hint) from None
    return matplotlib


def draw(name: str, columns: int, paint: Callable[..., None], height_in: float = 2.9, rows: int = 1) -> str:
    """SVG of `rows` of `columns` axes, which `paint` fills. The same data make the same text."""
    out = io.BytesIO()
    _save(out, name, columns, paint, height_in, rows, format="svg", transparent=True, metadata={"Date": None})
    text = out.getvalue().decode()
    return text[text.index("<svg") :].replace(_TEXT, "currentColor")


def _save(
    target: object,
    name: str,
    columns: int,
    paint: Callable[..., None],
    height_in: float,
    rows: int = 1,
    **options: Any,
) -> None:
    matplotlib = _matplotlib()
    with matplotlib.rc_context({**_STYLE, "svg.hashsalt": name}):
        width_in = 4.6 * columns
        figure = matplotlib.figure.Figure(figsize=(width_in, height_in * rows))
        # Margins for the longest labels there are: finding the least ones takes as long as drawing.
        figure.subplots_adjust(
            left=0.65 / width_in,
            right=1.0 - 0.5 / width_in,
            bottom=0.5 / height_in / rows,
            top=1.0 - 0.35 / height_in / rows,
            wspace=0.25,
            hspace=0.35,
        )
        paint(*figure.subplots(rows, columns, squeeze=False).flat)
        for legend in filter(None, (axes.get_legend() for axes in figure.axes)):
            legend.set_loc("best")  # left to its default, matplotlib warns on a slow machine
        figure.savefig(target, **options)


def run_plots(digest: Digest) -> dict[str, str]:
    """The pictures of one run by title, without those that would be empty."""
    plots = {
        "Violations": _violations(digest),
        "Migrations": _migrations(digest) if digest.moves else "",
        "Partitions": _partitions(digest) if digest.groups else "",
        "Load": _load(digest) if digest.variables.get("LOAD") else "",
        "Energy": _energy(digest) if len(digest.variables.get("ENERGY", ())) > 1 else "",
        "Who talks to whom": _talk(digest) if digest.distances else "",
    }
    return {title: svg for title, svg in plots.items() if svg}


def _violations(digest: Digest) -> str:
    def paint(per_host: Any, each: Any) -> None:
        sums_s = sorted(digest.violation_s.values())
        touched = [value for value in sums_s if value > 0.0]
        per_host.hist(touched or [0.0], bins=30, color=RED)
        per_host.set(
            title=f"Violation per host ({len(sums_s) - len(touched)} of {len(sums_s)} had none)",
            xlabel="seconds in violation",
            ylabel="hosts",
        )
        _whole(per_host.yaxis)
        _cumulative(each, digest.violations_s, RED)
        each.set(title="How long a violation lasts", xlabel="seconds", ylabel="share of violations")

    return draw("violations", 2, paint)


def _cumulative(axes: Any, values: Sequence[float], colour: str) -> None:
    """Plot the cumulative distribution of `values`."""
    ordered = np.sort(np.asarray(values, dtype=float))
    shares = np.arange(len(ordered) + 1) / max(len(ordered), 1)
    axes.step([0.0, *ordered], shares, where="post", color=colour)
    axes.set_ylim(0.0, 1.02)


def _whole(axis: Any) -> None:
    """Ticks at whole numbers only."""
    axis.get_major_locator().set_params(integer=True)


def _from_zero(axes: Any) -> None:
    """Scale the y axis from zero to just above the highest value."""
    axes.set_ylim(0.0, 1.04 * axes.get_ylim()[1] or 1.0)


def _migrations(digest: Digest) -> str:
    def paint(over_time: Any, durations: Any) -> None:
        width_s = max((digest.end_s - digest.begin_s) / 60.0, 1.0)
        bins = np.arange(digest.begin_s, digest.end_s + width_s, width_s)
        starts_s: defaultdict[str, list[float]] = defaultdict(list)
        for move in digest.moves:
            same = digest.sites.get(move.source) == digest.sites.get(move.destination)
            kind = "not done" if move.outcome != "done" else "within a site" if same else "between sites"
            starts_s[kind].append(move.start_s)
        colours = {"within a site": GREEN, "between sites": BLUE, "not done": RED}
        shown = [kind for kind in colours if kind in starts_s]
        series, labels = [starts_s[k] for k in shown], [f"{k} ({len(starts_s[k])})" for k in shown]
        over_time.hist(series, bins=bins, stacked=True, color=[colours[k] for k in shown], label=labels)
        over_time.legend()
        over_time.set(title="Migrations begun", xlabel="seconds", ylabel=f"per {width_s:.0f} s")
        _whole(over_time.yaxis)
        _cumulative(durations, [m.duration_s for m in digest.moves if m.outcome == "done"], BLUE)
        durations.set(title="How long a migration takes", xlabel="seconds", ylabel="share of migrations")

    return draw("migrations", 2, paint)


def _partitions(digest: Digest) -> str:
    def paint(sizes: Any, durations: Any) -> None:
        solved = Counter(group.size for group in digest.groups if group.outcome == "dissolved")
        others = Counter(group.size for group in digest.groups if group.outcome != "dissolved")
        sizes.bar(list(solved), list(solved.values()), color=GREEN, label=f"solved ({solved.total()})")
        if others:
            below = [solved[size] for size in others]
            heights, label = list(others.values()), f"not solved ({others.total()})"
            sizes.bar(list(others), heights, bottom=below, color=ORANGE, label=label)
        _whole(sizes.xaxis)
        _whole(sizes.yaxis)
        sizes.legend()
        sizes.set(title="Partitions by size", xlabel="members", ylabel="partitions")
        _cumulative(durations, [group.duration_s for group in digest.groups], PURPLE)
        durations.set(title="How long a partition lives", xlabel="seconds", ylabel="share of partitions")

    return draw("partitions", 2, paint)


def _load(digest: Digest) -> str:
    samples = digest.variables["LOAD"]
    at_s = [time_s for time_s, _, _ in samples]

    def column(name: str) -> list[float]:
        return [float(data[name]) for _, _, data in samples]

    def paint(share: Any, cores: Any) -> None:
        share.fill_between(at_s, column("p5"), column("p95"), color=BLUE, alpha=0.25, label="p5 to p95", lw=0)
        share.plot(at_s, [value for _, value, _ in samples], color=BLUE, label="mean")
        share.plot(at_s, column("max"), color=RED, lw=0.8, label="most loaded")
        share.axhline(100.0, color=ORANGE, ls="--", lw=1.0, label="capacity")
        share.set(title="CPU wanted, of what hosts have", xlabel="seconds", ylabel="%")
        _from_zero(share)
        share.legend(ncols=2)
        cores.plot(at_s, np.array(column("capacity_pct")) / 100.0, color=ORANGE, label="of hosts that are on")
        cores.plot(at_s, np.array(column("wanted_pct")) / 100.0, color=BLUE, label="wanted by VMs")
        cores.set(title="Cores", xlabel="seconds", ylabel="cores")
        _from_zero(cores)
        cores.legend()

    return draw("load", 2, paint)


def _energy(digest: Digest) -> str:
    samples = digest.variables["ENERGY"]
    at_s = np.array([time_s for time_s, _, _ in samples])
    energy_j = np.array([value for _, value, _ in samples])
    steps_s = np.diff(at_s)
    power_kw = np.diff(energy_j)[steps_s > 0.0] / steps_s[steps_s > 0.0] / 1000.0

    def paint(energy: Any, power: Any) -> None:
        energy.plot(at_s, energy_j / 3.6e6, color=TEAL)
        energy.set(title="Energy", xlabel="seconds", ylabel="kWh")
        _from_zero(energy)
        power.plot(at_s[1:][steps_s > 0.0], power_kw, color=TEAL)
        power.set(title="Power", xlabel="seconds", ylabel="kW")
        _from_zero(power)
        on = digest.variables["NB_ON"]
        if len(on) > 1:
            times_s = [*(time_s for time_s, _, _ in on), digest.end_s]
            hosts = power.twinx()
            hosts.step(times_s, [*(n for _, n, _ in on), on[-1][1]], where="post", color=ORANGE, lw=0.9)
            hosts.set_ylabel("hosts on", color=ORANGE)
            hosts.grid(visible=False)
            _from_zero(hosts)

    return draw("energy", 2, paint)


def _talk(digest: Digest) -> str:
    planes = [plane for plane in _PLANES if digest.distances.get(plane)]

    def paint(*axes: Any) -> None:
        # The names of hosts stand upright.
        axes[0].figure.subplots_adjust(bottom=0.22)
        for plane, matrix, distance in zip(planes, axes[::2], axes[1::2], strict=True):
            _matrix(matrix, digest.pairs[plane], f"Messages of {_PLANES[plane]}")
            hops = sorted(digest.distances[plane].items())
            labels = [str(limit) if limit <= 2 else f"≤{limit}" for limit, _ in hops]
            distance.bar(labels, [count for _, count in hops], color=PURPLE)
            distance.set(title="By distance on the ring", xlabel="places apart", ylabel="messages")

    return draw("talk", 2 * len(planes), paint, 3.4)


def _matrix(axes: Any, pairs: dict[tuple[str, str], int], title: str) -> None:
    names = list(dict.fromkeys(name for pair in pairs for name in pair))
    names.sort(key=lambda name: (len(name), name))
    place = {name: i for i, name in enumerate(names)}
    counts = np.full((len(names), len(names)), np.nan)
    for (source, target), count in pairs.items():
        counts[place[source], place[target]] = count
    image = axes.pcolormesh(counts, cmap="viridis")
    axes.figure.colorbar(image, ax=axes)
    step = ceil(len(names) / 12)
    ticks = np.arange(0, len(names), step)
    axes.set_xticks(ticks + 0.5, names[::step], rotation=90)
    axes.set_yticks(ticks + 0.5, names[::step])
    axes.invert_yaxis()
    axes.grid(visible=False)
    axes.set(title=title, xlabel="to", ylabel="from", aspect="equal")


def comparison(rows: Sequence[Configuration], view: View | None = None) -> str:
    """Plot figures against one setting, with a line for each combination of the other settings.

    Bars are 95 % confidence intervals.
    """
    drawn = _Comparison(rows, view or View())
    return draw("comparison", drawn.columns, drawn.paint, 3.4, drawn.rows)


def save_comparison(rows: Sequence[Configuration], path: Path, view: View | None = None) -> None:
    """Save a comparison plot in the format of the file's suffix. Raises `InputError` on failure."""
    form = path.suffix.removeprefix(".").lower()
    if form not in PICTURES:
        raise InputError(f"cannot draw {path}", hint=f"its name must end with one of .{', .'.join(PICTURES)}")
    drawn = _Comparison(rows, view or View())
    metadata = {"Date": None} if form == "svg" else None
    try:
        _save(path, "comparison", drawn.columns, drawn.paint, 3.4, drawn.rows, dpi=150, metadata=metadata)
    except OSError as error:
        raise InputError(f"cannot write {path}: {error.strerror}") from None


class View(NamedTuple):
    """A comparison's layout: the setting on the `x` axis, `figures`, and rows of plots by `facets`.

    `x` defaults to the number of hosts, or the strategy if only that differs. `against` names the baseline of
    differences.
    """

    x: str = ""
    figures: tuple[str, ...] = ("violation_mean_s", "migrations")
    facets: str = ""
    against: str = ""


class _Comparison:
    def __init__(self, rows: Sequence[Configuration], view: View) -> None:
        known = list(dict.fromkeys(key for row in rows for key in row.keys))
        sizes, strategies = ({row.keys[key] for row in rows} for key in ("hosts", "strategy"))
        view = view._replace(x=view.x or ("strategy" if len(sizes) < 2 <= len(strategies) else "hosts"))
        for key in (view.x, *filter(None, (view.facets,))):
            if key not in known:
                raise InputError(f"{key} is no setting of these runs", hint=f"there are {', '.join(known)}")
        for name in view.figures:
            if name not in FIGURES:
                raise InputError(f"there is no figure {name}", hint=f"figures are {', '.join(FIGURES)}")
        self._view = view
        self._parts: dict[str, list[Configuration]] = {}
        for row in rows:
            self._parts.setdefault(row.keys.get(view.facets, ""), []).append(row)
        self.columns, self.rows = len(view.figures), len(self._parts)

    def paint(self, *axes: Any) -> None:
        """Draw all plots. The facets of one figure share their y range."""
        each, view = iter(axes), self._view
        for value, rows in self._parts.items():
            facet = f", minus {view.against}" if view.against else ""
            facet += f", {view.facets} {value}" if value else ""
            for name in view.figures:
                _lines(axis := next(each), rows, name, view)
                axis.set(title=_TITLES.get(name, name.replace("_", " ")) + facet, xlabel=view.x)
        for column in range(self.columns):
            alike = axes[column :: self.columns]
            lowest, highest = zip(*(axis.get_ylim() for axis in alike), strict=True)
            for axis in alike:
                axis.set_ylim(min(lowest), max(highest))


_TITLES = {
    "violation_mean_s": "Mean duration of a violation, seconds",
    "violation_total_s": "Time in violation, seconds",
    "migrations": "Migrations",
    "unserved_percent": "CPU time not served, %",
    "energy_kwh": "Energy, kWh",
}


def _lines(axes: Any, rows: Sequence[Configuration], field: str, view: View) -> None:
    points = []
    for row in rows:
        if view.x in row.keys:
            others = {key: value for key, value in row.keys.items() if key not in (view.x, view.facets)}
            strategy = others.pop("strategy", "")
            if len({other.hosts for other in rows}) < 2:
                others.pop("hosts", None)
            name = " ".join(filter(None, (strategy, *(f"{key}={value}" for key, value in others.items()))))
            points.append((name, row.keys[view.x], getattr(row, field)))
    draw_series(axes, points, doubling=view.x == "hosts")


def draw_series(axes: Any, values: Sequence[tuple[str, str, Spread]], *, doubling: bool = False) -> None:
    """Means with their confidence intervals, each given with the name of its line and its x."""
    places = _places([x for _, x, _ in values])
    series: dict[str, list[tuple[float, float, float]]] = {}
    for name, x, spread in values:
        if spread.mean is not None:
            series.setdefault(name, []).append((places[x], spread.mean, spread.ci95 or 0.0))
    line = "-" if _are_numbers(places) else ""  # no line between categories
    for (name, points), colour, marker in zip(series.items(), cycle(COLOURS), cycle(_MARKERS)):
        at, means, intervals = zip(*sorted(points), strict=True)
        look = {"color": colour, "ls": line, "marker": marker, "ms": 7, "mfc": "none"}
        axes.errorbar(at, means, yerr=intervals, capsize=3, label=name, **look)
    if doubling and len(places) > 1:
        axes.set_xscale("log", base=2)
    axes.set_xticks(list(places.values()), list(places))
    axes.minorticks_off()
    # With zero, and with all bars: those of differences may be on both sides.
    ends = [mean + sign * bar for points in series.values() for _, mean, bar in points for sign in (-1, 1)]
    lowest, highest = min([0.0, *ends]), max([0.0, *ends])
    axes.set_ylim(1.04 * lowest, 1.04 * highest or float(not lowest))
    if lowest:
        axes.axhline(0.0, color="black", lw=0.8)
    if any(series):
        axes.legend()


def _places(values: Sequence[str]) -> dict[str, float]:
    """Where each value is on the x axis: numbers at their places, words in their order."""
    if _are_numbers(values):
        return {value: float(value) for value in sorted(set(values), key=float)}
    return {value: float(n) for n, value in enumerate(dict.fromkeys(values))}


def _are_numbers(values: Iterable[str]) -> bool:
    try:
        return all(map(isfinite, map(float, values)))
    except ValueError:
        return False
