"""The group `luc site`."""

from __future__ import annotations

import typer

from lucos.cli.options import group

app = typer.Typer()
site = group("Sites, and the faults that each survives.", "luc site --help")
app.add_typer(site, name="site")
