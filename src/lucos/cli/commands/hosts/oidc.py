"""`luc web oidc`: single sign-on with an OpenID Connect provider."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.auth.sessions import OidcSettings
from lucos.api.web import ROLES, Role, role_name
from lucos.cli.commands.hosts.alert import read_secret
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import group
from lucos.cli.signatures import command
from lucos.common.errors import InputError
from lucos.common.plain import listed, one_line
from lucos.common.texts import read_text

_EXAMPLE = "luc web oidc enable https://id.example.org --client-id luc --group admins=admin"
oidc = group("Single sign-on to the web UI with OpenID Connect.", _EXAMPLE)


@command(oidc, _EXAMPLE)
def enable(
    cli: PlainCli,
    issuer: Annotated[str, "The provider's exact issuer URL."],
    client_id: Annotated[str, typer.Option(help="This cluster's client ID at the provider.")],
    groups: Annotated[list[str], typer.Option("--group", help="GROUP=ROLE. May be repeated.")],
    groups_claim: Annotated[str, "The claim that lists a user's groups."] = "groups",
    scope: Annotated[list[str] | None, "A scope besides openid and profile. May be repeated."] = None,
    public: Annotated[bool, "The client has no secret."] = False,
    secret_file: Annotated[Path | None, "A file with the client's secret."] = None,
    ca_file: Annotated[Path | None, "The CA of the provider's certificate."] = None,
) -> None:
    """Let members of the groups log in. Prompts for the client secret. Replaces all earlier settings."""
    roles, ca = _roles(groups), read_text(ca_file) if ca_file else ""
    if public and secret_file:
        raise InputError("a public client has no secret", hint="leave out --public or --secret-file")
    secret = "" if public else read_secret("the client's secret", secret_file)
    request = requests.EnableOidc(
        issuer, client_id, roles, secret, groups_claim, ("profile", *(scope or ())), ca
    )
    print(*_lines(cli, cli.act(request, "asking the provider")), sep="\n")


@command(oidc, "luc web oidc disable")
def disable(cli: PlainCli) -> None:
    """Remove the provider, and end its users' sessions. The users keep their VEs and tokens."""
    cli.call(requests.DisableOidc())
    print("OpenID Connect is disabled")


@command(oidc, "luc web oidc show", name="show")
def show_provider(cli: Cli) -> None:
    """Show the provider, the roles of its groups, and the redirect URIs that it must allow."""
    settings = cli.call(requests.ShowOidc())
    disabled = ["OpenID Connect is disabled; luc web oidc enable names a provider"]
    cli.show(settings, lambda: _lines(cli, settings) if settings else disabled)


def _roles(groups: list[str]) -> dict[str, Role]:
    roles: dict[str, Role] = {}
    for text in groups:
        name, _, role = text.rpartition("=")
        role = ROLES.get(role, role)
        if not name or name in roles or role not in list(Role):
            hint = f"name each group once, as GROUP=ROLE; the roles are {listed(list(ROLES))}"
            raise InputError(f"--group cannot be {text!r}", hint=hint)
        roles[name] = Role(role)
    return roles


def _lines(cli: PlainCli, settings: OidcSettings) -> list[str]:
    uris = [f"{host.url.removesuffix(':443')}/" for host in cli.call(requests.WebHosts())]
    lines = [
        f"provider: {settings.issuer}",
        f"client: {settings.client_id}",
        f"scopes: {' '.join(('openid', *settings.scopes))}",
        *(
            f"{role_name(role)}: users with {name} in {settings.groups_claim}"
            for name, role in settings.roles.items()
        ),
        *(f"redirect URI: {uri}" for uri in uris or ["none until luc web enable"]),
    ]
    return [*map(one_line, lines)]
