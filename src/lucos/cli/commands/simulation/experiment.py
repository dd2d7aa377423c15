"""Commands on experiments: run, report, fit."""

from __future__ import annotations

import shlex
import signal
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lucos.cli.options import Format, Output, group
from lucos.cli.output.render import Column, rows_for_people, say, show, working
from lucos.cli.signatures import command
from lucos.common.errors import InputError, Refused
from lucos.common.plain import one_line

if TYPE_CHECKING:
    from lucos.experiments import Results

app = typer.Typer()
experiment = group(
    "Experiments: deploy VMs, do steps, measure, and repeat for each combination of parameters.",
    "luc experiment run experiments/stress.toml --simulated",
)
app.add_typer(experiment, name="experiment")

_ERRORS = (
    Column("HELD OUT", lambda r: r.cases, keep=True),
    Column("COUNT", lambda r: str(r.count), right=True),
    Column("MEDIAN %", lambda r: f"{r.median_pct:.1f}", right=True),
    Column("P90 %", lambda r: f"{r.p90_pct:.1f}", right=True),
    Column("WORST %", lambda r: f"{r.worst_pct:.1f}", right=True),
    Column("UNFITTED MEDIAN %", lambda r: f"{r.unfitted_pct:.1f}", right=True),
)


@command(
    experiment,
    "luc experiment run experiments/stress.toml --simulated",
    "luc experiment run experiments/stress.toml --set at_once=4 --set repeat=1 -o results/four",
)
def run(
    file: Annotated[Path, "The experiment's file."],
    simulated: Annotated[bool, "Run it in the simulator."] = False,
    sets: Annotated[
        list[str] | None,
        typer.Option(
            "--set", help="key=value for a parameter or for repeat; may be repeated.", show_default=False
        ),
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option("-o", help="Keep results here. Default: under results/.", show_default=False),
    ] = None,
    model: Annotated[Path | None, "Simulate with this file of luc experiment fit."] = None,
    socket: Annotated[str, "Run on this agent's cluster, not in a lab."] = "",
    output: Output = Format.TABLE,
) -> None:
    """Run each combination of an experiment, and keep its results.

    Type the same command again to finish an experiment that was interrupted. Exits with 6 when a run failed.
    """
    from lucos.cli.ve_files import read_as_typed, user_of_sudo
    from lucos.common.tomlfile import read_value
    from lucos.environments.vefile.options import ReadOptions
    from lucos.experiments import Experiment

    values = {}
    for text in sets or ():
        key, equals, value = text.partition("=")
        if not equals:
            raise InputError(f"--set {text}: not of the form key=value", hint="--set repeat=1")
        values[key] = read_value(value)
    if model and not simulated:
        raise InputError("--model is for the simulator", hint="add --simulated")
    loaded = Experiment(file, values, model=model, reading=ReadOptions(read_as_typed))
    if any(step.do == "local" for one in loaded.runs for step in one.tables.step) and user_of_sudo():
        raise Refused(
            f"{file} has a local step, which would run as root", hint="read it, then use a root shell"
        )
    directory = directory or Path("results", loaded.runs[0].name + ("-simulated" if simulated else ""))
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        results = loaded.run(directory, simulated=simulated, socket=socket, say=say)
    except KeyboardInterrupt:
        say("interrupted; the same command continues where it stopped")
        raise
    finally:
        signal.signal(signal.SIGTERM, before)
    _show(results, output)
    say(f"luc experiment report {shlex.quote(str(directory))} writes plots and CSV files")


@command(experiment, "luc experiment report results/stress --parquet")
def report(
    directory: Annotated[Path, "The folder of an experiment's results."],
    parquet: Annotated[bool, "Write runs.parquet too."] = False,
    output: Output = Format.TABLE,
) -> None:
    """Show means with confidence intervals, and write them as HTML with plots and as CSV."""
    from lucos.experiments import Results, write_report

    results = Results(directory)
    _show(results, output)
    with working("writing the report"):
        written = write_report(results, parquet=parquet)
    say(f"wrote {', '.join(map(str, written))}")


@command(experiment, "luc experiment fit results/migrations -o model.toml")
def fit(
    directories: Annotated[list[Path], "Folders with results of experiments."],
    model: Annotated[
        Path | None, typer.Option("-o", help="Write the model here.", show_default=False)
    ] = None,
    output: Output = Format.TABLE,
) -> None:
    """Fit the simulator's migrations and boots to results, and show its errors on held-out runs."""
    from lucos import experiments
    from lucos.common.tomlfile import to_toml

    results = [experiments.Results(directory) for directory in directories]
    with working("fitting"):
        found = experiments.fit(*results)
    text = to_toml({"hypervisor": found.hypervisor}).lstrip()
    for each in results:
        say(f"{each.directory}: {len(each.runs)} runs; testbed: {each.heading.testbed}")
    show(found, output, lambda: [*text.splitlines(), "", *rows_for_people(found.held_out, _ERRORS)])
    if model is not None:
        try:
            model.write_text(text, encoding="utf-8")
        except OSError as error:
            raise InputError(f"cannot write {model}: {error.strerror}") from None


def _show(results: Results, output: Format) -> None:
    from lucos.experiments.report import missing_of

    missing = "\n  ".join(missing_of(results))
    show(results.rows(), output, lambda: _lines(results) + (["", missing] if missing else []))
    if missing and output is not Format.TABLE:
        say(missing)


def _lines(results: Results) -> list[str]:
    from lucos.experiments.file import label_of
    from lucos.experiments.report import caption_of, cells_of, figures_by_step, measure_of

    lines = [f"{results.heading.about.name}: {caption_of(results)}"]
    for step, figures in figures_by_step(results).items():
        head, *rows = cells_of(results, figures)
        columns = [
            Column(one_line(t.upper()), itemgetter(n), right=True, keep=True) for n, t in enumerate(head)
        ]
        lines += ["", f"step {step}", *rows_for_people(rows, columns)]
    for published in results.heading.published:
        ours = [f"  {s.interval}  {label_of(keys)}" for keys, s in results.ours(published)] or [
            "  not measured"
        ]
        text = [
            f"published: {published.claim} ({published.source})",
            f"ours: {measure_of(results, published)}",
            *ours,
        ]
        lines += ["", *map(one_line, text)]
    return lines
