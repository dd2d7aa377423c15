"""The group luc power-saving."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.power_saving import SavingSettings
from lucos.cli.invocation import Cli
from lucos.cli.options import group
from lucos.cli.output.render import Column, working
from lucos.cli.signatures import command
from lucos.model import Event
from lucos.model.events import EventKind

app = typer.Typer()
saving = group("Switch idle hosts off, and wake them on demand.", "luc power-saving status")
app.add_typer(saving, name="power-saving")

_FIRST = SavingSettings()
_COLUMNS = [
    Column("HOST", lambda row: row.host),
    Column("STATE", lambda row: row.state),
    Column("WHY", lambda row: row.why),
]


@command(saving, "luc power-saving on", "luc power-saving on --idle 3600 --keep h7")
def on(
    cli: Cli,
    idle: Annotated[
        int | None,
        typer.Option(
            min=15, max=86_400, help=f"Seconds of low load before a host sleeps; initially {_FIRST.idle_s}."
        ),
    ] = None,
    cpu_pct: Annotated[
        int | None,
        typer.Option(
            min=10, max=90, help=f"A site's CPU load that wakes a host; initially {_FIRST.cpu_pct}."
        ),
    ] = None,
    spare: Annotated[
        int | None, typer.Option(min=1, max=1000, help=f"Spare hosts in each site; initially {_FIRST.spare}.")
    ] = None,
    copy_gib: Annotated[
        int | None,
        typer.Option(min=0, help=f"The most disk data copied to empty a host; initially {_FIRST.copy_gib}."),
    ] = None,
    keep: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST", help="Never put this host to sleep; repeatable. '' clears the list."),
    ] = None,
) -> None:
    """Switch power saving on, or change its settings."""
    kept = tuple(filter(None, keep)) if keep else None
    cli.call(requests.SetPowerSaving(True, idle, cpu_pct, spare, copy_gib, kept))
    status(cli)


@command(saving, "luc power-saving off")
def off(cli: Cli) -> None:
    """Switch power saving off. The hosts that it has switched off wake."""
    cli.call(requests.SetPowerSaving(False))
    cli.show(None, lambda: ["power saving is off; luc power-saving status shows the hosts as they wake"])


@command(saving, "luc power-saving status")
def status(cli: Cli) -> None:
    """Show the settings, and why each host is on or off."""
    found = cli.call(requests.PowerSaving())
    cli.show(found, lambda: [_summary(found.settings), *(f"warning: {text}" for text in found.warnings)])
    if cli.for_people:
        cli.show_rows(found.hosts, _COLUMNS)


@command(saving, "luc power-saving estimate", "luc power-saving estimate --copy-gib 2000")
def estimate(
    cli: Cli,
    spare: Annotated[
        int | None, typer.Option(min=1, max=1000, help="Assume this many spare hosts in each site.")
    ] = None,
    copy_gib: Annotated[
        int | None, typer.Option(min=0, help="Assume this limit for the disk data of a host.")
    ] = None,
) -> None:
    """Simulate power saving on the cluster's load history."""
    from lucos.simulator.sleep import saving_estimate

    history = cli.call(requests.EnergyHistory(spare, copy_gib))
    with working("simulating") as tell:
        found = saving_estimate.estimate(
            history, lambda done: tell(Event(0.0, "", EventKind.VM_PROGRESS, "history", f"{done:.0%}"))
        )
    cli.show(found, lambda: [*found.lines()])


def _summary(settings: SavingSettings) -> str:
    if not settings.on:
        return "power saving is off"
    return (
        f"power saving is on: --idle {settings.idle_s} --cpu-pct {settings.cpu_pct} --spare {settings.spare} "
        f"--copy-gib {settings.copy_gib}{''.join(f' --keep {host}' for host in settings.keep)}"
    )
