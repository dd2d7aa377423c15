"""luc checkpoint, and the restore of a VE from the trash."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.commands.vms.lifecycle import Selection, print_undo
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Watch, Yes, confirm, group
from lucos.cli.output.columns import CHECKPOINT_COLUMNS
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.cli.site_choice import with_site
from lucos.common.errors import InputError

app = typer.Typer()
checkpoint_group = group("Checkpoints (snapshots) of VEs.", "luc checkpoint create shop")
app.add_typer(checkpoint_group, name="checkpoint")
from_trash = typer.Typer()


@command(
    checkpoint_group,
    "luc checkpoint create shop",
    "luc checkpoint create shop --memory",
    'luc checkpoint create shop.db1 --note "before the upgrade"',
    name="create",
)
def checkpoint(
    cli: Cli,
    vms: Selection,
    note: Annotated[str, "A few words, for luc checkpoint ls."] = "",
    memory: Annotated[
        bool, "Save the memory too: after luc checkpoint restore VMs resume instead of booting."
    ] = False,
    watch: Watch = False,
) -> None:
    """Save the disks of VMs as they are at one instant.

    luc checkpoint restore goes back to it. Other VMs can boot from it: image = "shop.db1@2".
    """
    kept = cli.act(requests.Checkpoint(vms.target, note, memory, vms.tags), f"keeping {vms}", watch)
    cli.report(kept)
    if cli.for_people and kept and kept[0].vm.startswith(f"{vms.target}."):
        rows = cli.call(requests.Checkpoints(vms.target), lambda _: None)  # its warnings concern older ones
        if number := max(
            (row.number for row in rows if "/" not in row.ve and kept[0].image in row.images.values()),
            default=0,
        ):
            way_back = with_site(f"luc checkpoint restore {vms.target} --checkpoint {number}")
            print(f"checkpoint {number}: {way_back} goes back to it")


@command(checkpoint_group, "luc checkpoint ls", "luc checkpoint ls shop", name="ls")
def checkpoints(
    cli: Cli,
    ve: Annotated[str, typer.Argument(help="The VE; all when none is given.", show_default=False)] = "",
    remove: Annotated[int | None, typer.Option("--rm", min=1, hidden=True)] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", hidden=True)] = False,
) -> None:
    """List checkpoints, including those of stopped virtual environments."""
    if remove is not None:
        if not ve:
            raise InputError(f"--rm {remove} of which VE?", hint=f"luc checkpoint rm VE {remove}")
        rm(cli, ve, remove, yes)
        return
    empty = f"no checkpoint; luc checkpoint create {ve or 'VE'} makes one"
    cli.show_rows(cli.call(requests.Checkpoints(ve)), CHECKPOINT_COLUMNS, empty=empty)


@command(checkpoint_group, "luc checkpoint rm shop 3")
def rm(
    cli: PlainCli,
    ve: Annotated[str, "The VE."],
    number: Annotated[int, typer.Argument(min=1, help="The number in luc checkpoint ls.")],
    yes: Yes = False,
) -> None:
    """Remove a checkpoint."""
    _confirm(cli, ve, f"remove checkpoint {number} of {ve}?", yes)
    cli.call(requests.Forget(ve, number))
    say(f"removed checkpoint {number} of {ve}")


@command(checkpoint_group, "luc checkpoint restore shop", "luc checkpoint restore shop 3 --yes")
def restore(
    cli: Cli,
    ve: Annotated[str, "The VE, running or not."],
    number: Annotated[
        int | None, typer.Argument(min=1, help="The number in luc checkpoint ls.", show_default="the newest")
    ] = None,
    checkpoint: Annotated[int | None, typer.Option(min=1, help="The same as NUMBER.")] = None,
    force: Annotated[bool, "Restore it even if a scrub has found it damaged."] = False,
    yes: Yes = False,
    watch: Watch = False,
) -> None:
    """Roll a virtual environment back to a checkpoint: its VMs stop, and start from the checkpoint."""
    if number and checkpoint and number != checkpoint:
        raise InputError(f"both checkpoint {number} and {checkpoint} are named", hint="give only one")
    checkpoint = number or checkpoint
    to = f"checkpoint {checkpoint}" if checkpoint else "its newest checkpoint"
    lost = "what its VMs wrote since goes to the trash, on data disks too; their settings go back as well"
    _confirm(cli, ve, f"take {ve} back to {to}? {lost}", yes)
    request = requests.Restore(ve, checkpoint or 0, force=force)
    cli.report(cli.act(request, f"restoring {ve}", watch))
    print_undo(ve, cli.output)


def _confirm(cli: PlainCli, ve: str, question: str, yes: bool) -> None:
    if not yes:  # the question must name the VE's site
        cli.call(requests.Checkpoints(ve))
    confirm(question, yes)


@command(from_trash, "luc trash restore ve shop", name="ve")
def undo(
    cli: Cli,
    ve: Annotated[str, "The VE, whether it exists or was deleted."],
    yes: Yes = False,
    watch: Watch = False,
) -> None:
    """Undo the last removal or restore of a VE. This works for a day, unless space runs low.

    VMs that were running boot again. Data written since a restore goes to the trash.
    """
    confirm(
        f"take back the last luc rm or luc checkpoint restore of {ve}? after a restore, its VMs boot again",
        yes,
    )
    cli.report(cli.act(requests.Undo(ve), f"bringing back {ve}", watch))
