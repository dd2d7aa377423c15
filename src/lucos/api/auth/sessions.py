"""Types of logins: what clients send to `/auth/`, and what the server then asks its agent."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from lucos.api.web import Credentials, Role

PASSWORD_LENGTH_MIN, PASSWORD_LENGTH_MAX = 12, 256
HASH_HEAD = "$argon2id$v=19$m=65536,t=3,p=1$"
"""All hashes use these cost parameters, which bound a login's memory and make its duration uniform."""
_HASH = "^" + HASH_HEAD.replace("$", r"\$") + r"[A-Za-z0-9+/]{22}\$[A-Za-z0-9+/]{43}\Z"

PasswordHash = Annotated[str, Meta(pattern=_HASH, description="a password hash that luc has made")]
KeyBytes = Annotated[bytes, Meta(min_length=32, max_length=32)]
Typed = Annotated[str, Meta(max_length=PASSWORD_LENGTH_MAX)]


def salt_of(password_hash: str) -> str:
    return password_hash.removeprefix(HASH_HEAD).partition("$")[0]


class Form(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """No arguments."""


class PasswordLogin(Form, frozen=True, omit_defaults=True):
    """`new_password` replaces the password, and ends the user's other sessions.

    `code`: the TOTP code. If it is missing, the error has the cause `CodeRequired`.
    `new_totp`: add this secret as a second factor, confirmed by its `code`; "" removes the second factor.
    """

    user: Typed
    password: Typed
    new_password: Typed | None = None
    code: Typed = ""
    new_totp: Annotated[str, Meta(pattern=r"^([A-Z2-7]{32})?\Z")] | None = None


class TotpOffer(msgspec.Struct, frozen=True):
    """A new `secret` for `new_totp`. `qr_code` is a data URL of an image for authenticator apps."""

    secret: str
    qr_code: str


class NewPassword(Form, frozen=True):
    user: Typed
    password: Typed


class OidcStart(Form, frozen=True):
    """`redirect_uri`: the address of the web UI, `https://HOST:PORT/`."""

    redirect_uri: Typed


class OidcFinish(OidcStart, frozen=True):
    """`code` and `state` are those that the provider has added to the `redirect_uri`."""

    verifier: Annotated[str, Meta(min_length=43, max_length=128)]
    code: Annotated[str, Meta(max_length=4096)]
    state: Typed


class OidcRedirection(msgspec.Struct, frozen=True):
    """The browser keeps the `verifier` to itself, and goes to the `url`."""

    url: str
    verifier: str


class LoginMethods(msgspec.Struct, frozen=True):
    """`oidc`: the host name of the provider; empty if there is none."""

    oidc: str


class Session(msgspec.Struct, frozen=True):
    """Its `secret` works as a token on all hosts until `expires_s` (Unix time).

    `warning`: names the autonomous sites that have not confirmed a new password or second factor.
    """

    secret: str
    user: str
    role: str
    expires_s: float
    warning: str | msgspec.UnsetType = msgspec.UNSET


class SiteSession(msgspec.Struct, frozen=True):
    """Root's login for other sites, which lasts until `expires_s` (Unix time)."""

    user: str
    role: str
    expires_s: float


class OidcSettings(msgspec.Struct, frozen=True):
    """An OpenID Connect provider.

    `roles`: the role of each group.
    `groups_claim`: the claim that lists a user's groups.
    `scopes`: asked for besides `openid`.
    `ca`: the CA of the provider's certificate as PEM text; empty for the system's CAs.
    """

    issuer: str
    client_id: str
    roles: dict[str, Role]
    groups_claim: str
    scopes: tuple[str, ...]
    ca: str


class OidcClient(msgspec.Struct, frozen=True):
    settings: OidcSettings
    secret: str


class SignOn(msgspec.Struct, frozen=True):
    """An ID token whose nonce is the digest of `public_key`."""

    id_token: str
    public_key: bytes


def login_socket(gate_socket: str | Path) -> Path:
    return Path(gate_socket).with_suffix(".in")


class _Question(msgspec.Struct, frozen=True, tag=True):
    """A request from the HTTPS server on the `login_socket`. Client bytes are never relayed there."""


class AskUrls(_Question, frozen=True):
    """Request the URLs of the hosts that the web UI may fail over to."""


class AskOrigin(_Question, frozen=True):
    """Ask whether this browser origin belongs to the cluster."""

    origin: str


class AskOidc(_Question, frozen=True):
    """Request the `OidcClient`; null if none is configured."""


class AskHash(_Question, frozen=True):
    """Request a user's password hash; "" if there is none."""

    user: str


class PasswordProved(_Question, frozen=True):
    """Request a `Session` after a password check. Fails if the user's hash has changed.

    The seeds are the private keys of the password, and of the new password if there is one.
    """

    address: str
    user: str
    password_hash: str
    new_hash: str
    seed: bytes
    new_seed: bytes
    code: str = ""
    new_totp: str | None = None


class OidcProved(_Question, frozen=True):
    """Request a `Session` after an OIDC login. Fails if the OIDC settings have changed.

    `seed` is the private key that `id_token` certifies.
    """

    address: str
    settings: OidcSettings
    subject: str
    name: str
    groups: list[str]
    id_token: str = ""
    seed: bytes = b""


class LoginFailed(_Question, frozen=True):
    address: str
    op: str
    user: str = ""


class EndSession(_Question, frozen=True):
    credentials: Credentials


Question = AskUrls | AskOrigin | AskOidc | AskHash | PasswordProved | OidcProved | LoginFailed | EndSession
