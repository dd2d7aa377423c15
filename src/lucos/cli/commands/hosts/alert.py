"""The group luc alert. The requests in `lucos.api.requests.alerts` declare its other commands."""

from __future__ import annotations

import re
import sys
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from lucos.api import requests
from lucos.api.alerts import AlertKind, Mail, ReceiverName, Tls
from lucos.cli.invocation import PlainCli
from lucos.cli.options import group
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.cli.site_runs import once_for_all_sites
from lucos.common.errors import InputError
from lucos.common.plain import one_line
from lucos.common.texts import decoded, read_text
from lucos.model.host_port import is_address

SECRET_MAX, CA_MAX = 2000, 16_384

app = typer.Typer()
alert = group("Alerts by webhook or mail: receivers and current alerts.", "luc alert ls")
app.add_typer(alert, name="alert")


class Encryption(StrEnum):
    STARTTLS = "starttls"
    IMPLICIT = "implicit"
    NONE = "none"


@command(
    alert,
    "luc alert add chat --webhook",
    "luc alert add ops --mail ops@example.org --server smtp.example.org --user luc",
)
def add(
    cli: PlainCli,
    name: Annotated[str, "A name for the receiver."],
    webhook: Annotated[bool, "Post JSON to a URL, which you type afterwards."] = False,
    mail: Annotated[list[str] | None, "Send mail to this address. May be repeated."] = None,
    server: Annotated[str, "The mail server: HOST or HOST:PORT."] = "",
    tls: Annotated[
        Encryption | None,
        typer.Option(help="How mail is encrypted.", show_default="starttls; implicit at 465"),
    ] = None,
    user: Annotated[str, "The SMTP user. Needs a password."] = "",
    sender: Annotated[
        str, typer.Option("--from", help="The mail's sender.", show_default="the first --mail")
    ] = "",
    secret_file: Annotated[
        Path | None, "A file with the URL or the password. Default: a prompt, or stdin."
    ] = None,
    ca_file: Annotated[Path | None, "Trust only the certificates in this PEM file."] = None,
    skip: Annotated[
        list[AlertKind] | None, typer.Option(metavar="KIND", help="Leave out this kind. May be repeated.")
    ] = None,
    test: Annotated[bool, "Add the receiver only if a test message is delivered."] = True,
    deputies: Annotated[
        str, "The sites that get the secret, to report the primary's loss; or none. Default: two sites."
    ] = "",
) -> None:
    """Add a receiver of alerts, or replace one.

    Secrets are never arguments, which all users of a host can see.
    """
    try:
        name = msgspec.convert(name.lower(), ReceiverName)
    except msgspec.ValidationError:
        raise InputError(
            "that is no name for a receiver", hint="use up to 32 letters, digits, - and _"
        ) from None
    if webhook == bool(mail):
        raise InputError(
            "a receiver has either --webhook or --mail", hint="luc alert add --help has examples"
        )
    if webhook and (server or tls or user or sender):
        raise InputError("--server, --tls, --user and --from are for mail", hint="leave them out")
    if mail and secret_file and not user:
        raise InputError("a password needs a user", hint="add --user")
    way = _mail(mail, server, tls, user, sender) if mail else None
    ca = read_text(ca_file, CA_MAX) if ca_file else ""
    what = "the URL of the webhook" if webhook else "the password" if user else ""
    secret = what and read_secret(what, secret_file)
    request = requests.AddReceiver(
        name, secret.strip() if webhook else secret, way, ca, tuple(skip or ()), test, deputies
    )
    row = cli.act(request, f"adding {name}")
    say(one_line(f"{name} gets alerts at {row.where}" + (", and has got a test message" if test else "")))
    if row.deputies not in ("", "none"):
        say(f"deputies, which get its secret and report the loss of the primary site: {row.deputies}")
        say(f"luc alert deputies {name} SITES chooses others")


def _mail(to: list[str], server: str, tls: Encryption | None, user: str, sender: str) -> Mail:
    parts = re.fullmatch(
        r"(?:\[(.+)\]|([^:]+))(?::([0-9]{1,5}))?", f"[{server}]" if is_address(server) else server
    )
    if not parts or not 0 < int(parts[3] or 1) < 65536:
        raise InputError(
            "mail needs --server HOST or HOST:PORT", hint="such as --server smtp.example.org:587"
        )
    port = int(parts[3] or 0)
    how: Tls = tls.value if tls else "implicit" if port == 465 else "starttls"
    addresses = tuple(filter(None, (one.strip() for each in to for one in re.split("[,;]", each))))
    return Mail(addresses, parts[1] or parts[2], port, how, user, sender)


@once_for_all_sites
def read_secret(what: str, file: Path | None) -> str:
    if file:
        text = read_text(file, 4 * SECRET_MAX)
    elif sys.stdin.isatty():
        text = typer.prompt(what, hide_input=True, err=True)
    else:
        text = decoded(sys.stdin.buffer.read(4 * SECRET_MAX + 4), "the input")
    if not 0 < len(text := text.strip("\r\n")) <= SECRET_MAX:
        hint = "pipe it in, or add --secret-file FILE"
        raise InputError(f"{what} is needed, with {SECRET_MAX} characters at most", hint=hint)
    return text
