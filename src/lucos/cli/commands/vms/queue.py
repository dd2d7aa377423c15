"""Commands on the queue of vjobs."""

from __future__ import annotations

import getpass
import re
import sys
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import VjobRow
from lucos.api.client import Client
from lucos.cli.commands.vms.status import duration_s
from lucos.cli.guest_files import file_name
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import ForAll, Yes, confirm, group
from lucos.cli.output.columns import VJOB_COLUMNS, mib, state_word, whole_seconds
from lucos.cli.output.render import Column, rows_for_people, say, working
from lucos.cli.signatures import command
from lucos.cli.ve_files import packed, user_of_sudo
from lucos.common.errors import InputError, OperationFailed, Refused, Unreachable
from lucos.common.plain import counted, one_line
from lucos.common.retries import Attempts
from lucos.model import Event

app = typer.Typer()
queue = group(
    "Batch jobs in VMs, which wait for capacity and are preempted as a whole.",
    "luc job submit crunch.luc",
)
app.add_typer(queue, name="job")

_EMPTY = "the queue is empty; luc job submit FILE adds a job, and luc job history lists past ones"
POLL_S = 1.0
# `wait` outlasts a restart of the agent, or an election in the registry.
PATIENCE_S = 120.0
LISTED_MAX = 10

Job = Annotated[str, typer.Argument(help="A job or an array.")]


def _seconds(title: str, field: str) -> Column:
    return Column(title, lambda r: whole_seconds(s) if (s := getattr(r, field)) else "", right=True)


def _clock(row: VjobRow, age_s: float = 0.0) -> str:
    return time.strftime("%m-%d %H:%M:%S", time.localtime(row.time_s + age_s)) if row.time_s else ""


_HISTORY_COLUMNS = (
    Column("NO", lambda r: str(r.number), right=True),
    *VJOB_COLUMNS[:2],
    Column("USER", lambda r: r.user),
    Column("SUBMITTED", _clock, keep=True),
    _seconds("WAITED", "waited_s"),
    _seconds("RAN", "ran_s"),
    _seconds("SUSPENDED", "slept_s"),
    _seconds("CPU", "cpu_s"),
    Column("WHY", lambda r: r.why),
)


@command(
    queue, "luc job submit crunch.luc", "luc job submit crunch.luc --name night --priority 2 --deadline 8h"
)
def submit(
    cli: Cli,
    files: Annotated[list[Path], "VE files (.luc), one job each."],
    name: Annotated[str, "Use this name instead of the one in the file."] = "",
    priority: Annotated[
        int | None,
        typer.Option(min=-1000, max=1000, help="Jobs with a higher priority run first.", show_default="0"),
    ] = None,
    duration: Annotated[str, "The longest run time: 90s, 10m, 2h."] = "",
    deadline: Annotated[str, "Deadline, from now: 10m, 2h, 1d."] = "",
    only: Annotated[str, "Only these jobs of an array: 3,7-9."] = "",
    user: Annotated[
        str, typer.Option(help="The user whose fair share is charged.", show_default="the current user")
    ] = "",
    for_all: ForAll = False,
) -> None:
    """Add jobs to the queue, all or none. Options replace the job tables of the files."""
    if name and len(files) > 1:
        raise InputError(f"--name {name} is for one file, and there are {len(files)}")
    duration_max_s, due_s = (duration_s(text) if text else None for text in (duration, deadline))
    typing = user_of_sudo()
    user = user or (typing.pw_name if typing else getpass.getuser())
    if not re.fullmatch(r"[\w.@$\\-]{1,64}", user):
        raise InputError(f"{user!r} is not a user's name", hint="give --user up to 64 letters and digits")
    indexes, described = tuple(_indexes(only)), [packed(file, for_all=for_all) for file in files]
    client, jobs = cli.client, []
    for file, each in zip(files, described, strict=True):
        stored = ""
        if each.inputs:
            from lucos.cli.job_files import upload

            stored = upload(client, file, each.inputs)
        jobs.append(requests.JobFile(each.file, name, indexes, stored, user, priority, duration_max_s, due_s))
    with working("submitting", goes_on=True) as tell:
        rows = client.call(requests.Submit(files=tuple(jobs)), on_event=tell)
    cli.show(rows, lambda: _table(rows))


def _indexes(text: str) -> list[int]:
    found: set[int] = set()
    for part in text.split(",") if text else ():
        ends = re.fullmatch(r" *([0-9]{1,4})(?:-([0-9]{1,4}))? *", part)
        if not ends or int(ends[1]) > int(ends[2] or ends[1]):
            raise InputError(f"--only {text} is not a list of numbers", hint="write 7, or 3,7-9")
        found.update(range(int(ends[1]), int(ends[2] or ends[1]) + 1))
    return sorted(found)


