"""Commands on the CD drives of VMs: luc cdrom ..."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.vms.lifecycle import Vm
from lucos.cli.options import Format, Output, Socket, examples, group
from lucos.cli.output.render import show
from lucos.model.vm.hardware import CD_DRIVES

app = typer.Typer()
cdrom = group("The CD drives of VMs.", "luc cdrom insert win drivers --drive 2")
app.add_typer(cdrom, name="cdrom")

Drive = Annotated[int, typer.Option(min=1, max=CD_DRIVES, help="Which drive. VMs boot from the first.")]


@cdrom.command(epilog=examples("luc cdrom insert web debian-iso", "luc cdrom insert win drivers --drive 2"))
def insert(
    vm: Vm,
    image: Annotated[str, typer.Argument(help="An image that luc image import made of an ISO file.")],
    drive: Drive = 1,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Put a CD into a drive, in place of the one that is there."""
    done = Client(socket).call(requests.Cdrom(vm, image, drive))
    show(done, output, lambda: [f"{done.vm} {done.note}"])


@cdrom.command(epilog=examples("luc cdrom eject web", "luc cdrom eject win --drive 2"))
def eject(vm: Vm, drive: Drive = 1, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Take the CD out of a drive, even if the guest has locked it."""
    insert(vm, "", drive, output, socket)
