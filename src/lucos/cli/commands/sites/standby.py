"""Commands on the standby copies of other sites' VEs: protect, recover, replace."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import Invitation, RecoveryRow
from lucos.api.requests.backups import Replacement
from lucos.cli.commands.hosts.setup import join_line
from lucos.cli.invocation import Cli
from lucos.cli.options import Yes, confirm
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed, Unreachable
from lucos.common.plain import lasted, listed, one_line
from lucos.common.retries import Attempts

app = typer.Typer()
JOIN_POLL_S = 3.0
Before = Annotated[str, "Use daily copies from before this local time."]
NoNetwork = Annotated[bool, "Omit ports, LANs and uplinks."]
NoRules = Annotated[bool, "Omit placement rules and pools."]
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
    standby: Annotated[str, "The site for the new standby copies."] = "",
    before: Before = "",
    no_network: NoNetwork = False,
    no_rules: NoRules = False,
    approve: Approve = False,
    yes: Yes = False,
) -> None:
    """Start the VEs of a lost site where their standby copies are. That site must be off."""
    request = requests.RecoverSite(site, ve, name, not no_network, not no_rules, approve=approve)
    request = replace(request, before_s=_time_s(before), standby=standby)
    rows = cli.act(request, f"checking that {site} does not answer")
    if not all(row.error for row in rows):
        for row in () if yes else rows:
            say(_line(site, row, "can be recovered"))
        confirm(f"if {site} is only cut off, its VMs will run twice. Are all its hosts off?", yes)
        rows = cli.act(replace(request, site_is_off=True), f"recovering {site}")
    cli.show(rows, lambda: [_line(site, row, "is recovered") for row in rows])
    _check_rows(rows)


@command(app, "luc site replace lyon", name="replace")
def replace_site(
    cli: Cli,
    site: Annotated[str, "The lost or removed autonomous site."],
    holders: Annotated[list[str] | None, typer.Option("--from", help="Also use this site's copies.")] = None,
    before: Before = "",
    no_network: NoNetwork = False,
    no_rules: NoRules = False,
    approve: Approve = False,
    again: Annotated[bool, "Give up a new server whose takeover is unfinished."] = False,
    no_wait: Annotated[bool, "Only print the join command. Repeat this command after the join."] = False,
    yes: Yes = False,
) -> None:
    """Give a new server the name, settings and VEs of a lost site. Repeat the command to continue."""
    request = requests.ReplaceSite(
        site,
        holders=(*(holders or ()),),
        network=not no_network,
        rules=not no_rules,
        before_s=_time_s(before),
        approve=approve,
    )
    result = cli.act(replace(request, again=again), f"checking {site}")
    if not result.has_joined:
        for line in _replacement_lines(result, f"{site} will get"):
            say(line)
        confirm(f"if {site} is only cut off, its VMs will run twice. Remove all its hosts permanently?", yes)
        cli.act(replace(request, site_is_off=True, again=again), f"removing the hosts of {site}")
        invitation = replace(cli.call(requests.Invite()), site=site.lower())
        if no_wait:
            cli.show(invitation, lambda: [join_line(invitation, autonomous=True)])
            return
        for line in join_line(invitation, autonomous=True).splitlines():
            say(line)
        _await_join(cli, invitation)
    result = cli.act(replace(request, restore=True), f"restoring {site}")
    if not result.has_joined:
        raise Unreachable(f"{site} no longer answers", hint="repeat the command")
    cli.show(
        result, lambda: _replacement_lines(result, f"{site} has") or [f"nothing is left to bring to {site}"]
    )
    _check_rows(result.ves)


def _await_join(cli: Cli, invitation: Invitation) -> None:
    say("waiting for that host; you may interrupt this, and repeat the command later")
    for _ in Attempts(JOIN_POLL_S, invitation.valid_s):
        rows = cli.call(requests.SiteLs(cached=True, others=True))
        if any(row.registry == invitation.site for row in rows):
            with suppress(Unreachable):  # the join is still under way
                cli.call(requests.ReplaceSite(invitation.site))
                return
    raise Unreachable(f"no host has finished its join as {invitation.site}", hint="repeat the command")


def _replacement_lines(result: Replacement, start: str) -> list[str]:
    lines = [f"{start} {setting}" for setting in result.settings]
    for row in result.ves:
        data = f"as of {_moment(row.data_s)}" if row.data_s else "with its current data"
        lines.append(f"{row.ve}: {row.error}" if row.error else f"{start} {row.ve} from {row.site}, {data}")
    return [*map(one_line, lines)]


def _time_s(text: str) -> float | None:
    try:
        return datetime.fromisoformat(text).timestamp() if text else None
    except (ValueError, OverflowError):
        raise InputError(f"{text!r} is no time", hint="write it as in 2026-01-31T21:04") from None


def _moment(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_s))


def _check_rows(rows: Sequence[RecoveryRow]) -> None:
    if failed := [row.ve for row in rows if row.error]:
        raise OperationFailed(f"failed for {listed(failed)}", hint="remove the cause, and repeat the command")


def _line(site: str, row: RecoveryRow, state: str) -> str:
    if row.error:
        return one_line(f"{row.ve}: {row.error}")
    copy = f"as of {_moment(row.data_s)}, in {row.site or 'this site'}"
    most = lasted(max(time.time() - row.data_s, row.missing_s))
    missing = f"at least {lasted(row.missing_s)} (until {site} last answered), at most {most}"
    return one_line(f"{row.ve} {state} {copy}; missing writes: {missing}")
