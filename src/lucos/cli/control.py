"""Commands that change VEs and VMs: run, pause, stop, start, reboot, rm, migrate and others."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from lucos.api import requests
from lucos.api.answers import Outcome
from lucos.api.client import Client
from lucos.api.requests import Request
from lucos.cli.options import ForAll, Format, Output, Socket, TimeoutS, WaitS, Watch, Yes, confirm, examples
from lucos.cli.render import say, show_rows, working
from lucos.cli.rows import OUTCOME_COLUMNS, VE_COLUMNS, VM_COLUMNS
from lucos.cli.vefiles import described_by, warn_of_cpus
from lucos.cli.view import fact
from lucos.errors import OperationFailed
from lucos.model import VirtualEnvironment
from lucos.model.vmfields import SHUTDOWN_MAX_S
from lucos.plain import one_line

app = typer.Typer()

# How long the agent may say nothing. One of an earlier release says nothing during an action.
ACTION_TIMEOUT_S = 915.0
GRACE_S = 15.0

T = TypeVar("T")
Target = Annotated[str, typer.Argument(help="A VM, or a VE for all its VMs.")]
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
    ve, told = described_by(file, for_all=for_all)
    for path in told:
        say(f"{ve.name}: its VMs get the contents of {one_line(path)}")
    begin(ve, watch, timeout_s, output, socket)


def begin(ve: VirtualEnvironment, watch: bool, timeout_s: float | None, output: Format, socket: str) -> None:
    """Start it, and show how to reach it."""
    client = Client(socket)
    warn_of_cpus(client, ve)
    row = act(requests.Run(ve, timeout_s), f"starting {ve.name}", watch, client.path)
    if output is Format.TABLE:
        show_rows(client.call(requests.Ps(row.name)), VM_COLUMNS, output)
        if ve.network:
            for what, value in client.call(requests.Info(row.name)).facts.items():
                say(f"{what}: {one_line(fact(value))}")
    else:
        show_rows([row], VE_COLUMNS, output)


@app.command(epilog=examples("luc pause shop", "luc pause shop.web1"))
def pause(target: Target, watch: Watch = False, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Freeze VMs. They keep their memory and use no CPU."""
    report(act(requests.Pause(target), f"pausing {target}", watch, socket), output)


