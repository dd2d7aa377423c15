"""luc near: why VMs with the rule `near` move or stay."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.invocation import Cli
from lucos.cli.output.render import Column, rows_for_people
from lucos.cli.signatures import command
from lucos.common.plain import one_line
from lucos.model.ve.nearness import Nearness

app = typer.Typer()


def _figure(value: float | None) -> str:
    return "" if value is None else f"{value:.1f}"


_VMS = (
    Column("VM", lambda row: row.vm, keep=True),
    Column("NEAR", lambda row: row.near),
    Column("HOST", lambda row: row.node),
    Column("SITE", lambda row: row.site),
    Column("STATE", lambda row: row.state, keep=True),
)
_SIGHTINGS = (
    Column("SEEN BY", lambda row: row.node, keep=True),
    Column("SITE", lambda row: row.site),
    Column("OF", lambda row: row.of),
    Column("TRIPS/S", lambda row: _figure(row.trips_per_s), right=True),
    Column("TO HOST MS", lambda row: _figure(row.rtt_ms), right=True),
    Column("ON TO VM MS", lambda row: _figure(row.onward_ms), right=True),
)


@command(app, "luc near shop", "luc near shop --format json")
def near(cli: Cli, ve: Annotated[str, "A VE whose VMs have the rule near."]) -> None:
    """Show where the users of a VE are, and why its VMs move or stay."""
    found = cli.call(requests.Near(ve))
    cli.show(found, lambda: _lines(found))


def _lines(found: Nearness) -> list[str]:
    lines = rows_for_people(found.vms, _VMS)
    if found.sightings:
        lines += ["", *rows_for_people(found.sightings, _SIGHTINGS)]
    if moves := [one_line(f"{row.vm} moved {row.last_move}") for row in found.vms if row.last_move]:
        lines += ["", *moves]
    return lines
