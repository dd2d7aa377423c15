"""`luc host power`."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import PowerRow
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Yes, confirm, group
from lucos.cli.output.render import Column
from lucos.cli.signatures import command
from lucos.common.plain import lasted, one_line

power = group("Switch hosts off and on.", "luc host power status")
Host = Annotated[str, typer.Argument(help="A host's name.")]


def _note(row: PowerRow) -> str:
    if row.stays_on:
        return f"stays on: {'; '.join(row.stays_on)}"
    return row.error or (
        "" if row.state in ("on", "unknown") else ": ".join(filter(None, (row.by, row.cause)))
    )


COLUMNS = [
    Column("HOST", lambda row: row.node, keep=True),
    Column("POWER", lambda row: row.state),
    Column("FOR", lambda row: lasted(max(time.time() - row.since_s, 0.0)) if row.since_s else ""),
    Column("WAKES", lambda row: f"in {row.wake_s:.0f} s" if row.proved else "unproved"),
    Column("NOTE", _note),
]


@command(power, "luc host power off h6")
def off(cli: PlainCli, name: Host, yes: Yes = False) -> None:
    """Move a host's VMs and data away, and shut it down. Refused if the cluster would lose redundancy."""
    confirm(f"switch {name} off?", yes)
    print(one_line(cli.act(requests.HostPowerOff(name), f"switching {name} off", watch=True)))


@command(power, "luc host power on h6")
def on(cli: PlainCli, name: Host) -> None:
    """Have a neighbour wake a host, and wait until it is back."""
    print(one_line(cli.act(requests.HostPowerOn(name), f"switching {name} on", watch=True)))


@command(power, "luc host power status", "luc host power status h6")
def status(cli: Cli, name: Host = "") -> None:
    """Show which hosts sleep, and why the others stay on."""
    cli.show_rows(cli.call(requests.HostPowerStatus(name)), COLUMNS)
