"""Commands on the simulator: run scenarios and sweeps; report, compare and replay their results."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from lucos.cli.options import Format, Output, group
from lucos.cli.output.render import Column, colours_on, rows_for_people, say, show, table, width_of, working
from lucos.cli.signatures import command
from lucos.common.errors import EnvironmentMissing, InputError, OperationFailed
from lucos.common.plain import counted, one_line

if TYPE_CHECKING:
    from lucos.simulator.inputs.scenario_files import Run
    from lucos.simulator.reports.compare import Configuration
    from lucos.simulator.run import InvariantsMode, OnProgress
    from lucos.simulator.sweep import Sweep

_REPORT_INTERVAL_S = 30.0

Port = Annotated[
    int,
    typer.Option(
        min=0, max=65535, help="The web UI's port on 127.0.0.1. Default: a free one.", show_default=False
    ),
]

app = typer.Typer()
sim = group("The simulator: scenarios of whole clusters on this one machine.", "luc sim run demo")
app.add_typer(sim, name="sim")


@command(
    sim,
    "luc sim run demo",
    "luc sim run demo --web",
    "luc sim run seed-10k --seed 7 -o results/seed-10k",
    "luc sim run vmplaces --set hosts=512 --set strategy=entropy -o results/512",
    "luc sim run mine.toml --set load.mean_pct=80 --jobs 4 -o results/mine",
    "luc sim run vmplaces --dask tcp://head:8786 -o results/vmplaces",
)
def run(
    scenario: Annotated[str, "A scenario's file, or the name of one that is shipped."],
    sets: Annotated[
        list[str] | None,
        typer.Option("--set", help="key=value: change the scenario; may be repeated.", show_default=False),
    ] = None,
    seed: Annotated[
        int | None, typer.Option(min=0, help="Run with this seed only.", show_default=False)
    ] = None,
    jobs: Annotated[
        int | None,
        typer.Option(min=1, help="Runs at a time. Default: the number of cores.", show_default=False),
    ] = None,
    dask: Annotated[str, "Run on the Dask cluster with this scheduler."] = "",
    invariants: Annotated[
        bool,
        typer.Option(
            "--invariants", help="Check the invariants after every event; stop at the first violation."
        ),
    ] = False,
    directory: Annotated[
        Path | None, typer.Option("-o", help="Write summary and traces here.", show_default=False)
    ] = None,
    output: Output = Format.TABLE,
    web: Annotated[bool, "Watch and steer it in a browser, until ctrl-C."] = False,
    speed: Annotated[float, "With --web: simulated seconds in a second."] = 1.0,
    port: Port = 0,
) -> None:
    """Run a scenario, or all runs of its sweep.

    Repeat the command to finish an interrupted sweep.
    Exits with 6 when an invariant was violated or a run failed.
    """
    from lucos.simulator.inputs.scenario_files import load_runs, scenario_path

    notes: list[str] = []
    runs = load_runs(scenario_path(scenario), sets or (), seed, notes)
    for note in dict.fromkeys(notes):
        say(one_line(note))
    if web:
        if directory or dask or jobs or invariants or output is not Format.TABLE:
            hint = "leave out -o, --format, --jobs, --dask and --invariants, or --web"
            raise InputError("a run with --web measures nothing, as you may steer it", hint=hint)
        _serve(runs, speed, port)
        return
    if port or speed != 1.0:
        raise InputError("--speed and --port are for a run in the browser", hint="add --web")
    mode: InvariantsMode = "every-event" if invariants else "light"
    if len(runs) == 1 and not dask:
        summaries = [_one(runs[0], directory, mode)]
    elif directory is None:
        raise InputError(f"{len(runs)} runs need a folder for their results", hint="add -o results")
    else:
        summaries = _sweep(runs, directory, mode, jobs or os.cpu_count() or 1, dask)
    _show(summaries, directory, output)
    for summary in summaries:
        if summary["laws_broken"]:
            first = f"{summary['scenario']} seed {summary['seed']}: {summary['laws_broken'][0]}"
            raise OperationFailed(
                f"invariants were broken: {first}", hint="luc sim replay shows what led to it"
            )


# --- One run ----------------------------------------------------------------------------------------


def _serve(runs: list[Run], speed: float, port: int) -> None:
    if not sys.platform.startswith("linux"):
        raise EnvironmentMissing("--web needs Linux", hint="leave it out; luc sim report draws a run")
    from lucos.simulator.served.server import serve

    if not 0.1 <= speed <= 100:
        raise InputError(f"--speed is {speed:g}", hint="give one from 0.1 to 100")
    if len(runs) > 1:
        say(f"this shows the first of {len(runs)} runs; --set and --seed choose another")
    say(f"Loads change for {runs[0].scenario.duration_s:g} s; --set duration_s=N sets that.")
    serve(runs[0].scenario, runs[0].seed, speed, port, report_link)


def report_link(link: str) -> None:
    say("Open this link. Your browser will warn, as it does not know the certificate. Ctrl-C ends it.")
    print(link, flush=True)


def _one(run: Run, directory: Path | None, invariants: InvariantsMode) -> dict[str, Any]:
    from lucos.simulator.run import run_one

    with _bar(run) as tell:
        return run_one(run.scenario, run.seed, directory, progress=tell, laws=invariants)


@contextmanager
def _bar(run: Run) -> Iterator[OnProgress]:
    """Show a run's progress and speed: a bar on terminals, otherwise periodic lines."""
    if not sys.stderr.isatty():
        reported_s = 0.0

        def print_some(progress: Any) -> None:
            nonlocal reported_s
            if (
                progress.wall_s - reported_s >= _REPORT_INTERVAL_S
                and progress.simulated_s < progress.duration_s
            ):
                reported_s = progress.wall_s
                words = (
                    f"{progress.simulated_s:,.0f} of {progress.duration_s:,.0f} s after {reported_s:,.0f} s"
                )
                say(f"{run.scenario.name} seed {run.seed}: {words}")

        yield print_some
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        TextColumn("{task.completed:.0f} of {task.total:.0f} s"),
        TextColumn("{task.fields[speed]}"),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True)) as bar:
        task = bar.add_task(f"{run.scenario.name} #{run.seed}", total=run.scenario.duration_s, speed="")

        def tell(progress: Any) -> None:
            wall_s = max(progress.wall_s, 1e-9)
            speed = (
                f"{progress.simulated_s / wall_s:.3g} x real time, {progress.events / wall_s:,.0f} events/s"
            )
            bar.update(task, completed=progress.simulated_s, speed=speed)

        yield tell


