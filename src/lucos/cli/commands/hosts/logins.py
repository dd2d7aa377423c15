"""`luc login`, `luc logout`, `luc user password` and `luc user totp`."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, TypeVar
from urllib.parse import urlsplit

import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.auth.sessions import PasswordLogin
from lucos.api.client import Client, find_login
from lucos.api.login import SavedLogin, login_file, read_login, save_login
from lucos.api.web import role_name
from lucos.cli.invocation import PlainCli
from lucos.cli.options import group
from lucos.cli.output.render import say, warn
from lucos.cli.signatures import command
from lucos.common.errors import ErrorKind, InputError, LucError, Refused
from lucos.common.plain import one_line
from lucos.common.texts import read_text

T = TypeVar("T")

app = typer.Typer()
users = group("Users of the web UI and the HTTPS API.", "luc user add anna --role operator")
app.add_typer(users, name="user")


@command(
    app,
    "luc login https://192.0.2.1:7443",
    "luc login h1.example.org < token.txt",
    "luc login 192.0.2.1 --user anna --ca ca.pem",
    "luc login --fingerprint 5f1c0a7be2d94c6688a3e07d41b9f2c5",
)
def login(
    address: Annotated[str, typer.Argument(help="Any host of the cluster, as luc web show shows it.")] = "",
    user: Annotated[str, "Log in with this user's password, for 12 hours."] = "",
    ca: Annotated[Path | None, "The CA of the host's certificate, as a PEM file."] = None,
    fingerprint: Annotated[
        str, "Trust this cluster CA, from luc keys show. Without an address, keep the saved login."
    ] = "",
) -> None:
    """Log in to a remote cluster. Prompts for a token, or reads it from stdin.

    Later commands use another host of the cluster if this one does not answer.
    """
    from lucos.api.remote import check_server, log_in, url_of, with_fingerprint

    if ca and fingerprint:
        raise InputError("--ca and --fingerprint both name a CA", hint="give only one")
    kept = _saved() if fingerprint and not address else None
    if not (address or kept):
        raise InputError(
            "the address of a host is missing", hint="luc login HOST; luc web show lists the hosts"
        )
    url, authority = kept.url if kept else url_of(address), read_text(ca) if ca else ""
    if user:
        before = None if ca else _saved()
        trusted = before if before and before.url == url else SavedLogin(url, "", authority)
        if fingerprint:
            trusted = with_fingerprint(trusted, fingerprint)
        check_server(trusted)  # so that nobody types a password in vain
        save_login(_open_session(trusted, PasswordLogin(user, read_secret("password"))))
    elif kept:
        save_login(with_fingerprint(kept, fingerprint))
    else:
        save_login(log_in(url, read_secret("token").strip(), authority, fingerprint))
    me = Client(url).call(requests.WhoAmI())
    print(one_line(f"logged in to {url} as {me.name}, with the role {role_name(*me.permissions)}"))
    if find_login() != url:
        say(f"luc still asks an agent of this machine; export LUC_SOCKET={url} changes that")


@command(app, "luc logout")
def logout() -> None:
    """End the session of luc login. A token is only deleted locally: luc token rm revokes it."""
    from lucos.api.remote import end_session

    path, saved = login_file(), _saved()
    existed = path.exists()
    path.unlink(missing_ok=True)
    try:
        if saved and saved.is_session:
            end_session(saved)
    except LucError as error:
        error.hint = (
            "this machine has forgotten the session, but it lasts until it expires, or a new password"
        )
        raise
    print("logged out" if existed else "you were not logged in")


@command(users, "luc user password anna", "luc user password anna < password.txt", "luc user password")
def password(
    cli: PlainCli,
    name: Annotated[str, typer.Argument(help="The user.", show_default="you, with your old password")] = "",
    remove: Annotated[bool, "Leave the user without a password."] = False,
) -> None:
    """Set a password, and end the user's sessions. Prompts for the password, or reads it from stdin."""
    client, saved = cli.client, _saved()
    me = client.call(requests.WhoAmI())
    is_own = not name or (name.lower() == me.name and "govern" not in me.permissions)
    if is_own and not remove and saved and saved.url == client.path and ":" not in me.name:
        name = me.name
        renewed = _open_session(saved, PasswordLogin(name, read_secret("old password"), _new_password()))
        if saved.is_session:
            save_login(renewed)
    elif name and remove:
        client.call(requests.SetPassword(name, None))
    elif name:
        set_password(client, name, _new_password())
    else:
        raise InputError("the user's name is missing", hint="luc user password NAME; luc user ls lists them")
    print(
        one_line(
            f"{name} has {'no' if remove else 'a new'} password; earlier sessions have ended, tokens stay"
        )
    )


