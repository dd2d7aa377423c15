"""Alert receivers: their registry record and their validation."""

from __future__ import annotations

import re
from hashlib import sha256
from urllib.parse import urlsplit

import msgspec

from lucos.api.alerts import Mail, ReceiverRow
from lucos.common.errors import InputError
from lucos.model.host_port import at_port, is_address
from lucos.registry.table import OnSplit, Secret, Table

RECEIVERS_MAX, ADDRESSES_MAX = 16, 20

_HOST = r"(?=[^@]{1,253}\Z)[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?"
_ADDRESS = re.compile(rf"[A-Za-z0-9_][A-Za-z0-9._%+='-]{{0,63}}@{_HOST}")
_PORTS = {"starttls": 587, "implicit": 465, "none": 25}


class Receiver(msgspec.Struct, frozen=True):
    """A webhook or mail receiver; see `AddReceiver`. Alerts resolved before `added_s` are not sent.

    `shared`: the shared settings name it. In a deputy, it gets only the loss of the primary `deputy_of`.
    """

    name: str
    secret: str = ""
    mail: Mail | None = None
    ca: str = ""
    skip: tuple[str, ...] = ()
    added_s: float = 0.0
    salt: str = ""
    shared: bool = False
    deputy_of: str = ""

    def __repr__(self) -> str:
        return f"Receiver({self.name!r})"

    @property
    def digest(self) -> str:
        """Every site knows it. The salt keeps them from guessing a password."""
        settings = (self.salt, self.name, self.secret, self.mail, self.ca, self.skip)
        return sha256(msgspec.json.encode(settings)).hexdigest()

    @property
    def server(self) -> tuple[str, int]:
        if self.mail:
            return self.mail.server, self.mail.port or _PORTS[self.mail.tls]
        url = urlsplit(self.secret)
        return url.hostname or "", url.port or (443 if url.scheme == "https" else 80)

    def row(self, error: str = "") -> ReceiverRow:
        server = at_port(*self.server)
        if self.mail:
            return ReceiverRow(self.name, "mail", f"{', '.join(self.mail.to)} by {server}", self.skip, error)
        return ReceiverRow(
            self.name, "webhook", f"{urlsplit(self.secret).scheme}://{server}", self.skip, error
        )

    def check(self) -> None:
        """Validate the settings. Raises `InputError`, which never quotes the secret."""
        if self.mail:
            _check_mail(self.mail, self.secret)
        else:
            _check_url(self.secret)
        encrypted = self.mail.tls != "none" if self.mail else urlsplit(self.secret).scheme == "https"
        if self.ca and not encrypted:
            raise InputError("certificates to trust are given, but TLS is not used", hint="leave them out")


class Receivers(msgspec.Struct, frozen=True):
    all: tuple[Receiver, ...] = ()

    @property
    def by_name(self) -> dict[str, Receiver]:
        return {receiver.name: receiver for receiver in self.all}


RECEIVERS = Table(
    "alert/receivers", Receivers, on_split=OnSplit.COPY, backed_up=True, secrets=(Secret.ALERT_RECEIVERS,)
)
"""The record is never deleted, so its version tells hosts whether they have the latest."""


def _is_host(text: str) -> bool:
    return is_address(text) or bool(re.fullmatch(_HOST, text))


def _check_url(text: str) -> None:
    hint = "it looks like https://chat.example.org/hooks/TOKEN"
    if not re.fullmatch(r"[!-~]*", text):
        raise InputError("the webhook's URL has a space, or a character that needs %-encoding", hint=hint)
    try:
        url = urlsplit(text)
        valid = url.scheme in ("http", "https") and _is_host(url.hostname or "") and url.port != 0
    except ValueError:
        valid = False
    if not valid:
        raise InputError("the webhook's URL needs http:// or https://, a server and a valid port", hint=hint)


def _check_mail(mail: Mail, password: str) -> None:
    if not 0 < len(mail.to) <= ADDRESSES_MAX:
        raise InputError(f"mail goes to 1 to {ADDRESSES_MAX} addresses", hint="use a mailing list for more")
    for each in (*mail.to, *filter(None, [mail.sender])):
        if not _ADDRESS.fullmatch(each):
            raise InputError(f"{each[:100]!r} is not a mail address", hint="write it like ops@example.org")
    if not _is_host(mail.server):
        raise InputError("the mail server is not a name or an address", hint="write it like smtp.example.org")
    if bool(mail.user) != bool(password):
        raise InputError("a user of the mail server and a password go together")
    if not re.fullmatch(r"[ -~]{0,2300}", mail.user + password):
        raise InputError("the user and the password of the mail server must be printable ASCII")
    if password and mail.tls == "none":
        raise InputError("without TLS, the network would see the password", hint="use TLS, or no user")
