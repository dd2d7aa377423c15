"""The group `luc site`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import SiteRow, Verdict
from lucos.api.web import role_name
from lucos.cli.commands.hosts.logins import read_secret, with_code
from lucos.cli.commands.sites import settings, standby
from lucos.cli.commands.sites.split import split
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import AddedTags, RemovedTags, group, tags_of
from lucos.cli.output.columns import moment
from lucos.cli.output.render import Column, rows_for_people
from lucos.cli.signatures import command
from lucos.cli.site_choice import SELECTED
from lucos.common.errors import Refused
from lucos.common.plain import lasted, listed, one_line

app = typer.Typer()
site = group("Sites, and the faults that each survives.", "luc site ls")
app.add_typer(site, name="site")


@command(site, "luc site login < token.txt", "luc site login --user anna")
def login(cli: PlainCli, user: Annotated[str, "Log in with this user's password."] = "") -> None:
    """Let root on this host control other sites and change shared settings, for 12 hours.

    Prompts for a token, or reads it from stdin.
    """
    from lucos.api.passwords import signing_seed

    if cli.call(requests.WhoAmI()).token:
        raise Refused("only root on a host needs luc site login", hint="luc login already covers all sites")
    if user:
        salt = cli.call(requests.PasswordSalt(user))
        request = requests.SiteLogin(name=user, seed=signing_seed(read_secret("password"), salt))
    else:
        request = requests.SiteLogin(read_secret("token").strip())
    session = with_code(lambda code: cli.call(replace(request, code=code)))
    role, until = role_name(session.role), moment(session.expires_s)
    print(one_line(f"logged in to all sites as {session.user}, with the role {role}, until {until}"))


@command(site, "luc site logout")
def logout(cli: PlainCli) -> None:
    """End the session of luc site login. Root keeps control of this site."""
    cli.call(requests.SiteLogout())
    print("logged out of other sites")


@command(site, "luc site tag shop1,shop2 shop", "luc site tag tag:pilot --remove pilot")
def tag(
    cli: Cli,
    sites: Annotated[str, "A site, tag:TAG or all, or several with commas."],
    tags: AddedTags = None,
    remove: RemovedTags = None,
) -> None:
    """Add or remove tags of autonomous sites. luc --site tag:TAG selects the sites that have a tag."""
    rows = cli.act(requests.TagSites(sites, tags_of(tags), tags_of(remove)), "changing the tags")
    cli.show_rows(rows, [COLUMNS[0], Column("TAGS", lambda row: ",".join(row.tags) or "-")])


command(site, "luc site split nantes", "luc site split nantes --yes")(split)
site.registered_commands += settings.app.registered_commands + standby.app.registered_commands

CURRENT_S = 15.0
NO_SITE = "(none)"
FAULTS = {"host_loss": "host loss", "uplink_loss": "uplink loss", "site_loss": "site loss"}


@command(site, "luc site ls", "luc site ls --cached", name="ls")
def list_sites(
    cli: Cli, cached: Annotated[bool, "Show the last known state of other sites without asking them."] = False
) -> None:
    """List the sites, and whether each survives the loss of a host, its uplink or itself."""
    rows = cli.call(requests.SiteLs(cached))
    if selected := {each.name for each in SELECTED.get()}:
        rows = [row for row in rows if row.registry in selected]
    columns = COLUMNS + ([LINK] if any(row.relayed for row in rows) else [])
    columns += [LAG] if any(row.lag_s is not None for row in rows) else []
    cli.show(rows, lambda: [*rows_for_people(rows, columns), "", *_reasons(rows)])


def _state(row: SiteRow) -> str:
    seen = "never seen" if row.age_s is None else f"seen {lasted(row.age_s)} ago"
    if row.relay_lost:
        return f"relay lost, {seen}"
    if row.error:
        return f"unreachable, {seen}"
    if row.age_s is None or row.age_s > CURRENT_S:
        return seen
    return "up" if row.hosts_up else "unreachable"


def _verdict(field: str, title: str) -> Column:
    words = {True: "survives", False: "fails", None: "unknown"}
    return Column(title.upper(), lambda row: words[getattr(row, field).survives])


def _reasons(rows: Sequence[SiteRow]) -> Iterator[str]:
    sites: dict[str, list[str]] = {}
    for row in rows:
        verdicts: dict[str, Verdict] = {title: getattr(row, field) for field, title in FAULTS.items()}
        for title, why in {
            "unreachable": row.error,
            **{key: one.why for key, one in verdicts.items()},
        }.items():
            if why:
                sites.setdefault(f"{title}: {why}", []).append(row.name or NO_SITE)
    return (one_line(f"{listed(names, 5)}: {why}") for why, names in sites.items())


LAG = Column("LAG", lambda row: "" if row.lag_s is None else lasted(row.lag_s), right=True, keep=True)
LINK = Column("LINK", lambda row: "relayed" if row.relayed else "direct")
COLUMNS = [
    Column("SITE", lambda row: row.name or NO_SITE, keep=True),
    Column("REGISTRY", lambda row: row.registry + (" (primary)" if row.primary else "")),
    Column("HOSTS", lambda row: "?" if row.age_s is None else f"{row.hosts_up}/{row.hosts}", right=True),
    Column("VMS", lambda row: str(row.vms) if row.hosts_up else "?", right=True),
    *(_verdict(field, title) for field, title in FAULTS.items()),
    Column("STATE", _state, lambda row: "red" if row.error else "", keep=True),
    Column("TAGS", lambda row: ",".join(row.tags)),
]