# --- Sweeps -----------------------------------------------------------------------------------------


def _sweep(
    runs: list[Run], directory: Path, invariants: InvariantsMode, jobs: int, dask: str
) -> list[dict[str, Any]]:
    from lucos.simulator.sweep import Sweep

    with _states() as tell:
        sweep = Sweep(runs, directory, laws=invariants, changed=tell)
        try:
            if dask:
                sweep.run_on_dask(dask)
            else:
                sweep.run_here(jobs)
        except KeyboardInterrupt:
            say(f"interrupted with {len(sweep.todo())} of {len(runs)} runs left: the same command continues")
            raise
    sweep.raise_failed()
    return sweep.summaries()


@contextmanager
def _states() -> Iterator[Any]:
    """Show the number of runs in each state: a live line on terminals, otherwise a line per finished run."""
    from lucos.simulator.sweep import RunState

    def line(sweep: Sweep) -> str:
        counts = (f"{sweep.count(state)} {state}" for state in RunState)
        under_way = [folder for folder, state in sweep.states.items() if state is RunState.RUNNING]
        return ", ".join(counts) + (f": {' '.join(under_way[:3])}" if under_way else "")

    if not sys.stderr.isatty():
        ended = -1

        def on_progress(sweep: Sweep) -> None:
            nonlocal ended
            now = sweep.count(RunState.DONE) + sweep.count(RunState.FAILED)
            if now != ended:
                ended = now
                say(line(sweep))

        yield on_progress
        return
    from rich.console import Console
    from rich.markup import escape

    with Console(stderr=True).status("sweep") as status:
        yield lambda sweep: status.update(escape(line(sweep)))


