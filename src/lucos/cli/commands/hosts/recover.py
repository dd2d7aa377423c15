"""`luc cluster recover`: rebuilds the registry after a permanent loss of quorum."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.agent import admin
from lucos.cli.options import CONFIG, Yes, confirm
from lucos.cli.signatures import command

app = typer.Typer()


@command(app, "luc cluster recover", "luc cluster recover --yes")
def recover(
    yes: Yes = False,
    config: Annotated[Path, "The configuration of this host."] = CONFIG,
    witness_retired: Annotated[bool, "The witness has left the cluster, or was erased."] = False,
) -> None:
    """Make this host the registry's only voter, after a permanent loss of quorum.

    VEs and VMs stay as this host has recorded them. Other hosts become voters automatically.
    The lost hosts must be off: VMs that still run there would run twice (split brain).
    """
    question = "are the other voters permanently off?"
    admin.recover_registry(config, lambda: confirm(question, yes), witness_retired=witness_retired)
    print("the registry works again; luc host rm HOST takes each lost host out")
