"""Commands on the settings that autonomous sites share: settings, promote, follow, revoke, rm."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.requests.rules import SettingsStatus
from lucos.cli.invocation import Cli
from lucos.cli.options import Yes, confirm
from lucos.cli.output.render import say, section_lines
from lucos.cli.signatures import command
from lucos.common.plain import one_line

app = typer.Typer()

SiteName = Annotated[str, typer.Argument(help="An autonomous site.")]


@command(app, "luc site settings")
def settings(
    cli: Cli,
    dismiss: Annotated[bool, "Then dismiss the lost changes, and the alerts about removed sites."] = False,
) -> None:
    """Show the primary site, and the latest, lost and rejected changes of the shared settings."""
    status = cli.call(requests.SiteSettings())
    cli.show(status, lambda: _status_lines(status))
    if dismiss:
        cli.call(requests.DismissLostChanges())


def _status_lines(status: SettingsStatus) -> list[str]:
    parts = {
        "latest changes": status.changes,
        "revoked in this site": status.revoked,
        "lost changes (repeat those that you need, then: luc site settings --dismiss)": status.lost,
        "warnings": status.troubles,
    }
    return section_lines(
        f"{status.site} has change {status.number}; the primary site is {status.primary}", parts
    )


@command(app, "luc site promote", "luc site promote --new-token")
def promote(
    cli: Cli,
    new_token: Annotated[bool, "If no admin can log in: replace the token sites-admin."] = False,
    force: Annotated[bool, "Also if the primary site is alive, and does not hand over."] = False,
    yes: Yes = False,
) -> None:
    """Make this site the primary, which orders the changes of shared settings."""
    site = one_line(cli.call(requests.SiteSettings()).site)
    confirm(f"make {site} the primary, and lose any change that only unreachable sites have?", yes)
    if new_token:
        secret = cli.act(requests.ResetSiteAdmin(), "promoting")
        say(f"{site} is the primary site; the new admin token is shown only once")
        cli.show(secret, lambda: [secret])
    else:
        cli.act(requests.PromoteSite(force), "promoting")
        cli.show(None, lambda: [f"{site} is the primary site"])


@command(app, "luc site follow lyon")
def follow(cli: Cli, site: SiteName, yes: Yes = False) -> None:
    """Take another site's shared settings unverified, as after luc site promote --new-token."""
    confirm(f"give the admins that {site} lists full control of this site?", yes)
    cli.act(requests.FollowSite(site), "fetching the settings")
    cli.show(None, lambda: [f"this site has the shared settings of {site}"])


@command(app, "luc site revoke anna", "luc site revoke token:grafana --undo")
def revoke(
    cli: Cli,
    name: Annotated[str, "A user, token:NAME, or a token itself."],
    undo: Annotated[bool, "Give the rights back."] = False,
) -> None:
    """Block a user or a token in this site only. Works without the primary site."""
    cli.act(requests.RevokeInSite(name, undo), "changing the rights")
    text = "revoked in this site only; luc user rm or luc token rm revokes in all sites"
    cli.show(None, lambda: ["no longer revoked in this site" if undo else text])


@command(app, "luc site rm lyon")
def rm(cli: Cli, site: SiteName, yes: Yes = False) -> None:
    """Remove an autonomous site for good. The other sites refuse its hosts; its VMs keep running."""
    confirm(f"remove the site {site} for good, and retire its name?", yes)
    cli.act(requests.RemoveSite(site), f"removing {site}")
    exposed = "its hosts keep the password hashes and the OIDC client secret; if stolen, change these"
    cli.show(None, lambda: [f"removed {site}", exposed])
