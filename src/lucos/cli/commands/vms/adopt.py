"""Commands that take VMs over from libvirt and return them: adopt, release."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.invocation import Cli
from lucos.cli.options import Watch
from lucos.cli.output.columns import VM_COLUMNS
from lucos.cli.signatures import command

app = typer.Typer()


@command(app, "luc adopt db1", 'luc adopt "Windows Server" --ve files')
def adopt(
    cli: Cli,
    vm: Annotated[str, "The VM's name in libvirt (virsh list --all)."],
    ve: Annotated[str, "Name of its VE. Default: the VM's name."] = "",
    node: Annotated[str, typer.Option("--host", help="Its host, when several have a VM of that name.")] = "",
    watch: Watch = False,
) -> None:
    """Take over a VM of libvirt while it runs; its disks stay where they are.

    It starts if it is off. luc release gives it back.
    """
    outcome = cli.act(requests.Adopt(vm, ve, node), f"taking over {vm}", watch)
    if cli.for_people:
        name = outcome.vm.partition(".")[0]
        cli.show_rows(cli.call(requests.Ps(name)), VM_COLUMNS)
    else:
        cli.report([outcome])


@command(app, "luc release db1")
def release(
    cli: Cli, vm: Annotated[str, "The VM or its VE, or its name in libvirt."], watch: Watch = False
) -> None:
    """Give an adopted VM back to libvirt while it runs."""
    cli.report([cli.act(requests.Release(vm), f"giving {vm} back", watch)])
