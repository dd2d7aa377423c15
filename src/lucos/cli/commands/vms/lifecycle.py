"""Commands that change VEs and VMs: run, pause, stop, start, reboot, rm, migrate and others."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from lucos.api import requests
from lucos.api.answers import Outcome, VeRow
from lucos.api.client import Client
from lucos.api.requests import Request
from lucos.cli.commands.vms.status import fact
from lucos.cli.options import (
    ForAll,
    Format,
    Output,
    Socket,
    Tagged,
    TimeoutS,
    WaitS,
    Watch,
    Yes,
    confirm,
    examples,
    tags_of,
)
from lucos.cli.output.columns import OUTCOME_COLUMNS, VE_COLUMNS, VM_COLUMNS
from lucos.cli.output.render import say, show_rows, working
from lucos.cli.ve_files import client_for, packed
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import counted, one_line
from lucos.model.vm.fields import SHUTDOWN_MAX_S

app = typer.Typer()


T = TypeVar("T")
Target = Annotated[str, typer.Argument(help="A VM, or a VE for all its VMs.", show_default=False)]
Vm = Annotated[str, typer.Argument(help="The VM: VE.NAME, or NAME when only one VM has it.")]


@app.command(epilog=examples("luc run web.luc", "luc run web.luc --watch --timeout 120"))
def run(
    file: Annotated[Path, typer.Argument(help="The VE file (.luc).")],
    watch: Watch = False,
    timeout_s: WaitS = None,
    for_all: ForAll = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Start the virtual environment that a file describes, and wait until its VMs run.

    A stopped VE starts with its existing disks.
    """
    name, described, notes, _ = packed(file, for_all=for_all)
    for path in notes:
        say(f"{name}: its VMs get the contents of {one_line(path)}")
    request = requests.Run(timeout_s=timeout_s, file=described)
    begin(request, name, watch, output, client_for(described, socket).path)


def begin(request: Request[VeRow], name: str, watch: bool, output: Format, socket: str) -> None:
    """Start a VE, and show how to reach it."""
    client = Client(socket)
    row = act(request, f"starting {name}", watch, client.path)
    if output is Format.TABLE:
        vms = client.call(requests.Ps(row.name))
        if any("/" in node for node in row.nodes):
            others = client.call(requests.SiteVms(ve=row.name))
            vms += others
        show_rows(vms, VM_COLUMNS, output)
        if any(vm.address for vm in vms):
            for what, value in client.call(requests.Info(row.name)).facts.items():
                say(f"{what}: {one_line(fact(value))}")
    else:
        show_rows([row], VE_COLUMNS, output)


