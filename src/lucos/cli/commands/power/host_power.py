"""`luc host power`."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import PowerRow
from lucos.api.client import Client
from lucos.cli.commands.vms.lifecycle import act
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples, group
from lucos.cli.output.render import Column, show_rows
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


@power.command(epilog=examples("luc host power off h6"))
def off(name: Host, yes: Yes = False, socket: Socket = "") -> None:
    """Move a host's VMs and data away, and shut it down. Refused if the cluster would lose redundancy."""
    confirm(f"switch {name} off?", yes)
    _switch(socket, requests.HostPowerOff(name), f"switching {name} off")


@power.command(epilog=examples("luc host power on h6"))
def on(name: Host, socket: Socket = "") -> None:
    """Have a neighbour wake a host, and wait until it is back."""
    _switch(socket, requests.HostPowerOn(name), f"switching {name} on")


def _switch(socket: str, request: requests.Request[str], doing: str) -> None:
    print(one_line(act(request, doing, True, socket)))


@power.command(epilog=examples("luc host power status", "luc host power status h6"))
def status(name: Host = "", output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Show which hosts sleep, and why the others stay on."""
    show_rows(Client(socket).call(requests.HostPowerStatus(name)), COLUMNS, output)