@command(users, "luc user totp", "luc user totp --remove", "luc user totp anna --remove")
def totp(
    cli: PlainCli,
    name: Annotated[str, typer.Argument(help="The user, for an admin's --remove.", show_default="you")] = "",
    remove: Annotated[bool, "Remove the second factor."] = False,
) -> None:
    """Add a second factor to your password: the codes of an authenticator app. Needs luc login."""
    client, saved = cli.client, _saved()
    me = client.call(requests.WhoAmI())
    is_own = name.lower() in ("", me.name)
    if name and remove and (not is_own or "govern" in me.permissions):
        client.call(requests.RemoveTotp(name), on_event=warn)
    elif not (is_own and saved and isinstance(me.totp, bool)):
        hint = "use the web UI, or luc login --user NAME; an admin can run luc user totp NAME --remove"
        raise InputError("only the user of a password can do this, after a login", hint=hint)
    elif me.totp != remove:
        raise Refused(
            f"{me.name} {'already has a' if me.totp else 'has no'} second factor",
            hint="see luc user totp --help",
        )
    else:
        form = PasswordLogin(me.name, read_secret("password"), new_totp="")
        if not remove:
            form = replace(form, new_totp=_shown_secret(f"{me.name}@{urlsplit(saved.url).hostname}"))
        renewed = _open_session(saved, form)
        if saved.is_session:
            save_login(renewed)
    print(
        one_line(
            f"{name or me.name} has {'no' if remove else 'a'} second factor; earlier sessions have ended"
        )
    )


def _shown_secret(account: str) -> str:
    import segno

    from lucos.api.auth.totp import new_secret, uri_of

    secret = new_secret()
    if sys.stdout.isatty():
        segno.make_qr(uri_of(secret, account)).terminal(compact=True)
    print(f"add this secret to an authenticator app, then type its code: {secret}", flush=True)
    return secret


def _open_session(trusted: SavedLogin, form: PasswordLogin) -> SavedLogin:
    from lucos.api.remote import open_session

    return with_code(
        lambda code: open_session(
            trusted, replace(form, code=code), lambda text: say(one_line(f"warning: {text}"))
        )
    )


def with_code(log_in: Callable[[str], T]) -> T:
    """Try a login without a TOTP code, and ask for one if the cluster needs it."""
    try:
        return log_in("")
    except LucError as error:
        if error.cause is not ErrorKind.CODE_REQUIRED or not (code := read_secret("code")):
            raise
    return log_in(code)


def set_password(client: Client, name: str, new: str) -> None:
    from lucos.api.passwords import verifiers

    password_hash, public_key = verifiers(new)
    client.call(requests.SetPassword(name, password_hash, public_key))


def _saved() -> SavedLogin | None:
    try:
        return read_login()
    except InputError:
        return None


def _new_password() -> str:
    new = read_secret("new password")
    if sys.stdin.isatty() and read_secret("once more") != new:
        raise InputError("the two passwords differ, so nothing was changed", hint="type the command again")
    return new


def read_secret(what: str) -> str:
    try:
        line: str = (
            typer.prompt(what, hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.readline(1000)
        )
        return line.encode().decode("utf-8-sig").rstrip("\r\n")
    except UnicodeError:
        raise InputError(f"the {what} is not UTF-8 text", hint="save it as UTF-8, or type it") from None