@app.command(epilog=examples("luc pause shop", "luc pause shop.web1"))
def pause(
    target: Target = "",
    tag: Tagged = None,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Freeze VMs. They keep their memory and use no CPU."""
    tags, what = selection(target, tag)
    report(act(requests.Pause(target, tags), f"pausing {what}", watch, socket), output)


@app.command(epilog=examples("luc suspend shop", "luc suspend shop --watch"))
def suspend(
    ve: Annotated[str, typer.Argument(help="The VE.", show_default=False)] = "",
    tag: Tagged = None,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Save the memory of a whole VE and free its hosts, until luc resume."""
    tags, what = selection(ve, tag)
    report(act(requests.Suspend(ve, tags), f"suspending {what}", watch, socket), output)


@app.command(epilog=examples("luc resume shop", "luc resume shop.web1"))
def resume(
    target: Target = "",
    tag: Tagged = None,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Resume a suspended VE, or paused VMs."""
    tags, what = selection(target, tag)
    report(act(requests.Resume(target, tags), f"resuming {what}", watch, socket), output)


@app.command(
    epilog=examples(
        "luc stop shop",
        "luc stop shop.db2",
        "luc stop --tag test",
        "luc stop shop --keep",
        "luc stop shop --store",
        "luc stop shop --shutdown-timeout 3600",
    )
)
def stop(
    target: Target = "",
    tag: Tagged = None,
    keep: Annotated[
        bool, typer.Option("--keep", help="Make a checkpoint first, for luc checkpoint restore.")
    ] = False,
    store: Annotated[
        bool, typer.Option("--store", help="Wait until the image store has their disks.")
    ] = False,
    timeout_s: Annotated[
        float | None,
        typer.Option(
            "--shutdown-timeout",
            min=1,
            max=SHUTDOWN_MAX_S,
            help="Cut the power of guests that still run after this many seconds.",
            show_default="shutdown_timeout_s of the VE file, or 600",
        ),
    ] = None,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Shut VMs down, as their power button would.

    Their disks stay on their hosts for luc start, unless the VE file says disk = "fresh".
    After ten minutes the hosts bring them to the image store.
    """
    tags, what = selection(target, tag)
    if keep:
        kept = act(requests.Checkpoint(target, tags=tags), f"keeping {what}", watch, socket)
        if not all(outcome.ok for outcome in kept):
            report(kept, output)
    report(
        act(requests.Stop(target, timeout_s or 0.0, store, tags), f"stopping {what}", watch, socket), output
    )


@app.command(epilog=examples("luc start shop", "luc start shop.db2"))
def start(
    target: Target = "",
    tag: Tagged = None,
    from_store: Annotated[
        bool,
        typer.Option(
            "--from-store", help="Use the disks in the store; a lost host's newer copies go to the trash."
        ),
    ] = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Start stopped or failed VMs with their disks, on any host."""
    tags, what = selection(target, tag)
    outcomes = act(requests.Start(target, from_store, tags), f"starting {what}", watch, socket)
    started = f"{what} are started already" if tags else f"{what} is started already"
    report(outcomes, output, empty=f"{started}; luc ps shows {'their' if tags else 'its'} state")


@app.command(
    epilog=examples("luc rm shop", "luc rm shop --keep-disks", "luc rm shop.db2 --yes", "luc rm --tag test")
)
def rm(
    target: Target = "",
    tag: Tagged = None,
    keep_disks: Annotated[
        bool,
        typer.Option("--keep-disks", help="Make images of the disks: shop.db2 becomes the image shop-db2."),
    ] = False,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Delete a VE or a VM, with its disks and checkpoints. Data disks stay: luc disk ls.

    luc trash restore ve works for a day. The disks use space until then, or until luc trash purge.
    """
    tags, what = selection(target, tag)
    its = "their" if tags else "its"
    how = f"and make images of {its} disks" if keep_disks else f"with {its} disks"
    seen = confirm_selection(target, tags, socket, f"delete {what} {how}? {its} checkpoints go, too", yes)
    request = requests.Delete(target, keep_disks, tags, seen)
    report(act(request, f"deleting {what}", watch, socket), output)
    print_undo(target or "VE", output)


def print_undo(target: str, output: Format) -> None:
    if output is Format.TABLE and sys.stderr.isatty():
        say(
            f"luc trash restore ve {target.partition('.')[0]} takes this back; luc trash ls says for how long"
        )


@app.command(epilog=examples("luc reboot shop.web1", "luc reboot shop"))
def reboot(
    target: Target = "",
    tag: Tagged = None,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Reboot VMs: their guests shut down cleanly, and boot again with any pending changes."""
    tags, what = selection(target, tag)
    report(act(requests.Reboot(target, tags=tags), f"rebooting {what}", watch, socket), output)


@app.command(epilog=examples("luc reset shop.web1 --yes"))
def reset(
    target: Target = "",
    tag: Tagged = None,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Reset VMs that hang, as their reset button would."""
    tags, what = selection(target, tag)
    lost = "they have not written to their disks" if tags else "it has not written to its disk"
    seen = confirm_selection(target, tags, socket, f"reset {what}? what {lost} yet is lost", yes)
    report(act(requests.Reboot(target, True, tags, seen), f"resetting {what}", watch, socket), output)


@app.command(epilog=examples("luc kill shop.web1 --yes"))
def kill(
    target: Target = "",
    tag: Tagged = None,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Power VMs off immediately. Their disks are kept for luc start."""
    tags, what = selection(target, tag)
    seen = _show_selected(tags, socket) if tags else ()
    confirm(f"cut the power of {what}?", yes)
    report(act(requests.Kill(target, tags, seen), f"killing {what}", watch, socket), output)


@app.command(epilog=examples("luc migrate shop.web1 h3", "luc migrate shop.db", "luc migrate shop.db lyon"))
def migrate(
    vm: Vm,
    node: Annotated[
        str, typer.Argument(help="HOST, SITE or SITE/HOST; else its replica's host, or the least loaded.")
    ] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Migrate even if QEMU is too old to be safe.")
    ] = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Live-migrate a VM to another host. Naming its current host cancels a migration in progress."""
    report(
        [act(requests.Migrate(vm, node, force), f"moving {vm} to {node or 'another host'}", watch, socket)],
        output,
    )


@app.command(
    epilog=examples(
        "luc load shop.web1 cpu:80", "luc load shop.db1 tick+dirty:20", "luc load h1 cpu:28   # its VMs"
    )
)
def load(
    vm: Annotated[str, typer.Argument(help="A VM; or a VE or a host for all its VMs.")],
    workload: Annotated[str, typer.Argument(help="idle, cpu:PERCENT, dirty:MIB_PER_S, tick; joined by +.")],
    timeout_s: TimeoutS = 300.0,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Change the workload of VMs that run the mini image."""
    from lucos.model.vm.workload import check_workload

    check_workload(workload)
    outcomes = Client(socket).call(
        requests.Workload(vm, workload, timeout_s),
        on_event=lambda event: say(one_line(event.text)),
    )
    report(outcomes, output)


@app.command(epilog=examples("luc console shop.web1", "luc console tick.clock | head"))
def console(vm: Vm, socket: Socket = "") -> None:
    """Connect to a VM's serial console; ctrl-] quits. In a pipe, print its output until interrupted."""
    from lucos.cli.output.terminal import attach

    line, buffered = Client(socket).console(vm)
    with line:
        attach(line, buffered, vm)


def act(request: Request[T], doing: str, watch: bool, socket: str) -> T:
    """Ask the agent for a change, and show its events meanwhile."""
    client = Client(socket)
    try:
        with working(doing, watch=watch, goes_on=True) as tell:
            return client.call(request, on_event=tell)
    except KeyboardInterrupt:
        if isinstance(request, requests.Drain):
            say(f"luc host undrain {request.node} stops the drain")
        elif name := client.operation_id:
            say(f"luc operation wait {name} shows how it ends; if it has begun, luc operation cancel {name}")
        raise


def report(outcomes: list[Outcome], output: Format, empty: str = "nothing") -> None:
    """Print how each action ended; raises `OperationFailed` when one failed."""
    show_rows(outcomes, OUTCOME_COLUMNS, output, empty=empty)
    failed = [outcome for outcome in outcomes if not outcome.ok]
    if failed:
        first = f"{failed[0].vm}: {failed[0].error or 'no reason given'}"
        what = f"{len(failed)} of {len(outcomes)} VMs, {first}" if len(outcomes) > 1 else first
        raise OperationFailed(f"failed for {what}", hint=f"luc events and luc info {failed[0].vm} say more")


def selection(target: str, tag: list[str] | None) -> tuple[tuple[str, ...], str]:
    """Check that either `target` or tags are given. Returns the tags, and a label for messages."""
    tags = tags_of(tag)
    if not (target or tags):
        raise InputError("no VM or VE is named", hint="give a name, or --tag; luc ps -a lists all VMs")
    if target and tags:
        raise InputError(f"both {target} and --tag are given", hint="leave one of them out")
    return tags, target or f"the VEs tagged {' and '.join(tags)}"


def confirm_selection(
    target: str, tags: tuple[str, ...], socket: str, question: str, yes: bool
) -> tuple[str, ...]:
    """As `confirm_known`. Returns the VEs that the `tags` select, which it shows first."""
    if not tags:
        confirm_known(target, socket, question, yes)
        return ()
    seen = _show_selected(tags, socket)
    confirm(question, yes)
    return seen


def _show_selected(tags: tuple[str, ...], socket: str) -> tuple[str, ...]:
    rows = Client(socket).call(requests.Ves(tags))
    for row in rows:
        say(f"selected: {row.name}, with {counted(row.vms, 'VM')}")
    return tuple(row.name for row in rows)


def confirm_known(name: str, socket: str, question: str, yes: bool) -> None:
    """As `confirm`, but first raises `UnknownObject` if `name` does not exist."""
    if not yes:
        Client(socket).call(requests.Info(name))
    confirm(question, yes)
