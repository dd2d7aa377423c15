"""`luc site login` and `luc site logout`."""

from __future__ import annotations

from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.web import role_name
from lucos.cli.commands.hosts.logins import read_secret, with_code
from lucos.cli.options import Socket
from lucos.cli.output.columns import moment
from lucos.common.errors import Refused
from lucos.common.plain import one_line


def login(
    user: Annotated[str, typer.Option(help="Log in with this user's password.")] = "",
    socket: Socket = "",
) -> None:
    """Let root on this host control other sites and change shared settings, for 12 hours.

    Prompts for a token, or reads it from stdin.
    """
    from lucos.api.passwords import signing_seed

    client = Client(socket)
    if client.call(requests.WhoAmI()).token:
        raise Refused("only root on a host needs luc site login", hint="luc login already covers all sites")
    if user:
        salt = client.call(requests.PasswordSalt(user))
        request = requests.SiteLogin(name=user, seed=signing_seed(read_secret("password"), salt))
    else:
        request = requests.SiteLogin(read_secret("token").strip())
    session = with_code(lambda code: client.call(replace(request, code=code)))
    role, until = role_name(session.role), moment(session.expires_s)
    print(one_line(f"logged in to all sites as {session.user}, with the role {role}, until {until}"))


def logout(socket: Socket = "") -> None:
    """End the session of luc site login. Root keeps control of this site."""
    Client(socket).call(requests.SiteLogout())
    print("logged out of other sites")
