"""Commands that take VMs over from libvirt and return them: adopt, release."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.vms.lifecycle import act, report
from lucos.cli.options import Format, Output, Socket, Watch, examples
from lucos.cli.output.columns import VM_COLUMNS
from lucos.cli.output.render import show_rows

app = typer.Typer()


@app.command(epilog=examples("luc adopt db1", 'luc adopt "Windows Server" --ve files'))
def adopt(
    vm: Annotated[str, typer.Argument(help="The VM's name in libvirt (virsh list --all).")],
    ve: Annotated[str, typer.Option(help="Name of its VE. Default: the VM's name.")] = "",
    node: Annotated[str, typer.Option("--host", help="Its host, when several have a VM of that name.")] = "",
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Take over a VM of libvirt while it runs; its disks stay where they are.

    It starts if it is off. luc release gives it back.
    """
    outcome = act(requests.Adopt(vm, ve, node), f"taking over {vm}", watch, socket)
    if output is Format.TABLE:
        name = outcome.vm.partition(".")[0]
        show_rows(Client(socket).call(requests.Ps(name)), VM_COLUMNS, output)
    else:
        report([outcome], output)


@app.command(epilog=examples("luc release db1"))
def release(
    vm: Annotated[str, typer.Argument(help="The VM or its VE, or its name in libvirt.")],
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Give an adopted VM back to libvirt while it runs."""
    report([act(requests.Release(vm), f"giving {vm} back", watch, socket)], output)