# --- Results ----------------------------------------------------------------------------------------


def _show(summaries: list[dict[str, Any]], directory: Path | None, output: Format) -> None:
    if output is not Format.TABLE:
        show(summaries[0] if len(summaries) == 1 else summaries, output, list)
        return
    if len(summaries) > 1 and directory is not None:
        from lucos.simulator.reports.compare import caveats, compare

        lines = [*_compared_lines(compare([directory])), *caveats([directory])]
    else:
        lines = _facts(summaries[0])
    print("\n".join(lines))
    if directory is not None:
        print(f"\nresults are in {one_line(str(directory))}")


# The table of one run: labels, each with its summary field and unit.
_FACTS: tuple[tuple[str, tuple[tuple[str, str, str], ...]], ...] = (
    (
        "time",
        (("simulated", "simulated_s", "s"), ("took", "wall_s", "s"), ("speed", "speed", "x real time")),
    ),
    ("work", (("events", "events", ""), ("a second", "events_per_s", ""), ("memory", "peak_rss_mb", "MB"))),
    (
        "violations",
        (
            ("", "violations.count", ""),
            ("mean", "violations.mean_s", "s"),
            ("p95", "violations.p95_s", "s"),
            ("longest", "violations.max_s", "s"),
            ("together", "violations.total_s", "s"),
        ),
    ),
    (
        "migrations",
        (
            ("", "migrations.count", ""),
            ("within sites", "migrations.intra_site", ""),
            ("failed", "migrations.failed", ""),
            ("repeated", "migrations.repeated", ""),
            ("mean", "migrations.mean_s", "s"),
        ),
    ),
    (
        "partitions",
        (
            ("", "partitions.count", ""),
            ("mean size", "partitions.mean_size", "hosts"),
            ("p95", "partitions.p95_size", "hosts"),
            ("merges", "partitions.merges", ""),
            ("gave up", "partitions.gave_up", ""),
        ),
    ),
    (
        "users",
        (
            ("latency", "users.latency_ms", "ms"),
            ("best in hindsight", "users.best_ms", "ms"),
            ("best without moves", "users.best_fixed_ms", "ms"),
            ("moves between sites", "users.moves_between_sites", ""),
        ),
    ),
    ("messages", (("", "messages.count", ""), ("per host", "messages.per_host_per_s", "a second"))),
    ("registry", (("", "registry.requests", "requests"), ("a second", "registry.per_s", ""))),
    (
        "service",
        (
            ("CPU time asked for", "service.asked_core_h", "core-hours"),
            ("served", "service.served_core_h", ""),
            ("not served", "service.unserved_percent", "%"),
        ),
    ),
    (
        "VMs down",
        (
            ("", "service.down.vms", ""),
            ("longest", "service.down.max_s", "s"),
            ("availability", "service.availability_percent", "%"),
            ("refused", "clients.refused", ""),
        ),
    ),
    (
        "energy",
        (
            ("", "energy_kwh", "kWh"),
            ("for a core-hour served", "service.wh_per_core_h", "Wh"),
            ("SLAV", "slav_percent", "%"),
            ("OTF", "otf_percent", "%"),
        ),
    ),
    ("vjobs", (("all done after", "vjobs.makespan_s", "s"), ("late", "vjobs.late", ""))),
)


