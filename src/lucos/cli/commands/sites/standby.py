"""Commands on the standby copies of other sites' VEs: protect, recover."""

from __future__ import annotations

import time
from datetime import datetime
from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import RecoveryRow
from lucos.cli.commands.vms.lifecycle import act
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples
from lucos.cli.output.render import say, show
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import lasted, listed, one_line

app = typer.Typer()


@app.command(epilog=examples("luc site protect shop", "luc site protect shop --from paris --undo"))
def protect(
    ve: Annotated[str, typer.Argument(help="A VE whose durability names a standby site.")],
    site: Annotated[str, typer.Option("--from", help="With --undo: the VE's own site.")] = "",
    undo: Annotated[bool, typer.Option("--undo", help="Delete this site's copies.")] = False,
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Approve the standby copy of a VE of this site, if luc run or luc apply could not."""
    if undo and site:
        confirm(f"delete the standby copy of {site}/{ve}?", yes)
    act(requests.ProtectVe(ve, site, undo), "changing the standby copy", False, socket)
    show(None, output, lambda: [f"{'deleted' if undo else 'approved'} the standby copy of {ve}"])


@app.command(epilog=examples("luc site recover paris", "luc site recover paris --ve shop --as shop2"))
def recover(
    site: Annotated[str, typer.Argument(help="The lost autonomous site.")],
    ve: Annotated[str, typer.Option(help="Recover only this VE.")] = "",
    name: Annotated[str, typer.Option("--as", help="Another name for that VE.")] = "",
    before: Annotated[str, typer.Option(help="Use daily copies from before this local time.")] = "",
    no_network: Annotated[bool, typer.Option("--no-network", help="Omit ports, LANs and uplinks.")] = False,
    no_rules: Annotated[bool, typer.Option("--no-rules", help="Omit placement rules and pools.")] = False,
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Start the VEs of a lost site here, from their standby copies. That site must be off."""
    request = requests.RecoverSite(site, ve, name, not no_network, not no_rules)
    try:
        request = replace(request, before_s=datetime.fromisoformat(before).timestamp() if before else None)
    except (ValueError, OverflowError):
        raise InputError(f"{before!r} is no time", hint="write it as in 2026-01-31T21:04") from None
    rows = act(request, f"checking that {site} does not answer", False, socket)
    if not all(row.error for row in rows):
        for row in () if yes else rows:
            say(_line(site, row, "can be recovered"))
        confirm(f"if {site} is only cut off, its VMs will run twice. Are all its hosts off?", yes)
        rows = act(replace(request, site_is_off=True), f"recovering {site}", False, socket)
    show(rows, output, lambda: [_line(site, row, "is recovered") for row in rows])
    if failed := [row.ve for row in rows if row.error]:
        raise OperationFailed(f"failed for {listed(failed)}", hint="remove the cause, and repeat the command")


def _line(site: str, row: RecoveryRow, state: str) -> str:
    if row.error:
        return one_line(f"{row.ve}: {row.error}")
    moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row.data_s))
    most = lasted(max(time.time() - row.data_s, row.missing_s))
    missing = f"at least {lasted(row.missing_s)} (until {site} last answered), at most {most}"
    return one_line(f"{row.ve} {state} as of {moment}; missing writes: {missing}")
