"""`luc clone` and `luc template`."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.commands.vms.lifecycle import act, report
from lucos.cli.options import Format, Output, Socket, Watch, examples
from lucos.cli.output.render import say, show

app = typer.Typer()


@app.command(
    epilog=examples(
        "luc clone wiki wiki-test",
        "luc clone shop.db db-test --address 192.0.2.51/24",
        "luc clone shop staging --no-start",
    )
)
def clone(
    target: Annotated[str, typer.Argument(help="A VM or a VE, running or stopped.")],
    name: Annotated[str, typer.Argument(help="The name of the new VE.")],
    start: Annotated[
        bool | None, typer.Option("--start/--no-start", help="Default: start the VMs whose originals run.")
    ] = None,
    address: Annotated[
        str, typer.Option(help="A static LAN address with prefix length. Default: DHCP.")
    ] = "",
    gateway: Annotated[str, typer.Option(help="The gateway for --address. Default: the original's.")] = "",
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Copy a VM or VE with its disks, and give the copy a new identity.

    The original keeps running. Its published ports, static addresses and backup schedule are left out.
    """
    cloned = act(requests.Clone(target, name, start, address, gateway), f"cloning {target}", watch, socket)
    for note in cloned.notes:
        say(note)
    report([*cloned.vms], output)


@app.command(epilog=examples("luc template wiki wiki-base"))
def template(
    vm: Annotated[str, typer.Argument(help="A VM, running or stopped.")],
    image: Annotated[str, typer.Argument(help="The name of the new image.")],
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Make an image of a VM, with its hardware and size as defaults for luc launch."""
    made = act(requests.CreateTemplate(vm, image), f"copying {vm}", False, socket)
    for note in made.notes:
        say(note)
    show(made, output, lambda: [f"{image} is a template: luc launch {image} NAME starts a VM from it"])
