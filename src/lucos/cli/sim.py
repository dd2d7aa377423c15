"""Commands on the simulator: run scenarios and sweeps."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lucos.cli.options import Format, examples, group
from lucos.cli.render import Column, rows_for_people, say, show
from lucos.cli.simreport import add_to, compared_lines
from lucos.errors import InputError, OperationFailed
from lucos.plain import one_line

if TYPE_CHECKING:
    from lucos.simulator.experiment import Run
    from lucos.simulator.run import LawsMode, Tell
    from lucos.simulator.sweep import Sweep

_TOLD_EACH_S = 30.0

app = typer.Typer()
sim = group("The simulator: scenarios of whole LUCs on this one machine.", "luc sim run demo")
app.add_typer(sim, name="sim")


@sim.command(
    epilog=examples(
        "luc sim run demo",
        "luc sim run seed-10k --seed 7 -o results/seed-10k",
        "luc sim run vmplaces --set hosts=512 --set strategy=entropy -o results/512",
        "luc sim run mine.toml --set load.mean_pct=80 --jobs 4 -o results/mine",
        "luc sim run vmplaces --dask tcp://head:8786 -o results/vmplaces",
    )
)
def run(
    scenario: Annotated[str, typer.Argument(help="A scenario's file, or the name of one that is shipped.")],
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
    dask: Annotated[
        str, typer.Option(help="Run on the Dask cluster with this scheduler.", show_default=False)
    ] = "",
    laws: Annotated[
        bool, typer.Option("--laws", help="Check the laws after every event; stop at the first broken.")
    ] = False,
    directory: Annotated[
        Path | None, typer.Option("-o", help="Write summary and traces here.", show_default=False)
    ] = None,
    output: Annotated[Format, typer.Option("--format", help="The output format.")] = Format.TABLE,
) -> None:
    """Run a scenario, or all runs of its sweep.

    Type the same command again to finish a sweep that was interrupted.

    Exits with 6 when a law was broken or a run failed.
    """
    from lucos.simulator.experiment import load_runs, scenario_path

    notes: list[str] = []
    runs = load_runs(scenario_path(scenario), sets or (), seed, notes)
    for note in dict.fromkeys(notes):
        say(one_line(note))
    mode: LawsMode = "every-event" if laws else "light"
    if len(runs) == 1 and not dask:
        summaries = [_one(runs[0], directory, mode)]
    elif directory is None:
        raise InputError(f"{len(runs)} runs need a folder for their results", hint="add -o results")
    else:
        summaries = _sweep(runs, directory, mode, jobs or os.cpu_count() or 1, dask)
    _show(summaries, directory, output)
    for said in summaries:
        if said["laws_broken"]:
            first = f"{said['scenario']} seed {said['seed']}: {said['laws_broken'][0]}"
            raise OperationFailed(f"laws were broken: {first}", hint="luc sim replay shows what led to it")


# --- One run ----------------------------------------------------------------------------------------


def _one(run: Run, directory: Path | None, laws: LawsMode) -> dict[str, Any]:
    from lucos.simulator.run import run_one

    with _bar(run) as tell:
        return run_one(run.scenario, run.seed, directory, progress=tell, laws=laws)


@contextmanager
def _bar(run: Run) -> Iterator[Tell]:
    """How far the run is, with simulated and real speed: a bar on terminals, else a line now and then."""
    if not sys.stderr.isatty():
        told_s = 0.0

        def say_some(progress: Any) -> None:
            nonlocal told_s
            if progress.wall_s - told_s >= _TOLD_EACH_S and progress.simulated_s < progress.duration_s:
                told_s = progress.wall_s
                words = f"{progress.simulated_s:,.0f} of {progress.duration_s:,.0f} s after {told_s:,.0f} s"
                say(f"{run.scenario.name} seed {run.seed}: {words}")

        yield say_some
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


def _sweep(runs: list[Run], directory: Path, laws: LawsMode, jobs: int, dask: str) -> list[dict[str, Any]]:
    from lucos.simulator.sweep import Sweep

    with _states() as tell:
        sweep = Sweep(runs, directory, laws=laws, changed=tell)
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
    """How many runs are in which state: a line that changes on terminals, a line at each end elsewhere."""
    from lucos.simulator.sweep import RunState

    def line(sweep: Sweep) -> str:
        counts = (f"{sweep.count(state)} {state}" for state in RunState)
        under_way = [folder for folder, state in sweep.states.items() if state is RunState.RUNNING]
        return ", ".join(counts) + (f": {' '.join(under_way[:3])}" if under_way else "")

    if not sys.stderr.isatty():
        ended = -1

        def told(sweep: Sweep) -> None:
            nonlocal ended
            now = sweep.count(RunState.DONE) + sweep.count(RunState.FAILED)
            if now != ended:
                ended = now
                say(line(sweep))

        yield told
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
        from lucos.simulator.compare import caveats, compare

        lines = [*compared_lines(compare([directory])), *caveats([directory])]
    else:
        lines = _facts(summaries[0])
    print("\n".join(lines))
    if directory is not None:
        print(f"\nresults are in {one_line(str(directory))}")


# What the table of one run says: words, and the summary's field with its unit.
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
    from lucos.simulator.compare import figure

    title = (
        f"{summary['scenario']}: {summary['strategy']}, {summary['hosts']} hosts, {summary['vms']} VMs, "
        f"seed {summary['seed']}{', a synthetic trace' * (summary.get('trace') == 'synthetic')}"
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
        rows.append(("laws", "; ".join(summary["laws_broken"][:3]) or "none broken"))
    columns = (Column("WHAT", lambda r: r[0], keep=True), Column("FIGURES", lambda r: r[1], keep=True))
    return [title, "", *rows_for_people(rows, columns), *map(one_line, summary.get("load_notes", ()))]


def _number(value: float) -> str:
    return f"{value:,.0f}" if value == int(value) or abs(value) >= 1000 else f"{value:.3g}"


add_to(sim)
