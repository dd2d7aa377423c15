"""luc checkpoint, and the restore of a VE from the trash."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.vms.lifecycle import Target, act, print_undo, report, selection
from lucos.cli.options import Format, Output, Socket, Tagged, Watch, Yes, confirm, examples, group
from lucos.cli.output.columns import CHECKPOINT_COLUMNS
from lucos.cli.output.render import say, show_rows
from lucos.cli.site_choice import with_site
from lucos.common.errors import InputError

app = typer.Typer()
checkpoint_group = group("Checkpoints (snapshots) of VEs.", "luc checkpoint create shop")
app.add_typer(checkpoint_group, name="checkpoint")
from_trash = typer.Typer()


@checkpoint_group.command(
    "create",
    epilog=examples(
        "luc checkpoint create shop",
        "luc checkpoint create shop --memory",
        'luc checkpoint create shop.db1 --note "before the upgrade"',
    ),
)
def checkpoint(
    target: Target = "",
    tag: Tagged = None,
    note: Annotated[str, typer.Option(help="A few words, for luc checkpoint ls.")] = "",
    memory: Annotated[
        bool,
        typer.Option(
            "--memory",
            help="Save the memory too: after luc checkpoint restore VMs resume instead of booting.",
        ),
    ] = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Save the disks of VMs as they are at one instant.

    luc checkpoint restore goes back to it. Other VMs can boot from it: image = "shop.db1@2".
    """
    tags, what = selection(target, tag)
    kept = act(requests.Checkpoint(target, note, memory, tags), f"keeping {what}", watch, socket)
    report(kept, output)
    if output is Format.TABLE and kept and kept[0].vm.startswith(f"{target}."):
        rows = Client(socket).call(requests.Checkpoints(target))
        if number := max((row.number for row in rows if kept[0].image in row.images.values()), default=0):
            command = with_site(f"luc checkpoint restore {target} --checkpoint {number}")
            print(f"checkpoint {number}: {command} goes back to it")


@checkpoint_group.command("ls", epilog=examples("luc checkpoint ls", "luc checkpoint ls shop"))
def checkpoints(
    ve: Annotated[str, typer.Argument(help="The VE; all when none is given.", show_default=False)] = "",
    remove: Annotated[int | None, typer.Option("--rm", min=1, hidden=True)] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", hidden=True)] = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """List checkpoints, including those of stopped virtual environments."""
    client = Client(socket)
    if remove is not None:
        if not ve:
            raise InputError(f"--rm {remove} of which VE?", hint=f"luc checkpoint rm VE {remove}")
        rm(ve, remove, yes, socket)
        return
    empty = f"no checkpoint; luc checkpoint create {ve or 'VE'} makes one"
    show_rows(client.call(requests.Checkpoints(ve)), CHECKPOINT_COLUMNS, output, empty=empty)


@checkpoint_group.command(epilog=examples("luc checkpoint rm shop 3"))
def rm(
    ve: Annotated[str, typer.Argument(help="The VE.")],
    number: Annotated[int, typer.Argument(min=1, help="The number in luc checkpoint ls.")],
    yes: Yes = False,
    socket: Socket = "",
) -> None:
    """Remove a checkpoint."""
    confirm(f"remove checkpoint {number} of {ve}?", yes)
    Client(socket).call(requests.Forget(ve, number))
    say(f"removed checkpoint {number} of {ve}")


@checkpoint_group.command(
    "restore",
    epilog=examples("luc checkpoint restore shop", "luc checkpoint restore shop 3 --yes"),
)
def restore(
    ve: Annotated[str, typer.Argument(help="The VE, running or not.")],
    number: Annotated[
        int | None, typer.Argument(min=1, help="The number in luc checkpoint ls.", show_default="the newest")
    ] = None,
    checkpoint: Annotated[int | None, typer.Option(min=1, help="The same as NUMBER.")] = None,
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Roll a virtual environment back to a checkpoint: its VMs stop, and start from the checkpoint."""
    if number and checkpoint and number != checkpoint:
        raise InputError(f"both checkpoint {number} and {checkpoint} are named", hint="give only one")
    checkpoint = number or checkpoint
    to = f"checkpoint {checkpoint}" if checkpoint else "its newest checkpoint"
    lost = "what its VMs wrote since goes to the trash, on data disks too; their settings go back as well"
    confirm(f"take {ve} back to {to}? {lost}", yes)
    request = requests.Restore(ve, checkpoint or 0)
    report(act(request, f"restoring {ve}", watch, socket), output)
    print_undo(ve, output)


@from_trash.command("ve", epilog=examples("luc trash restore ve shop"))
def undo(
    ve: Annotated[str, typer.Argument(help="The VE, whether it exists or was deleted.")],
    yes: Yes = False,
    watch: Watch = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Undo the last removal or restore of a VE. This works for a day, unless space runs low.

    VMs that were running boot again. Data written since a restore goes to the trash.
    """
    confirm(
        f"take back the last luc rm or luc checkpoint restore of {ve}? after a restore, its VMs boot again",
        yes,
    )
    report(act(requests.Undo(ve), f"bringing back {ve}", watch, socket), output)
