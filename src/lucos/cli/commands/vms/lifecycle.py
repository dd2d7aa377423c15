"""Commands that change VEs and VMs: run, pause, stop, start, reboot, rm, migrate and others."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import VeRow
from lucos.api.requests import Request
from lucos.cli.commands.sites.rollout import Detach, run_rollout
from lucos.cli.commands.vms.status import fact
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import (
    ForAll,
    Format,
    Tagged,
    TimeoutS,
    WaitS,
    Watch,
    Yes,
    confirm,
    tags_of,
)
from lucos.cli.output.columns import VE_COLUMNS, VM_COLUMNS
from lucos.cli.output.other_sites import rows_of_sites
from lucos.cli.output.render import say, warn
from lucos.cli.signatures import OptionGroup, command
from lucos.cli.ve_files import client_for, is_for_each_site, packed
from lucos.common.errors import InputError
from lucos.common.plain import counted, one_line
from lucos.model.vm.fields import SHUTDOWN_MAX_S

app = typer.Typer()


Target = Annotated[str, typer.Argument(help="A VM, or a VE for all its VMs.", show_default=False)]
Vm = Annotated[str, typer.Argument(help="The VM: VE.NAME, or NAME when only one VM has it.")]


class Selection(OptionGroup):
    """The VMs that either a name or tags select. As a string, it is a label for messages."""

    def __init__(self, target: Target = "", tag: Tagged = None) -> None:
        self.target, self.tags = target, tags_of(tag)
        if not (target or self.tags):
            raise InputError("no VM or VE is named", hint="give a name, or --tag; luc ps -a lists all VMs")
        if target and self.tags:
            raise InputError(f"both {target} and --tag are given", hint="leave one of them out")

    def __str__(self) -> str:
        return self.target or f"the VEs tagged {' and '.join(self.tags)}"


@command(app, "luc run web.luc", "luc run web.luc --watch --timeout 120")
def run(
    cli: Cli,
    file: Annotated[Path, "The VE file (.luc)."],
    watch: Watch = False,
    timeout_s: WaitS = None,
    for_all: ForAll = False,
    detach: Detach = False,
) -> None:
    """Start the virtual environment that a file describes, and wait until its VMs run.

    A stopped VE starts with its existing disks.
    """
    name, described, notes, _ = packed(file, for_all=for_all)
    for path in notes:
        say(f"{name}: its VMs get the contents of {one_line(path)}")
    if is_for_each_site(described):
        run_rollout(cli, described, timeout_s, detach=detach)
        return
    if detach:
        raise InputError("--detach is for a file with each_site in [ve]", hint="leave the option out")
    request = requests.Run(timeout_s=timeout_s, file=described)
    cli.client = client_for(described, cli.socket)
    begin(cli, request, name, watch)


def begin(cli: Cli, request: Request[VeRow], name: str, watch: bool) -> None:
    """Start a VE, and show how to reach it."""
    row = cli.act(request, f"starting {name}", watch)
    if cli.for_people:
        vms = cli.call(requests.Ps(row.name))
        if any("/" in node for node in row.nodes):
            others = cli.call(requests.SiteVms(ve=row.name))
            vms += others
        cli.show_rows(vms, VM_COLUMNS)
        if any(vm.address for vm in vms):
            for what, value in cli.call(requests.Info(row.name)).facts.items():
                say(f"{what}: {one_line(fact(value))}")
    else:
        cli.show_rows([row], VE_COLUMNS)


@command(app, "luc pause shop", "luc pause shop.web1")
def pause(cli: Cli, vms: Selection, watch: Watch = False) -> None:
    """Freeze VMs. They keep their memory and use no CPU."""
    cli.report(cli.act(requests.Pause(vms.target, vms.tags), f"pausing {vms}", watch))


@command(app, "luc suspend shop", "luc suspend shop --watch")
def suspend(
    cli: Cli,
    ve: Annotated[str, typer.Argument(help="The VE.", show_default=False)] = "",
    tag: Tagged = None,
    watch: Watch = False,
) -> None:
    """Save the memory of a whole VE and free its hosts, until luc resume."""
    vms = Selection(ve, tag)
    cli.report(cli.act(requests.Suspend(ve, vms.tags), f"suspending {vms}", watch))


@command(app, "luc resume shop", "luc resume shop.web1")
def resume(cli: Cli, vms: Selection, watch: Watch = False) -> None:
    """Resume a suspended VE, or paused VMs."""
    cli.report(cli.act(requests.Resume(vms.target, vms.tags), f"resuming {vms}", watch))


@command(
    app,
    "luc stop shop",
    "luc stop shop.db2",
    "luc stop --tag test",
    "luc stop shop --keep",
    "luc stop shop --store",
    "luc stop shop --shutdown-timeout 3600",
)
def stop(
    cli: Cli,
    vms: Selection,
    keep: Annotated[bool, "Make a checkpoint first, for luc checkpoint restore."] = False,
    store: Annotated[bool, "Wait until the image store has their disks."] = False,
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
) -> None:
    """Shut VMs down, by their guest agent or power button.

    Their disks stay on their hosts for luc start, unless the VE file says disk = "fresh".
    After ten minutes each disk gets a replica on another host.
    """
    if keep:
        kept = cli.act(requests.Checkpoint(vms.target, tags=vms.tags), f"keeping {vms}", watch)
        if not all(outcome.ok for outcome in kept):
            cli.report(kept)
    cli.report(
        cli.act(requests.Stop(vms.target, timeout_s or 0.0, store, vms.tags), f"stopping {vms}", watch)
    )


@command(app, "luc start shop", "luc start shop.db2")
def start(
    cli: Cli,
    vms: Selection,
    from_store: Annotated[
        bool, "Use the disks in the store; a lost host's newer copies go to the trash."
    ] = False,
    watch: Watch = False,
) -> None:
    """Start stopped or failed VMs with their disks, on any host."""
    outcomes = cli.act(requests.Start(vms.target, from_store, vms.tags), f"starting {vms}", watch)
    started = f"{vms} are started already" if vms.tags else f"{vms} is started already"
    cli.report(outcomes, empty=f"{started}; luc ps shows {'their' if vms.tags else 'its'} state")


@command(app, "luc rm shop", "luc rm shop --keep-disks", "luc rm shop.db2 --yes", "luc rm --tag test")
def rm(
    cli: Cli,
    vms: Selection,
    keep_disks: Annotated[bool, "Make images of the disks: shop.db2 becomes the image shop-db2."] = False,
    yes: Yes = False,
    watch: Watch = False,
) -> None:
    """Delete a VE or a VM, with its disks and checkpoints. Data disks stay: luc disk ls.

    luc trash restore ve works for a day. The disks use space until then, or until luc trash purge.
    """
    its = "their" if vms.tags else "its"
    how = f"and make images of {its} disks" if keep_disks else f"with {its} disks"
    seen = confirm_selection(cli, vms, f"delete {vms} {how}? {its} checkpoints go, too", yes, local=yes)
    request = requests.Delete(vms.target, keep_disks, vms.tags, seen)
    cli.report(cli.act(request, f"deleting {vms}", watch))
    print_undo(vms.target or "VE", cli.output)


def print_undo(target: str, output: Format) -> None:
    if output is Format.TABLE and sys.stderr.isatty():
        say(
            f"luc trash restore ve {target.partition('.')[0]} takes this back; luc trash ls says for how long"
        )


@command(app, "luc reboot shop.web1", "luc reboot shop")
def reboot(cli: Cli, vms: Selection, watch: Watch = False) -> None:
    """Reboot VMs: their guests shut down cleanly, and boot again with any pending changes."""
    cli.report(cli.act(requests.Reboot(vms.target, tags=vms.tags), f"rebooting {vms}", watch))


@command(app, "luc reset shop.web1 --yes")
def reset(cli: Cli, vms: Selection, yes: Yes = False, watch: Watch = False) -> None:
    """Reset VMs that hang, as their reset button would."""
    lost = "they have not written to their disks" if vms.tags else "it has not written to its disk"
    seen = confirm_selection(cli, vms, f"reset {vms}? what {lost} yet is lost", yes)
    cli.report(cli.act(requests.Reboot(vms.target, True, vms.tags, seen), f"resetting {vms}", watch))


@command(app, "luc kill shop.web1 --yes")
def kill(cli: Cli, vms: Selection, yes: Yes = False, watch: Watch = False) -> None:
    """Power VMs off immediately. Their disks are kept for luc start."""
    seen = confirm_selection(cli, vms, f"cut the power of {vms}?", yes)
    cli.report(cli.act(requests.Kill(vms.target, vms.tags, seen), f"killing {vms}", watch))


@command(app, "luc migrate shop.web1 h3", "luc migrate shop.db", "luc migrate shop lyon")
def migrate(
    cli: Cli,
    vm: Vm,
    node: Annotated[
        str, typer.Argument(help="HOST, SITE or SITE/HOST; else its replica's host, or the least loaded.")
    ] = "",
    force: Annotated[
        bool, "Migrate even if QEMU is too old to be safe, or a floating IP is in use in the target site."
    ] = False,
    watch: Watch = False,
) -> None:
    """Migrate a VM to a host or a site, or a VE to a site. Naming its current host cancels a migration."""
    cli.report(
        [cli.act(requests.Migrate(vm, node, force), f"moving {vm} to {node or 'another host'}", watch)]
    )


@command(
    app, "luc load shop.web1 cpu:80", "luc load shop.db1 tick+dirty:20", "luc load h1 cpu:28   # its VMs"
)
def load(
    cli: Cli,
    vm: Annotated[str, "A VM; or a VE or a host for all its VMs."],
    workload: Annotated[str, "idle, cpu:PERCENT, dirty:MIB_PER_S, tick; joined by +."],
    timeout_s: TimeoutS = 300.0,
) -> None:
    """Change the workload of VMs that run the mini image."""
    from lucos.model.vm.workload import check_workload

    check_workload(workload)
    outcomes = cli.call(
        requests.Workload(vm, workload, timeout_s),
        on_event=lambda event: say(one_line(event.text)),
    )
    cli.report(outcomes)


@command(app, "luc console shop.web1", "luc console tick.clock | head")
def console(cli: PlainCli, vm: Vm) -> None:
    """Connect to a VM's serial console; ctrl-] quits. In a pipe, print its output until interrupted."""
    from lucos.cli.output.terminal import attach

    line, buffered = cli.client.console(vm)
    with line:
        attach(line, buffered, vm)


def confirm_selection(
    cli: PlainCli, vms: Selection, question: str, yes: bool, *, local: bool = False
) -> tuple[str, ...]:
    """As `confirm_known`. Shows and returns the VEs that the tags select: if `local`, only this site's."""
    if not vms.tags:
        confirm_known(cli, vms.target, question, yes)
        return ()
    own, others = requests.Ves(vms.tags), requests.SiteVes(vms.tags)
    rows = rows_of_sites(cli.client, lambda it: it.call(own), others, warn)
    rows = [row for row in rows if not (local and "/" in row.name)]
    for row in rows:
        say(f"selected: {row.name}, with {counted(row.vms, 'VM')}")
    confirm(question, yes)
    return tuple(row.name for row in rows)


def confirm_known(cli: PlainCli, name: str, question: str, yes: bool) -> None:
    """As `confirm`, but first raises `UnknownObject` if `name` does not exist."""
    if not yes:
        cli.call(requests.Info(name))
    confirm(question, yes)