def _table(rows: Sequence[VjobRow]) -> list[str]:
    """Format jobs as a table. Consecutive jobs of an array that wait for the same reason share a line."""
    lines: list[VjobRow] = []
    for row, before in zip(rows, [None, *rows], strict=False):
        alike = before and (before.array, before.index + 1, before.state, before.priority, before.why)
        if row.state == "waiting" and alike == (row.array, row.index, row.state, row.priority, row.why):
            lines[-1] = replace(lines[-1], name=f"{row.array}-[{lines[-1].index}..{row.index}]")
        else:
            lines.append(row)
    users = [Column("USER", lambda r: r.user)] if len({row.user for row in rows}) > 1 else []
    return rows_for_people(lines, (*VJOB_COLUMNS[:2], *users, *VJOB_COLUMNS[2:])) if rows else [_EMPTY]


@command(queue, "luc job ls", "luc job ls --watch", "luc job ls --format json", name="ls")
def queue_ls(
    cli: Cli,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Refresh the list; q or ctrl-C quits.")
    ] = False,
) -> None:
    """List jobs in order of submission, with their state, and why a job does not run."""
    if watch and cli.for_people and sys.stdout.isatty():
        from lucos.cli.output import live_view

        live_view.watch(lambda: _table(cli.call(requests.Queue())))
    else:
        found = cli.call(requests.Queue())
        cli.show(found, lambda: _table(found))


@command(queue, "luc job cancel crunch --yes")
def cancel(cli: Cli, name: Job, yes: Yes = False) -> None:
    """Remove a job from the queue, and power its VMs off."""
    confirm(f"cancel {name} and cut the power of its VMs?", yes)
    cli.show_rows([cli.call(requests.Cancel(name))], VJOB_COLUMNS)


@command(
    queue,
    "luc job priority night 5",
    "luc job priority sweep -1",
    context_settings={"ignore_unknown_options": True},
)
def priority(
    cli: Cli,
    name: Job,
    value: Annotated[int, typer.Argument(min=-1000, max=1000, help="Jobs with a higher priority run first.")],
) -> None:
    """Change the priority of a job in the queue."""
    rows = cli.call(requests.Prioritize(name, value))
    cli.show(rows, lambda: _table(rows))


@command(queue, "luc job wait night && luc job results night", "luc job wait --timeout 2h")
def wait(
    cli: Cli,
    names: Annotated[
        list[str] | None, typer.Argument(help="Jobs or arrays.", show_default="all in the queue")
    ] = None,
    timeout: Annotated[str, "Give up after this time: 90s, 2h."] = "",
) -> None:
    """Wait until jobs have ended. Exits with 6 if one failed or was cancelled, and with 4 at the timeout."""
    until_s = time.monotonic() + (duration_s(timeout) if timeout else float("inf"))
    client = cli.client
    rows = [row for name in names or () for row in client.call(requests.History(name))]
    numbers = {row.number for row in rows or client.call(requests.Queue())}
    heard_s = time.monotonic()
    with working(f"waiting for {counted(len(numbers), 'job')}", goes_on=True) as tell:
        for _ in Attempts(POLL_S, until_s - time.monotonic()):
            try:
                client = Client(cli.socket)
                if not (left := [row for row in client.call(requests.Queue()) if row.number in numbers]):
                    rows = [row for row in client.call(requests.History()) if row.number in numbers]
                    break
                tell(Event(0.0, "", "", _states(left), ""))
                heard_s = time.monotonic()
            except Unreachable:
                if time.monotonic() > heard_s + PATIENCE_S:
                    raise
        else:
            raise Unreachable(
                f"not all jobs have ended within {timeout}", hint="the jobs continue: luc job ls"
            )
    cli.show(rows, lambda: [_states(rows) or _EMPTY])
    _check_finished(rows)
    if len(rows) < len(numbers):
        raise OperationFailed(f"the history has dropped {counted(len(numbers) - len(rows), 'job')} meanwhile")


def _states(rows: Sequence[VjobRow]) -> str:
    return ", ".join(f"{n} {state_word(state)}" for state, n in Counter(row.state for row in rows).items())


