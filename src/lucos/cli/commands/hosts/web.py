"""`luc web`, `luc token` and `luc audit`: the HTTPS API, and who may use it."""

from __future__ import annotations

import os
import re
import secrets
import time
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.web import INSTALL_UI, NAME_PATTERN, WEB_PORT, Role, WebHost, WebState, role_name
from lucos.cli.commands.hosts.logins import set_password
from lucos.cli.commands.hosts.oidc import oidc
from lucos.cli.commands.vms.status import duration_s
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Format, group, role_of
from lucos.cli.output.columns import moment
from lucos.cli.output.render import Column, rows_for_people, say, show, warn
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import listed, one_line

app = typer.Typer()
web = group("The web UI, and the HTTPS API for programs and for luc on other machines.", "luc web enable")
token = group("Tokens for the HTTPS API.", "luc token create grafana --role viewer")
app.add_typer(web, name="web")
app.add_typer(token, name="token")
web.add_typer(oidc, name="oidc")

FIRST, FIRST_DAYS = "first", 7
FIRST_USER = "admin"
_TRUST = """
Browsers warn until they trust the cluster's CA. Run luc web ca > luc-web-ca.pem, and import that file:
  Firefox:  Settings, Privacy & Security, View Certificates, Authorities
  Chromium: chrome://certificate-manager
  Safari:   Keychain Access, then Always Trust
The file is valid only for the names and addresses of these hosts."""


def _serves(host: WebHost) -> str:
    notes = host.url, "" if host.has_ui else "(API only, no web UI)", host.trouble
    return "  ".join(filter(None, notes)) or "no"


_HOSTS = (Column("HOST", lambda r: r.node), Column("SERVES", _serves))
_TOKENS = (
    Column("NAME", lambda r: r.name),
    Column("ROLE", lambda r: role_name(r.role)),
    Column("USER", lambda r: r.user),
    Column("BY", lambda r: r.by),
    Column("EXPIRES", lambda r: moment(r.expires_s) + (" (expired)" if r.expires_s <= time.time() else "")),
)
_AUDIT = (
    Column("TIME", lambda r: moment(r.time_s)),
    Column("HOST", lambda r: r.node),
    Column("BY", lambda r: r.caller + (r.owner and f" for {r.owner}")),
    Column("TOKEN", lambda r: r.token),
    Column("FROM", lambda r: r.address or "socket"),
    Column("REQUEST", lambda r: f"{r.op} {r.subject}".strip()),
    Column("RESULT", lambda r: r.result or (r.operation and f"luc operation show {r.operation}")),
)


@command(web, "luc web enable", "luc web enable --certificate /etc/ssl/luc.pem --key /etc/ssl/luc.key")
def enable(
    cli: PlainCli,
    port: Annotated[int, typer.Option(min=1, max=65535, help="The TCP port.")] = WEB_PORT,
    all_addresses: Annotated[bool, "Listen on all addresses, not only the cluster address."] = False,
    certificate: Annotated[str, "A PEM file that each host has at this path."] = "",
    key: Annotated[str, "The PEM file of that certificate's key."] = "",
    domain: Annotated[
        str,
        typer.Option(help="Browsers reach each host at HOST.DOMAIN.", show_default="as in the certificate"),
    ] = "",
) -> None:
    """Serve the web UI and the HTTPS API on all hosts. Replaces all earlier settings.

    If the cluster has no user or no token yet, the command creates and prints one.
    """
    certificate, key = (path and os.path.abspath(path) for path in (certificate, key))
    state = cli.act(requests.EnableWeb(port, all_addresses, certificate, key, domain), "starting the servers")
    _show_state(state, Format.TABLE)
    url = next((host.url for host in state.hosts if host.url), "")
    ui_url = next((host.url for host in state.hosts if host.url and host.has_ui), "")
    if api_only := [host.node for host in state.hosts if not host.has_ui]:
        say(one_line(f"warning: the web UI's libraries are missing on {listed(api_only)}: {INSTALL_UI}"))
    if ui_url and not cli.call(requests.Users()):
        _add_first_user(ui_url, cli.client)
    elif ui_url:
        print(f"\nIn a browser, open {ui_url}. luc user password NAME gives a user a password.")
    if ui_url and not certificate:
        print(_TRUST)
    if url and not cli.call(requests.Tokens()):
        made = cli.call(requests.CreateToken(FIRST, Role.GOVERN, valid_s=FIRST_DAYS * 86_400.0))
        print(f"\nOn your own machine, type:  luc login {url}")
        print(f"and give it the token {FIRST}, which has admin rights for {FIRST_DAYS} days:\n{made.secret}")
    if lacking := [host.node for host in state.hosts if not host.url]:
        raise OperationFailed(
            f"the API is enabled, but is not served by {listed(lacking)}",
            hint="each host starts serving as soon as it can; luc web show shows that",
        )


