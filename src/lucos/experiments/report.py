"""The report of an experiment: one HTML file with tables and plots, and the data as CSV and Parquet."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import counted, listed, one_line
from lucos.experiments.file import Hosts, Model, Published, Value, label_of
from lucos.experiments.real import Lab
from lucos.experiments.results import Results
from lucos.experiments.testbeds import Simulator
from lucos.simulator.outputs.parquet import write_table
from lucos.simulator.reports.compare import Spread
from lucos.simulator.reports.html import REPORT, document, section
from lucos.simulator.reports.plots import RED, draw, draw_series
from lucos.simulator.sweep import FAILURE

Points = Sequence[tuple[dict[str, Value], Spread]]
_FAILURES_MAX = 10
_TEXT_MAX = 300
_ACCELS = {"kvm": "KVM", "tcg": "emulation (no KVM)"}


def caption_of(results: Results) -> str:
    rows = results.combinations()
    text = (
        "Each combination ran once, so there are no confidence intervals." if rows else "None has a result."
    )
    if any(row.runs > 1 for row in rows):
        text = "Means over repetitions, ± half of their 95 % confidence interval."
        if any(s.interval and "±" not in s.interval for row in rows for s in row.figures.values()):
            text += " A mean without ± is of one run, or of runs that agree in the digits shown."
    total = counted(len(results.runs) + results.missing, "run")
    runs = f"{len(results.runs)} of {total}" if results.missing else total
    return f"{runs}; testbed: {results.heading.testbed}. {text}"


def missing_of(results: Results) -> list[str]:
    """How many runs have no result, and then which failed and why. Empty if all have one."""
    repeats: dict[tuple[str, str], list[int]] = {}
    for failure in results.failures:
        repeats.setdefault((label_of(failure.keys), failure.reason), []).append(failure.seed)
    lines = [
        f"{_cut(label) + ', ' if label else ''}repeat {listed(seeds)}: {_cut(reason)}"
        for (label, reason), seeds in list(repeats.items())[:_FAILURES_MAX]
    ]
    if rest := sum(map(len, list(repeats.values())[_FAILURES_MAX:])):
        lines.append(f"and {rest} more; {FAILURE} in the folder of each run says why")
    lines += sorted({f"hint: {_cut(failure.hint)}" for failure in results.failures if failure.hint})
    counts = {"failed": len(results.failures), "not done": results.missing - len(results.failures)}
    head = ", ".join(f"{counted(number, 'run')} {what}" for what, number in counts.items() if number)
    return [head, *lines] if head else []


def _cut(text: str) -> str:
    return one_line(text if len(text) <= _TEXT_MAX else text[:_TEXT_MAX] + "…")


def write_report(results: Results, *, parquet: bool = False) -> list[Path]:
    """Write the report into the results folder. Return the files.

    Plots need matplotlib, and Parquet needs pyarrow.
    """
    folder = results.directory
    written = [folder / REPORT, folder / "runs.csv", folder / "means.csv"]
    means = [
        {**row.keys, "figure": name, "runs": row.runs, **msgspec.structs.asdict(spread)}
        for row in results.combinations()
        for name, spread in row.figures.items()
    ]
    try:
        _write_csv(written[1], results.rows())
        _write_csv(written[2], means)
        if parquet and results.runs:
            written.append(folder / "runs.parquet")
            write_table(written[3], results.rows())
        written[0].write_text(_page(results), encoding="utf-8")
    except OSError as error:
        raise InputError(f"cannot write to {folder}: {error.strerror}") from None
    return written


def _write_csv(path: Path, rows: Sequence[Mapping[str, Any]]) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]) if rows else [])
        writer.writeheader()
        writer.writerows(rows)


def figures_by_step(results: Results) -> dict[str, list[str]]:
    steps: dict[str, list[str]] = {}
    for name in results.figures:
        steps.setdefault(name.partition(".")[0], []).append(name)
    return steps


def cells_of(results: Results, figures: Sequence[str]) -> list[list[str]]:
    """A table of the combinations, with its head."""
    rows = results.combinations()
    head = [*rows[0].keys, "runs", *(name.partition(".")[2] for name in figures)]
    return [
        head,
        *(
            [*(str(r.keys[k]) for k in rows[0].keys), str(r.runs), *(r.figures[f].interval for f in figures)]
            for r in rows
        ),
    ]


def measure_of(results: Results, published: Published) -> str:
    """Describe the measurement that is compared with a published result."""
    of = f" with {label_of(published.of)}" if published.of else ""
    over = f", divided by that with {label_of(published.over)}" if published.over else ""
    return f"{published.figure}{of}{over}; testbed: {results.heading.testbed}"


def _page(results: Results) -> str:
    about, rows = results.heading.about, results.combinations()
    parts = [f"<p>{escape(about.description)}</p>"]
    if missing := missing_of(results):
        items = "".join(f"<li>{escape(line)}</li>" for line in missing[1:])
        parts.append(f'<p style="color: var(--bad)"><b>{escape(missing[0])}</b></p><ul>{items}</ul>')
    facts = (f"<tr><th>{escape(k)}</th><td>{escape(_cut(v))}</td></tr>" for k, v in _set_up(results) if v)
    parts.append(section("Set-up", f"<table>{''.join(facts)}</table>"))
    for published in results.heading.published:
        ours = results.ours(published)
        body = f'<p class="soft">{escape(published.source)}</p>'
        body += f"<p>Ours: {escape(measure_of(results, published))}.</p>"
        if ours:
            theirs = "" if published.value is None else f"{published.value:g}"
            cells = [[label_of(keys), spread.interval, theirs] for keys, spread in ours]
            body += _table([["", "ours", "published"], *cells])
            body += _plot({"ratio" if published.over else published.figure: ours}, published.value)
        else:
            body += "<p>No run has measured it.</p>"
        parts.append(section(f"Published: {published.claim}", body))
    for step, names in figures_by_step(results).items():
        plots = {name: [(row.keys, row.figures[name]) for row in rows] for name in names}
        plots = {name: points for name, points in plots.items() if len({s.mean for _, s in points}) > 1}
        parts.append(section(f"Step {step}", _table(cells_of(results, names)) + _plot(plots)))
    return document(about.name, caption_of(results), parts)


def _set_up(results: Results) -> Iterator[tuple[str, str]]:
    """The rows of the report's setup table, with `{{parameters}}` unexpanded."""
    settings = (results.runs or results.failures)[0].settings
    accels = sorted({_ACCELS.get(run.accel, run.accel) for run in results.runs} - {""})
    yield "testbed", results.heading.testbed + (f" with {' and '.join(accels)}" if accels else "")
    yield "luc", listed(sorted({run.luc for run in results.runs} - {""}))
    simulated = results.heading.testbed == Simulator.title
    if simulated or results.heading.testbed == Lab.title:
        hosts = msgspec.structs.asdict(Hosts()) | settings.get("hosts", {})
        model = settings.get("hypervisor", {}) if simulated else {}
        link = hosts.pop("link_mibps") or (simulated and model.get("link_mibps", Model().link_mibps))
        yield "hosts", label_of(hosts)
        yield "links", f"{link} MiB/s for each host" if link else "no limit"
        yield "scheduler", label_of(settings.get("scheduler", {}))
        yield "model", label_of(model)
    for vm in settings.get("vm", ()):
        yield "VMs", label_of(vm)
    for n, step in enumerate(settings.get("step", ()), 1):
        fields = label_of({key: value for key, value in step.items() if key != "do"})
        yield f"step {n}", step["do"] + (f": {fields}" if fields else "")