def _facts(summary: dict[str, Any]) -> list[str]:
    from lucos.simulator.reports.compare import figure

    title = (
        f"{summary['scenario']}: {summary['strategy']}, {counted(summary['hosts'], 'host')}, "
        f"{counted(summary['vms'], 'VM')}, "
        f"seed {summary['seed']}{', a synthetic trace' if summary.get('trace') == 'synthetic' else ''}"
    )
    rows: list[tuple[str, str]] = []
    for group_name, facts in _FACTS:
        parts = []
        for words, path, unit in facts:
            value = figure(summary, path)
            if value is not None:
                parts.append(" ".join(filter(None, (words, _number(value), unit))))
        if parts:
            rows.append((group_name, ", ".join(parts)))
    if "trace" in summary:
        rows.append(("trace", summary["trace"]))
    if summary["events"] is not None:
        rows.append(("invariants", "; ".join(summary["laws_broken"][:3]) or "none broken"))
    columns = (Column("WHAT", lambda r: r[0], keep=True), Column("FIGURES", lambda r: r[1], keep=True))
    return [title, "", *rows_for_people(rows, columns), *map(one_line, summary.get("load_notes", ()))]


def _number(value: float) -> str:
    return f"{value:,.0f}" if value == int(value) or abs(value) >= 1000 else f"{value:.3g}"


_COMPARED = (
    Column("STRATEGY", lambda r: r.strategy, keep=True),
    Column("HOSTS", lambda r: str(r.hosts), right=True, keep=True),
    Column("SETTINGS", lambda r: r.other_settings),
    Column("SEEDS", lambda r: str(len(r.seeds)), right=True),
    Column("VIOLATIONS", lambda r: str(r.violations), right=True),
    Column("MEAN S", lambda r: str(r.violation_mean_s), right=True),
    Column("P95 S", lambda r: str(r.violation_p95_s), right=True),
    Column("TOTAL S", lambda r: str(r.violation_total_s), right=True),
    Column("MOVES", lambda r: str(r.migrations), right=True),
    Column("FAILED", lambda r: str(r.migrations_failed), right=True),
    Column("REPEATED", lambda r: str(r.migrations_repeated), right=True),
    Column("INTRA", lambda r: str(r.intra_share), right=True),
    Column("KWH", lambda r: str(r.energy_kwh), right=True),
    Column("UNSERVED %", lambda r: str(r.unserved_percent), right=True),
    Column("LATENCY MS", lambda r: str(r.latency_ms), right=True, keep=True),
    Column("BEST MS", lambda r: str(r.best_latency_ms), right=True, keep=True),
    Column("MSG/HOST/S", lambda r: str(r.messages_per_host_per_s), right=True),
    Column("WALL S", lambda r: str(r.wall_s), right=True),
)
_DIFFERENCES = (
    *_COMPARED[:4],
    *(
        Column(title, lambda r, name=name: getattr(r, name).interval, right=True)  # type: ignore[misc]
        for title, name in (
            ("VIOLATIONS", "violations"),
            ("TOTAL S", "violation_total_s"),
            ("MOVES", "migrations"),
            ("KWH", "energy_kwh"),
            ("UNSERVED %", "unserved_percent"),
            ("OTF %", "otf_percent"),
            ("SLAV %", "slav_percent"),
            ("LATENCY MS", "latency_ms"),
        )
    ),
)
# A file or a pipe takes lines of any length, and figures that were cut would be of no use in it.
_WIDE = 240


def _compared_lines(rows: Sequence[Configuration]) -> list[str]:
    """The table of configurations, followed by remarks."""
    from lucos.simulator.reports.compare import remarks

    return [*_table(rows, _COMPARED), *remarks(rows)]


def _table(rows: Sequence[Configuration], columns: Sequence[Column]) -> list[str]:
    """Format a table, which is wider if the output is not a terminal."""
    shown = list(columns)
    if len({(row.hosts, row.vms) for row in rows}) > len({row.hosts for row in rows}):
        shown.insert(2, Column("VMS", lambda r: str(r.vms), right=True, keep=True))
    if len({row.scenario for row in rows}) > 1:
        shown.insert(0, Column("SCENARIO", lambda r: r.scenario))
    width = width_of(sys.stdout) if sys.stdout.isatty() else _WIDE
    return table(rows, shown, width=width, colour=colours_on(sys.stdout))


