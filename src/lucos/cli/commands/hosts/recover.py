"""`luc recover`: rebuilds the registry after most of its hosts were lost."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.agent import admin
from lucos.cli.options import CONFIG, Yes, confirm, examples

app = typer.Typer()


@app.command(epilog=examples("luc recover", "luc recover --yes"))
def recover(
    yes: Yes = False,
    config: Annotated[Path, typer.Option(help="The configuration of this host.")] = CONFIG,
) -> None:
    """Let this host keep the registry alone, when most hosts that had it are gone for good.

    VEs and VMs stay as this host has recorded them. Other hosts get the registry by themselves.
    The lost hosts must be off: VMs that still run there would run twice.
    """
    question = "are the other hosts that kept the registry off for good?"
    admin.recover_registry(config, lambda: confirm(question, yes))
    print("the registry works again; luc node remove HOST takes each lost host out")
