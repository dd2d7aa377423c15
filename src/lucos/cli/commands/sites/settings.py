"""Commands on the settings that autonomous sites share: settings, promote, follow, revoke, rm."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.requests.rules import SettingsStatus
from lucos.cli.commands.vms.lifecycle import act
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples
from lucos.cli.output.render import say, show
from lucos.common.plain import one_line

app = typer.Typer()

SiteName = Annotated[str, typer.Argument(help="An autonomous site.")]


@app.command(epilog=examples("luc site settings"))
def settings(
    dismiss: Annotated[bool, typer.Option("--dismiss", help="Then empty the list of lost changes.")] = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Show the primary site, and the latest, lost and rejected changes of the shared settings."""
    status = Client(socket).call(requests.SiteSettings())
    show(status, output, lambda: _status_lines(status))
    if dismiss:
        Client(socket).call(requests.DismissLostChanges())


def _status_lines(status: SettingsStatus) -> list[str]:
    parts = {
        "latest changes": status.changes,
        "revoked in this site": status.revoked,
        "lost changes (repeat those that you need, then: luc site settings --dismiss)": status.lost,
        "warnings": status.troubles,
    }
    lines = [one_line(f"{status.site} has change {status.number}; the primary site is {status.primary}")]
    for title, texts in parts.items():
        lines += ["", title, *(f"  {one_line(text)}" for text in texts)] if texts else []
    return lines


@app.command(epilog=examples("luc site promote", "luc site promote --new-token"))
def promote(
    new_token: Annotated[
        bool, typer.Option("--new-token", help="If no admin can log in: replace the token sites-admin.")
    ] = False,
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Make this site the primary, which orders the changes of shared settings."""
    site = one_line(Client(socket).call(requests.SiteSettings()).site)
    confirm(f"make {site} the primary, and lose any change that only unreachable sites have?", yes)
    if new_token:
        secret = act(requests.ResetSiteAdmin(), "promoting", False, socket)
        say(f"{site} is the primary site; the new admin token is shown only once")
        show(secret, output, lambda: [secret])
    else:
        act(requests.PromoteSite(), "promoting", False, socket)
        show(None, output, lambda: [f"{site} is the primary site"])


@app.command(epilog=examples("luc site follow lyon"))
def follow(site: SiteName, yes: Yes = False, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Take another site's shared settings unverified, as after luc site promote --new-token."""
    confirm(f"give the admins that {site} lists full control of this site?", yes)
    act(requests.FollowSite(site), "fetching the settings", False, socket)
    show(None, output, lambda: [f"this site has the shared settings of {site}"])


@app.command(epilog=examples("luc site revoke anna", "luc site revoke token:grafana --undo"))
def revoke(
    name: Annotated[str, typer.Argument(help="A user, token:NAME, or a token itself.")],
    undo: Annotated[bool, typer.Option("--undo", help="Give the rights back.")] = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Block a user or a token in this site only. Works without the primary site."""
    act(requests.RevokeInSite(name, undo), "changing the rights", False, socket)
    text = "revoked in this site only; luc user rm or luc token rm revokes in all sites"
    show(None, output, lambda: ["no longer revoked in this site" if undo else text])


@app.command(epilog=examples("luc site rm lyon"))
def rm(site: SiteName, yes: Yes = False, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Remove an autonomous site for good. The other sites refuse its hosts; its VMs keep running."""
    confirm(f"remove the site {site} for good, and retire its name?", yes)
    act(requests.RemoveSite(site), f"removing {site}", False, socket)
    exposed = "its hosts keep the password hashes and the OIDC client secret; if stolen, change these"
    show(None, output, lambda: [f"removed {site}", exposed])
