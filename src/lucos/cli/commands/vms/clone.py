"""`luc clone` and `luc template`."""

from __future__ import annotations

from typing import Annotated

import typer
from msgspec import UNSET

from lucos.api import requests
from lucos.cli.commands.storage.image_sites import update_offer
from lucos.cli.invocation import Cli
from lucos.cli.options import Watch
from lucos.cli.output.render import say
from lucos.cli.signatures import command

app = typer.Typer()


@command(
    app,
    "luc clone wiki wiki-test",
    "luc clone shop.db db-test --address 192.0.2.51/24",
    "luc clone shop staging --no-start --checkpoint 3",
)
def clone(
    cli: Cli,
    target: Annotated[str, "A VM or a VE, running or stopped."],
    name: Annotated[str, "The name of the new VE."],
    start: Annotated[
        bool | None, typer.Option("--start/--no-start", help="Default: start the VMs whose originals run.")
    ] = None,
    address: Annotated[str, "A static LAN address with prefix length. Default: DHCP."] = "",
    gateway: Annotated[str, "The gateway for --address. Default: the original's."] = "",
    checkpoint: Annotated[int, "Copy this checkpoint. Default: the present state."] = 0,
    watch: Watch = False,
) -> None:
    """Copy a VM or VE with its disks, and give the copy a new identity.

    The original keeps running. Its published ports, static addresses and backup schedule are left out.
    """
    request = requests.Clone(target, name, start, address, gateway, checkpoint)
    cloned = cli.act(request, f"cloning {target}", watch)
    for note in cloned.notes:
        say(note)
    cli.report([*cloned.vms])


@command(app, "luc template wiki wiki-base", "luc template wiki wiki-base --as-version")
def template(
    cli: Cli,
    vm: Annotated[str, "A VM, running or stopped."],
    image: Annotated[str, "The name of the new image."],
    as_version: Annotated[bool, "Make it the next version of the image of that name."] = False,
) -> None:
    """Make an image of a VM, with its hardware and size as defaults for luc launch."""
    made = cli.act(requests.CreateTemplate(vm, image, as_version or UNSET), f"copying {vm}")
    for note in made.notes:
        say(note)
    use = f"luc launch {image} NAME starts a VM from it"
    if as_version:
        update_offer(cli.client, image)
        use += f", and luc set VM --image {made.image} gives it to an existing VM"
    cli.show(made, lambda: [f"{made.image} is a template: {use}"])
