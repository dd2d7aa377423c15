"""Commands on the standby copies of other sites' VEs: protect, recover."""

from __future__ import annotations

import time
from datetime import datetime
from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import RecoveryRow
from lucos.cli.invocation import Cli
from lucos.cli.options import Yes, confirm
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import lasted, listed, one_line

app = typer.Typer()
Approve = Annotated[bool, "Accept LANs, ports, devices and owners that were added without a login."]


@command(app, "luc site protect paris/shop", "luc site protect shop --from paris --undo")
def protect(
    cli: Cli,
    ve: Annotated[str, "A VE whose durability names a standby site."],
    site: Annotated[str, typer.Option("--from", help="The VE's own site.")] = "",
    undo: Annotated[bool, "Delete this site's copies."] = False,
    yes: Yes = False,
) -> None:
    """Approve the standby copy of a VE, if luc run or luc apply could not."""
    if undo and site:
        confirm(f"delete the standby copy of {site}/{ve}?", yes)
    cli.act(requests.ProtectVe(ve, site, undo), "changing the standby copy")
    cli.show(None, lambda: [f"{'deleted' if undo else 'approved'} the standby copy of {ve}"])


@command(app, "luc site recover paris", "luc site recover paris --ve shop --as shop2")
def recover(
    cli: Cli,
    site: Annotated[str, "The lost autonomous site."],
    ve: Annotated[str, "Recover only this VE."] = "",
    name: Annotated[str, typer.Option("--as", help="Another name for that VE.")] = "",
    before: Annotated[str, "Use daily copies from before this local time."] = "",
    no_network: Annotated[bool, "Omit ports, LANs and uplinks."] = False,
    no_rules: Annotated[bool, "Omit placement rules and pools."] = False,
    approve: Approve = False,
    yes: Yes = False,
) -> None:
    """Start the VEs of a lost site here, from their standby copies. That site must be off."""
    request = requests.RecoverSite(site, ve, name, not no_network, not no_rules, approve=approve)
    try:
        request = replace(request, before_s=datetime.fromisoformat(before).timestamp() if before else None)
    except (ValueError, OverflowError):
        raise InputError(f"{before!r} is no time", hint="write it as in 2026-01-31T21:04") from None
    rows = cli.act(request, f"checking that {site} does not answer")
    if not all(row.error for row in rows):
        for row in () if yes else rows:
            say(_line(site, row, "can be recovered"))
        confirm(f"if {site} is only cut off, its VMs will run twice. Are all its hosts off?", yes)
        rows = cli.act(replace(request, site_is_off=True), f"recovering {site}")
    cli.show(rows, lambda: [_line(site, row, "is recovered") for row in rows])
    if failed := [row.ve for row in rows if row.error]:
        raise OperationFailed(f"failed for {listed(failed)}", hint="remove the cause, and repeat the command")


def _line(site: str, row: RecoveryRow, state: str) -> str:
    if row.error:
        return one_line(f"{row.ve}: {row.error}")
    moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row.data_s))
    most = lasted(max(time.time() - row.data_s, row.missing_s))
    missing = f"at least {lasted(row.missing_s)} (until {site} last answered), at most {most}"
    return one_line(f"{row.ve} {state} as of {moment}; missing writes: {missing}")