def _check_finished(rows: Sequence[VjobRow]) -> None:
    if bad := [row for row in rows if row.ended and row.state != "finished"]:
        lines = [
            f"{r.name} failed: {r.why}" if r.why else f"{r.name} was cancelled" for r in bad[:LISTED_MAX]
        ]
        lines += [f"and {len(bad) - LISTED_MAX} more"] if len(bad) > LISTED_MAX else []
        command = "log" if any(ended.log for ended in bad[0].exits.values()) else "history"
        raise OperationFailed("\n".join(lines), hint=f"luc job {command} {bad[0].name} shows more")


@command(queue, "luc job history", "luc job history night --format json")
def history(
    cli: Cli, name: Annotated[str, typer.Argument(help="A job or an array.", show_default="all")] = ""
) -> None:
    """Show when jobs waited, ran and were suspended, what they used, and how they ended."""
    rows = cli.call(requests.History(name))
    cli.show_rows(rows, _HISTORY_COLUMNS, empty="no job yet; luc job submit FILE adds one")
    if name and len(rows) == 1 and cli.for_people:
        (row,) = rows
        print()
        end = [(row.state, row.age_s)] if row.ended else []
        for state, age_s in [("submitted", 0.0), *row.turns, *end]:
            print(f"{_clock(row, age_s) or whole_seconds(age_s)}  {state_word(state)}")
        again = f", {counted(row.restarts, 'restart')}" if row.restarts else ""
        where = f" on {', '.join(row.nodes)}" if row.nodes else ""
        print(f"\n{counted(row.vms, 'VM')} with {mib(row.memory_mib)}{where}{again}")
        for vm, ended in sorted(row.exits.items()):
            code = "" if ended.code is None else f"exit code {ended.code}"
            print(one_line(f"{vm}: {'; '.join(filter(None, (code, ended.error)))}"))
        if row.ended:
            print(f"kept until {time.strftime('%Y-%m-%d %H:%M', time.localtime(time.time() + row.keep_s))}")


@command(queue, "luc job show night", name="show")
def job_show(cli: Cli, name: Job) -> None:
    """Show the state and the history of a job."""
    history(cli, name)


def _with_command(client: Client, name: str) -> list[VjobRow]:
    rows = client.call(requests.History(name))
    if not any(row.key for row in rows):
        raise Refused(f"{name} has no command, so it leaves no files", hint='write run = "..." under [job]')
    return rows


@command(queue, "luc job log night", "luc job log sweep-7")
def log(cli: PlainCli, name: Job) -> None:
    """Print what a job's command wrote to standard output and error; while it runs, the last 64 KiB."""
    from lucos.cli.job_files import print_log

    rows = _with_command(cli.client, name)
    for row in rows:
        print_log(cli.client, row, titles=len(rows) > 1 or row.vms > 1)
    if silent := [row for row in rows if row.state != "running" and not row.exits]:
        say(f"jobs without output: {_states(silent)}; luc job history {name} says why")


@command(queue, "luc job results night -o out")
def results(
    cli: PlainCli,
    name: Job,
    folder: Annotated[
        Path | None, typer.Option("--output", "-o", help="The folder to write to.", show_default="its name")
    ] = None,
    force: Annotated[bool, "Write into a folder that has files."] = False,
) -> None:
    """Copy the results of a job here. Each job of an array, and each of several VMs, gets a folder."""
    from lucos.cli.job_files import download

    client, folder = cli.client, folder or Path(name)
    rows = _with_command(client, name)
    if not force and folder.is_dir() and any(folder.iterdir()):
        raise Refused(f"{folder} is not empty", hint="choose another with -o, or overwrite with --force")
    copied = set()
    with working(f"copying the results of {name}") as tell:
        for row in rows:
            place = folder / file_name(row.name) if row.array.lower() == name.lower() else folder
            for vm, ended in row.exits.items() if row.ended else ():
                if ended.results:
                    own = place / file_name(vm.partition(".")[2]) if row.vms > 1 else place
                    download(client, ended.results, own, tell)
                    copied.add(row.number)
    if copied:
        print(f"copied the results of {counted(len(copied), 'job')} to {folder}", flush=True)
    if left := [row for row in rows if not row.ended]:
        raise Refused(f"{name} has not ended: {_states(left)}", hint=f"luc job wait {name}")
    _check_finished(rows)
    if not copied:
        raise Refused(f"{name} names no results", hint=f"luc job log {name} shows its output")


@command(queue, "luc job rm night --yes", name="rm")
def queue_rm(cli: PlainCli, name: Job, yes: Yes = False) -> None:
    """Delete a job that has ended from the history, with its output and results."""
    confirm(f"delete the output and results of {name}?", yes)
    rows = cli.call(requests.Purge(name))
    print(f"deleted {counted(len(rows), 'job')}")
