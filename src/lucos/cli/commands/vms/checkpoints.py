"""Commands on checkpoints that were made: checkpoints, restore."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.vms.lifecycle import act, report, say_undo
from lucos.cli.options import Format, Output, Socket, Watch, Yes, confirm, examples
from lucos.cli.output.columns import CHECKPOINT_COLUMNS
from lucos.cli.output.render import say, show_rows
from lucos.common.errors import InputError

app = typer.Typer()

REMOVAL_TIMEOUT_S = 90.0


@app.command(epilog=examples("luc checkpoints", "luc checkpoints shop", "luc checkpoints shop --rm 3"))
def checkpoints(
    ve: Annotated[str, typer.Argument(help="The VE; all when none is given.", show_default=False)] = "",
    remove: Annotated[
        int | None,
        typer.Option(
            "--rm",
            min=1,
            metavar="NUMBER",
            help="Remove the checkpoint with this number.",
            show_default=False,
        ),
    ] = None,
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """List checkpoints, including those of stopped virtual environments."""
    client = Client(socket)
    if remove is not None:
        if not ve:
            raise InputError(f"--rm {remove} of which VE?", hint=f"luc checkpoints VE --rm {remove}")
        confirm(f"remove checkpoint {remove} of {ve}?", yes)
        client.call(requests.Forget(ve, remove), answer_timeout_s=REMOVAL_TIMEOUT_S)
        say(f"removed checkpoint {remove} of {ve}")
        return
    empty = f"no checkpoint; luc checkpoint {ve or 'VE'} makes one"
    show_rows(client.call(requests.Checkpoints(ve)), CHECKPOINT_COLUMNS, output, empty=empty)


@app.command(epilog=examples("luc restore shop", "luc restore shop --checkpoint 3 --yes"))
def restore(
    ve: Annotated[str, typer.Argument(help="The VE, running or not.")],
    checkpoint: Annotated[
        int | None, typer.Option(min=1, help="Its number in luc checkpoints.", show_default="the newest")
    ] = None,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Roll a virtual environment back to a checkpoint: its VMs stop, and start from the checkpoint."""
    to = f"checkpoint {checkpoint}" if checkpoint else "its newest checkpoint"
    confirm(f"take {ve} back to {to}? what its VMs wrote since goes to the trash, on data disks too", yes)
    request = requests.Restore(ve, checkpoint or 0)
    report(act(request, f"restoring {ve}", watch, socket), output)
    say_undo(ve, output)


@app.command(epilog=examples("luc undo shop"))
def undo(
    ve: Annotated[str, typer.Argument(help="The VE, whether it exists or was deleted.")],
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Undo the last luc rm or luc restore of a VE. This works for a day, unless space runs low.

    VMs that were running boot again. Data written since a restore goes to the trash.
    """
    confirm(f"take back the last luc rm or luc restore of {ve}? after a restore, its VMs boot again", yes)
    report(act(requests.Undo(ve), f"bringing back {ve}", watch, socket), output)
