"""The group luc operation. The requests in `lucos.api.requests.operations` declare its commands."""

from __future__ import annotations

import typer

from lucos.cli.options import group

app = typer.Typer()
app.add_typer(
    group("Long-running operations on all hosts: progress and results.", "luc operation ls"),
    name="operation",
)
