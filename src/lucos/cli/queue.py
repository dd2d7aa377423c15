"""Commands on the queue of vjobs: submit, ls, cancel."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from lucos.agent import requests
from lucos.agent.client import Client
from lucos.agent.protocol import VjobRow
from lucos.cli.options import ForAll, Format, Output, Socket, Yes, confirm, examples, group
from lucos.cli.render import rows_for_people, show_rows
from lucos.cli.rows import VJOB_COLUMNS
from lucos.cli.vefiles import job_of
from lucos.cli.view import duration_s
from lucos.errors import InputError

app = typer.Typer()
queue = group(
    "Jobs in VMs that wait until there is room, and give way to others as a whole.",
    "luc queue submit crunch.luc",
)
app.add_typer(queue, name="queue")

_EMPTY = "the queue is empty; luc queue submit FILE puts a vjob in it"
SUBMIT_TIMEOUT_S = 60.0


@queue.command(
    epilog=examples(
        "luc queue submit crunch.luc", "luc queue submit crunch.luc --name night --priority 2 --deadline 8h"
    )
)
def submit(
    files: Annotated[list[Path], typer.Argument(help="VE files (.luc), one job each.")],
    name: Annotated[str, typer.Option(help="Another name than the file's.", show_default=False)] = "",
    priority: Annotated[
        int | None, typer.Option(min=-1000, max=1000, help="The highest goes first.", show_default="0")
    ] = None,
    duration: Annotated[
        str, typer.Option(help="How long it runs at the longest: 90s, 10m, 2h.", show_default=False)
    ] = "",
    deadline: Annotated[str, typer.Option(help="Deadline, from now: 10m, 2h, 1d.", show_default=False)] = "",
    for_all: ForAll = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Add jobs to the queue, all or none. Options replace the job tables of the files."""
    if name and len(files) > 1:
        raise InputError(f"--name {name} is for one file, and there are {len(files)}")
    said: dict[str, float] = {} if priority is None else {"priority": priority}
    said |= {"duration_s": duration_s(duration)} if duration else {}
    said |= {"deadline_s": duration_s(deadline)} if deadline else {}
    vjobs = [msgspec.structs.replace(job_of(file, name, for_all=for_all), **said) for file in files]
    rows = Client(socket).call(requests.Submit(vjobs), answer_timeout_s=SUBMIT_TIMEOUT_S)
    show_rows(rows, VJOB_COLUMNS, output)


@queue.command("ls", epilog=examples("luc queue ls", "luc queue ls --watch", "luc queue ls -o json"))
def queue_ls(
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Draw it again and again; q or ctrl-C leaves.")
    ] = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """List jobs in order of submission, with their state, and why a job does not run."""
    client = Client(socket)

    def rows() -> list[VjobRow]:
        return client.call(requests.Queue())

    if watch and output is Format.TABLE and sys.stdout.isatty():
        from lucos.cli import live

        live.watch(lambda: rows_for_people(found, VJOB_COLUMNS) if (found := rows()) else [_EMPTY])
    else:
        show_rows(rows(), VJOB_COLUMNS, output, empty=_EMPTY)


@queue.command(epilog=examples("luc queue cancel crunch --yes"))
def cancel(
    name: Annotated[str, typer.Argument(help="The job.")],
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Remove a job from the queue, and end its VMs at once."""
    confirm(f"cancel {name} and cut the power of its VMs?", yes)
    show_rows([Client(socket).call(requests.Cancel(name))], VJOB_COLUMNS, output)