def _table(rows: Iterable[Sequence[str]]) -> str:
    lines = []
    for n, row in enumerate(rows):
        tag = "td" if n else "th"
        begin = f'<{tag} class="number" style="padding: .25rem 1rem">'
        lines.append("".join(f"{begin}{escape(cell)}</{tag}>" for cell in row))
    return f'<div class="wide"><table><tr>{"</tr><tr>".join(lines)}</tr></table></div><p></p>'


def _plot(plots: Mapping[str, Points], published: float | None = None) -> str:
    """The first parameter with several values is along the x axis. The others make the lines."""
    first = next(iter(plots.values()), ())
    varied = [key for keys, _ in first[:1] for key in keys if len({each[key] for each, _ in first}) > 1]
    shown = {title: points for title, points in plots.items() if any(spread.mean for _, spread in points)}
    if not (varied and shown):
        return ""
    x, *others = varied
    alone = "" if published is None else "ours"

    def paint(*all_axes: Any) -> None:
        for axes, (title, points) in zip(all_axes, shown.items(), strict=False):
            draw_series(
                axes,
                [(label_of({k: keys[k] for k in others}) or alone, str(keys[x]), s) for keys, s in points],
            )
            axes.set(title=title, xlabel=x)
            if published is not None:
                axes.axhline(published, color=RED, ls="--", label="published")
                axes.set_ylim(top=max(axes.get_ylim()[1], 1.1 * published))
                axes.legend()
        for axes in all_axes[len(shown) :]:
            axes.remove()

    return f'<div class="plot">{draw(" ".join(shown), 2, paint, 3.2, (len(shown) + 1) // 2)}</div>'