class Shown(StrEnum):
    TABLE = "table"
    JSON = "json"


@command(sim, "luc sim report results/vmplaces", "luc sim report run -o report.html")
def report(
    directory: Annotated[Path, "The folder of a run or of a sweep."],
    output: Annotated[
        Path | None,
        typer.Option("-o", "--output", help="Write it here. Default: report.html in it.", show_default=False),
    ] = None,
) -> None:
    """Write a report as one HTML file, with plots and timelines; of a sweep, one for each run too."""
    from lucos.simulator.reports.html import write_report

    with working("writing the report"):
        written = write_report(directory, output)
    print(written[0])


@command(
    sim,
    "luc sim compare results/vmplaces",
    "luc sim compare a b c --plot violations.svg --format json",
    "luc sim compare results/small --against dvms",
    "luc sim compare results/small --plot load.pdf --x mean_pct --figure energy_kwh --facets hosts",
)
def compare(
    directories: Annotated[list[Path], "Folders of runs and sweeps."],
    plot: Annotated[Path | None, "Draw figures against a setting here (.svg, .png or .pdf)."] = None,
    x: Annotated[
        str, "The setting along the x axis. Default: hosts, or strategy if all runs have as many."
    ] = "",
    figures: Annotated[
        list[str] | None,
        typer.Option(
            "--figure",
            help="Draw this, such as energy_kwh; may be repeated. Default: violation_mean_s, migrations.",
            show_default=False,
        ),
    ] = None,
    facets: Annotated[str, "Draw separate plots for each value of this setting."] = "",
    against: Annotated[str, "Show differences to this strategy, or to KEY=VALUE, seed by seed."] = "",
    output: Annotated[Shown, typer.Option("--format", help="The output format.")] = Shown.TABLE,
) -> None:
    """Compare configurations, one row each: means over seeds, ± one standard deviation."""
    from lucos.simulator.reports.compare import caveats, differences
    from lucos.simulator.reports.compare import compare as compared

    rows = differences(directories, against) if against else compared(directories)
    for note in caveats(directories):
        say(note)
    if plot is not None:
        from lucos.simulator.reports.plots import View, save_comparison

        save_comparison(rows, plot, View(x, tuple(figures or View().figures), facets, against))
    if output is Shown.JSON:
        print(msgspec.json.format(msgspec.json.encode(rows), indent=2).decode())
        return
    if against:
        print(f"minus {against}, seed by seed: means ± half of their 95 % confidence interval\n")
    print("\n".join(_table(rows, _DIFFERENCES) if against else _compared_lines(rows)))


@command(
    sim,
    "luc sim replay results/demo --at 120",
    "luc sim replay results/vmplaces/hosts=128,strategy=dvms --seed 2 --at 300 --for 4 --host h7",
)
def replay(
    directory: Annotated[Path, "The folder of a run, or of a sweep with one such run."],
    at: Annotated[float, typer.Option(min=0, help="The instant, in seconds as in the trace.")],
    seed: Annotated[int | None, typer.Option(min=0, help="The run's seed.", show_default=False)] = None,
    span: Annotated[
        float, typer.Option("--for", min=0.001, help="Seconds to show, around that instant.")
    ] = 10.0,
    node: Annotated[
        str, typer.Option("--host", help="Show only what concerns this host.", show_default=False)
    ] = "",
    everything: Annotated[
        bool, typer.Option("--all", help="Show all messages, not only those of schedulers.")
    ] = False,
) -> None:
    """Run a scenario again and tell what happened around an instant."""
    from lucos.simulator.reports.replay import replay as replayed

    with working("running it again"):
        text = replayed(directory, at, seed=seed, for_s=span, node=node, everything=everything)
    print(text, end="")
