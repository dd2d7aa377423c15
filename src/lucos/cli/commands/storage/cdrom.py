"""Commands on the CD drives of VMs: luc cdrom ..."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.commands.vms.lifecycle import Vm
from lucos.cli.invocation import Cli
from lucos.cli.options import group
from lucos.cli.signatures import command
from lucos.model.vm.hardware import CD_DRIVES

app = typer.Typer()
cdrom = group("The CD drives of VMs.", "luc cdrom insert win drivers --drive 2")
app.add_typer(cdrom, name="cdrom")

Drive = Annotated[int, typer.Option(min=1, max=CD_DRIVES, help="Which drive. VMs boot from the first.")]


@command(cdrom, "luc cdrom insert web debian-iso", "luc cdrom insert win drivers --drive 2")
def insert(
    cli: Cli,
    vm: Vm,
    image: Annotated[str, "An image that luc image import made of an ISO file."],
    drive: Drive = 1,
) -> None:
    """Put a CD into a drive, in place of the one that is there."""
    done = cli.call(requests.Cdrom(vm, image, drive))
    cli.show(done, lambda: [f"{done.vm} {done.note}"])


@command(cdrom, "luc cdrom eject web", "luc cdrom eject win --drive 2")
def eject(cli: Cli, vm: Vm, drive: Drive = 1) -> None:
    """Take the CD out of a drive, even if the guest has locked it."""
    insert(cli, vm, "", drive)
