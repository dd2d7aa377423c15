"""Messages between agents about their keys."""

from __future__ import annotations

from lucos.actors import Message

RENEWER = "key-renewer"


class KeysStepped(Message, frozen=True):
    """The record of the renewal has changed: read it now."""


class FetchSecret(Message, frozen=True):
    """Ask for the secret of a key, by its id; answered by `KeyHandedOver`."""

    call_id: int
    key: str


class RenewCertificate(Message, frozen=True):
    """Ask `authority` for a successor of the sender's `certificate`; answered by `KeyHandedOver`.

    `web` asks for a web certificate instead. 0.3.0 ignores the field.
    """

    call_id: int
    authority: str
    certificate: bytes
    request: bytes
    web: bool = False


class SignWebCa(Message, frozen=True):
    """Ask for a root certificate of `authority` that is limited to `names`; answered by `KeyHandedOver`."""

    call_id: int
    authority: str
    names: tuple[str, ...]


class KeyHandedOver(Message, frozen=True):
    """The secret or the certificate, unless there is an `error`."""

    call_id: int
    content: bytes = b""
    error: str = ""