def _add_first_user(url: str, client: Client) -> None:
    password = "-".join(secrets.token_hex(2) for _ in range(6))
    client.call(requests.AddUser(FIRST_USER, Role.GOVERN))
    set_password(client, FIRST_USER, password)
    print(f"\nIn a browser, open {url} and log in:\n  user:     {FIRST_USER}\n  password: {password}")
    print(f"It is shown only now. luc user password {FIRST_USER} sets another.")


@command(web, "luc web disable")
def disable(cli: PlainCli) -> None:
    """Stop the web UI and the HTTPS API on all hosts. Tokens do not work while the API is disabled."""
    state = cli.act(requests.DisableWeb(), "stopping the servers")
    print("the HTTPS API is disabled")
    if silent := [host.node for host in state.hosts if host.trouble]:
        say(one_line(f"no answer from {listed(silent)}: a host closes its port when it reaches the registry"))


@command(web, "luc web show", name="show")
def status(cli: Cli) -> None:
    """Show where each host serves the HTTPS API, or why it does not."""
    _show_state(cli.call(requests.WebStatus(), on_event=warn), cli.output)


@command(web, "luc web ca > luc-web-ca.pem")
def ca(cli: PlainCli) -> None:
    """Print the CA certificate for browsers. It is valid only for the current hosts."""
    print(cli.call(requests.WebCa(), on_event=warn), end="")


def _show_state(state: WebState, output: Format) -> None:
    disabled = ["the HTTPS API is disabled; luc web enable starts it"]
    show(state, output, lambda: rows_for_people(state.hosts, _HOSTS) if state.settings else disabled)


@command(token, "luc token create grafana --role viewer", "luc token create laptop --user anna --expires 30d")
def create(
    cli: Cli,
    name: Annotated[str, "Up to 32 lower-case letters, digits, dots and hyphens."],
    role: Annotated[
        Role | None,
        typer.Option(
            "--role",
            parser=role_of,
            metavar="ROLE",
            help="The token's role: viewer, operator or admin.",
            show_default="that of its user, or else viewer",
        ),
    ] = None,
    user: Annotated[str, "The user that the token acts as."] = "",
    expires: Annotated[str, "The token's lifetime, up to 3650d."] = "90d",
) -> None:
    """Create a token, and print it. The cluster stores only its hash."""
    if not re.match(NAME_PATTERN, name := name.lower()):
        raise InputError(f"a token cannot be called {name!r}", hint="use up to 32 letters, digits, . and -")
    valid_s = duration_s(expires)
    if not expires[-1].isalpha() or not 0 < valid_s <= requests.VALID_MAX_S:
        raise InputError(f"a token cannot expire after {expires}", hint="write 12h or 30d, and at most 3650d")
    made = cli.call(requests.CreateToken(name, role, user, valid_s))
    cli.show(made, lambda: [made.secret])
    until = moment(made.token.expires_s)
    say(f"the {role_name(made.token.role)} token {made.token.name} is valid until {until}; copy it now")


@command(token, "luc token ls", name="ls")
def list_tokens(cli: Cli) -> None:
    """List the tokens."""
    cli.show_rows(cli.call(requests.Tokens()), _TOKENS, empty="no tokens")


@command(app, "luc audit", "luc audit --by anna --since 7d")
def audit(
    cli: Cli,
    by: Annotated[str, "Only the requests of this user or token."] = "",
    since: Annotated[str, "How far back to list, such as 2h or 7d."] = "",
    limit: Annotated[
        int, typer.Option(min=1, max=2000, help="Maximum number of entries; the newest are listed.")
    ] = 100,
) -> None:
    """Show the audit log: changes and refusals over HTTPS, and all changes of users and tokens."""
    request = requests.Audit(time.time() - duration_s(since) if since else 0.0, None, by.lower(), limit)
    cli.show_rows(cli.call(request, on_event=warn), _AUDIT)
