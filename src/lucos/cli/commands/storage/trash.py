"""luc trash: list, restore or purge deleted VEs and disks."""

from __future__ import annotations

import typer

from lucos.cli.commands.storage import disk
from lucos.cli.commands.vms import checkpoints
from lucos.cli.options import group

app = typer.Typer()
trash = group("Deleted VEs and disks.", "luc trash ls")
restore = group("Restore a VE or a disk from the trash.", "luc trash restore ve shop")
app.add_typer(trash, name="trash")
trash.add_typer(restore, name="restore")
trash.registered_commands += disk.trash.registered_commands
restore.registered_commands += checkpoints.from_trash.registered_commands
restore.registered_commands += disk.from_trash.registered_commands
