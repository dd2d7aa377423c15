"""Commands that convert recorded loads into traces."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.cli.options import Format, Output, group, memory_option
from lucos.cli.output.render import show
from lucos.cli.signatures import command

app = typer.Typer()
trace = group("Recorded VMs and their loads, for the simulator.", "luc trace import azure-2017 downloads")
app.add_typer(trace, name="trace")


@command(
    trace,
    "luc trace import planetlab 20110303.tar.gz -o planetlab.npz",
    "luc trace import azure-2017 downloads --vms 2400 --duration-s 86400 -o azure.npz",
    "luc trace import csv load.csv --memory 4096 -o mine.npz",
    "luc trace import swf KTH-SP2-1996-2.1-cln.swf.gz --cpus 4 -o kth.npz",
    name="import",
)
def import_(
    form: Annotated[
        str,
        typer.Argument(
            metavar="FORMAT",
            help="planetlab, bitbrains, azure-2017, azure-2019, google-2011, google-2019, alibaba-2018, swf; "
            "csv: a table of your own.",
        ),
    ],
    source: Annotated[list[Path], "Folders, archives or files. Name a file of VMs before files of samples."],
    file: Annotated[Path, typer.Option("-o", help="Write the trace here.")] = Path("trace.npz"),
    begin_s: Annotated[
        float, typer.Option(min=0, help="Skip this much time at the start of the trace.")
    ] = 0.0,
    duration_s: Annotated[float, typer.Option(min=0, help="The length of time to import; 0: all.")] = 0.0,
    vms: Annotated[int, typer.Option(min=0, help="Sample this many VMs; 0: all.")] = 0,
    seed: Annotated[int, typer.Option(min=0, help="The seed of the sample.")] = 1,
    cpu: Annotated[
        float, typer.Option("--cpus", min=0.01, help="Virtual CPUs, where the trace does not say.")
    ] = 1.0,
    memory_mib: Annotated[
        float, memory_option("Memory, where the trace does not say.", 1, number=float)
    ] = 1024.0,
    machine_cores: Annotated[
        float,
        typer.Option(
            "--machine-cpus", min=1, help="Cores of the largest machine, for traces with relative sizes."
        ),
    ] = 64.0,
    machine_memory_mib: Annotated[
        float,
        memory_option(
            "Memory of the largest machine, for traces with relative sizes.",
            1,
            number=float,
            name="--machine-memory",
        ),
    ] = 262144.0,
    idle_ends: Annotated[bool, "Stop VMs after two idle samples in a row, as CloudSim does."] = False,
    output: Output = Format.TABLE,
) -> None:
    """Convert a downloaded public trace, or your own table, into a trace for the simulator."""
    from lucos.simulator.traces.balance import core_hours
    from lucos.simulator.traces.formats import import_trace
    from lucos.simulator.traces.recorder import ImportOptions

    wishes = ImportOptions(
        begin_s, duration_s, vms, seed, cpu, memory_mib, machine_cores, machine_memory_mib, idle_ends
    )
    summary = import_trace(form, source, file, wishes)
    lines = [
        f"read: {summary['read_vms']:,} VMs that used {core_hours(summary['read_core_h'])}",
        *(f"left out: {note}" for note in summary["left_out"]),
        *(
            f"filled in: load {when}: {core_hours(core_h)}"
            for when, core_h in summary["filled_core_h"].items()
        ),
        *(f"assumed: {note}" for note in summary["assumed"]),
        *(f"warning: {note}" for note in summary["warnings"]),
        f"{file}: {summary['vms']:,} VMs, {summary['changes']:,} changes of load, "
        f"{core_hours(summary['core_h'])} in {summary['sampled_s']:,.0f} s",
    ]
    show(summary, output, lambda: lines)