@app.command(epilog=examples("luc suspend shop", "luc suspend shop --watch"))
def suspend(
    ve: Annotated[str, typer.Argument(help="The VE.")],
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Save the memory of a whole VE and free its hosts, until luc resume."""
    report(act(requests.Suspend(ve), f"suspending {ve}", watch, socket), output)


@app.command(epilog=examples("luc resume shop", "luc resume shop.web1"))
def resume(target: Target, watch: Watch = False, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Resume a suspended VE, or paused VMs."""
    report(act(requests.Resume(target), f"resuming {target}", watch, socket), output)


@app.command(
    epilog=examples(
        "luc stop shop",
        "luc stop shop.db2",
        "luc stop shop --keep",
        "luc stop shop --store",
        "luc stop shop --timeout 3600",
    )
)
def stop(
    target: Target,
    keep: Annotated[bool, typer.Option("--keep", help="Make a checkpoint first, for luc restore.")] = False,
    store: Annotated[
        bool, typer.Option("--store", help="Wait until the image store has their disks.")
    ] = False,
    timeout_s: Annotated[
        float | None,
        typer.Option(
            "--timeout",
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
    if keep:
        kept = act(requests.Checkpoint(target), f"keeping {target}", watch, socket)
        if not all(outcome.ok for outcome in kept):
            report(kept, output)
    report(act(requests.Stop(target, timeout_s or 0.0, store), f"stopping {target}", watch, socket), output)


@app.command(epilog=examples("luc start shop", "luc start shop.db2"))
def start(
    target: Target,
    from_store: Annotated[
        bool,
        typer.Option(
            "--from-store", help="Use the disks in the store; a lost host's newer ones are set aside."
        ),
    ] = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Start stopped or failed VMs with their disks, on any host."""
    outcomes = act(requests.Start(target, from_store), f"starting {target}", watch, socket)
    report(outcomes, output, empty=f"{target} is started already; luc ps shows its state")


@app.command(epilog=examples("luc rm shop", "luc rm shop --keep-disks", "luc rm shop.db2 --yes"))
def rm(
    target: Target,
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

    luc undo takes it back for a day. The disks take room until then, or until luc disk purge.
    """
    what = "and make images of its disks" if keep_disks else "with its disks"
    confirm_known(target, socket, f"delete {target} {what}? its checkpoints go, too", yes)
    request = requests.Delete(target, keep_disks)
    report(act(request, f"deleting {target}", watch, socket), output)
    say_undo(target, output)


def say_undo(target: str, output: Format) -> None:
    if output is Format.TABLE and sys.stderr.isatty():
        say(f"luc undo {target.partition('.')[0]} takes this back; luc disk ls --set-aside says for how long")


@app.command(epilog=examples("luc reboot shop.web1", "luc reboot shop"))
def reboot(target: Target, watch: Watch = False, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Reboot VMs: their guests shut down cleanly, and boot again."""
    report(act(requests.Reboot(target), f"rebooting {target}", watch, socket), output)


@app.command(epilog=examples("luc reset shop.web1 --yes"))
def reset(
    target: Target,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Reset VMs that hang, as their reset button would."""
    confirm_known(target, socket, f"reset {target}? what it has not written to its disk yet is lost", yes)
    report(act(requests.Reboot(target, hard=True), f"resetting {target}", watch, socket), output)


@app.command(epilog=examples("luc kill shop.web1 --yes"))
def kill(
    target: Target,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """End VMs at once, as if their power was cut. Their disks are kept for luc start."""
    confirm(f"cut the power of {target}?", yes)
    report(act(requests.Kill(target), f"killing {target}", watch, socket), output)


@app.command(
    epilog=examples(
        "luc checkpoint shop",
        "luc checkpoint shop --memory",
        'luc checkpoint shop.db1 --note "before the upgrade"',
    )
)
def checkpoint(
    target: Target,
    note: Annotated[str, typer.Option(help="A few words, for luc image log.")] = "",
    memory: Annotated[
        bool,
        typer.Option(
            "--memory", help="Save the memory too: after luc restore VMs resume instead of booting."
        ),
    ] = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Save the disks of VMs as they are at one instant, as versions of images.

    luc restore goes back to it. Other VMs can boot from it: image = "shop.db1@2".
    """
    kept = act(requests.Checkpoint(target, note, memory), f"keeping {target}", watch, socket)
    report(kept, output)
    if output is Format.TABLE and kept and kept[0].vm.startswith(f"{target}."):
        rows = Client(socket).call(requests.Checkpoints(target))
        if number := max((row.number for row in rows if kept[0].image in row.images.values()), default=0):
            print(f"checkpoint {number}: luc restore {target} --checkpoint {number} goes back to it")


@app.command(epilog=examples("luc migrate shop.web1 h3", "luc migrate shop.db"))
def migrate(
    vm: Vm,
    node: Annotated[
        str, typer.Argument(help="The destination; else the host of its replica, or the least loaded.")
    ] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Migrate even if QEMU is too old to be safe.")
    ] = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Move a running VM to another host. Naming its own host ends a move that is under way."""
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
    from lucos.model.workload import check_workload

    check_workload(workload)
    client = Client(socket)
    rows = client.call(requests.Ps())
    # What is no VE and no host the agent takes for a VM, and knows what to say if it is none.
    several = [row.id for row in rows if vm == row.ve] or [row.id for row in rows if vm == row.node]
    answer_s = timeout_s + 2 * GRACE_S
    outcomes = [
        client.call(
            requests.Load(each, workload, timeout_s),
            on_event=lambda event: say(one_line(event.text)),
            answer_timeout_s=answer_s,
        )
        for each in several or [vm]
    ]
    report(outcomes, output)


@app.command(epilog=examples("luc console shop.web1", "luc console tick.clock | head"))
def console(vm: Vm, socket: Socket = "") -> None:
    """Connect to a VM's serial console; ctrl-] quits. In a pipe, print its output until interrupted."""
    from lucos.cli.terminal import attach

    line, said = Client(socket).console(vm)
    with line:
        attach(line, said, vm)


def act(request: Request[T], doing: str, watch: bool, socket: str, timeout_s: float = ACTION_TIMEOUT_S) -> T:
    """Ask the agent for a change, and show its events meanwhile."""
    with working(doing, watch=watch, goes_on=True) as tell:
        return Client(socket).call(request, on_event=tell, answer_timeout_s=timeout_s)


def report(outcomes: list[Outcome], output: Format, empty: str = "nothing") -> None:
    """Print how each action ended; raises `OperationFailed` when one failed."""
    show_rows(outcomes, OUTCOME_COLUMNS, output, empty=empty)
    failed = [outcome for outcome in outcomes if not outcome.ok]
    if failed:
        first = f"{failed[0].vm}: {failed[0].error or 'no reason given'}"
        what = f"{len(failed)} of {len(outcomes)} VMs, {first}" if len(outcomes) > 1 else first
        raise OperationFailed(f"failed for {what}", hint=f"luc events and luc info {failed[0].vm} say more")


def confirm_known(name: str, socket: str, question: str, yes: bool) -> None:
    """As `confirm`, but raises `UnknownObject` instead of asking about a name that nothing has."""
    if not yes:
        Client(socket).call(requests.Info(name))
    confirm(question, yes)
