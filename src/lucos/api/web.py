"""Types of the HTTPS API: settings, users, tokens, and what its server and the agent tell each other."""

from __future__ import annotations

from enum import StrEnum
from hashlib import sha256
from pathlib import Path
from typing import Annotated

import msgspec

from lucos.common.errors import EnvironmentMissing
from lucos.model import Event
from lucos.model.ready import ready

WEB_PORT = 7443
TOKEN_PREFIX = "luc_"
TOKEN_LENGTH_MAX = 200
END = "end"
"""The text message by which a client of `/v1/socket` says that it sends no more bytes."""

NAME_PATTERN = r"^[a-z0-9][a-z0-9.-]{0,31}\Z"
DOMAIN_PATTERN = r"^[a-z0-9-]+(\.[a-z0-9-]+)*\Z"
AccessName = Annotated[
    str, msgspec.Meta(pattern=NAME_PATTERN, description="1 to 32 lower-case letters, digits, . and -")
]
OWNER_PATTERN = r"^(group:|token:)?[a-z0-9][a-z0-9.-]{0,31}$"
GROUP = "group:"
"""The prefix that makes a group's name the name of an owner."""

UI_LIBRARIES = Path(__file__).parents[1] / "web" / "static" / "vendor"
INSTALL_UI = "reinstall LUC OS where the npm registry is reachable; in a checkout, run make setup"


def has_web_ui() -> bool:
    return UI_LIBRARIES.is_dir()


def require_web_ui() -> None:
    if not has_web_ui():
        raise EnvironmentMissing("this installation lacks the web UI's libraries", hint=INSTALL_UI)


class Role(StrEnum):
    LOOK = "look"
    OPERATE = "operate"
    GOVERN = "govern"


ROLES = {"viewer": Role.LOOK, "operator": Role.OPERATE, "admin": Role.GOVERN}
"""The stored value of each role, by the name that people see."""


def role_name(*values: str) -> str:
    """The display name of a stored role, or of the role with these permissions."""
    return next((name for name in reversed(ROLES) if ROLES[name] in values), "none")


def authority_mark(certificate_der: bytes) -> str:
    """The CA's fingerprint. Tokens embed it, so that `luc login` can recognise the cluster CA."""
    return sha256(certificate_der).hexdigest()[:32]


class WebSettings(msgspec.Struct, frozen=True):
    """How all hosts serve HTTPS.

    `all_addresses`: listen on all addresses, not only on that by which other hosts reach a host.
    `certificate`, `key`: PEM files that each host has at these paths; empty for automatic certificates.
    `domain`: browsers call each host HOST.DOMAIN; empty if they use its address.
    `names`: the DNS names in that certificate, on the host where it was enabled.
    """

    port: int = WEB_PORT
    all_addresses: bool = False
    certificate: str = ""
    key: str = ""
    domain: str = ""
    names: tuple[str, ...] = ()


class WebHost(msgspec.Struct, frozen=True):
    """One host's server.

    `url`: where it serves; empty if it does not.
    `trouble`: why it does not do what the settings say.
    `names`: the DNS names and IP addresses in its automatic certificate.
    `has_ui`: false if it was installed without the web UI, and serves only the API.
    """

    node: str
    url: str = ""
    trouble: str = ""
    names: tuple[str, ...] = ()
    has_ui: bool = True


@ready
class WebState(msgspec.Struct, frozen=True):
    """The status of the HTTPS API.

    `settings`: null while it is disabled.
    `hosts`: the asked host is the first.
    """

    settings: WebSettings | None
    hosts: list[WebHost]


class UserRow(msgspec.Struct, frozen=True):
    """A user.

    `tokens`, `sessions`: how many the user has.
    `login`: `password`, `oidc`, or empty if the user has only tokens.
    `totp`: true if the password has a second factor; else absent.
    """

    name: str
    role: str
    tokens: int = 0
    login: str = ""
    sessions: int = 0
    totp: bool | msgspec.UnsetType = msgspec.UNSET


class GroupRow(msgspec.Struct, frozen=True):
    """A group, which is the owner `group:NAME`.

    `members`: the users and `token:NAME`s that an admin has added.
    `oidc_groups`: the provider's groups whose users are members, too.
    `oidc_members`: the users who had such a group at their last login in this site.
    """

    name: str
    members: tuple[str, ...] = ()
    oidc_groups: tuple[str, ...] = ()
    oidc_members: tuple[str, ...] = ()


@ready
class TokenRow(msgspec.Struct, frozen=True):
    """A token, without its secret.

    `role`: what it may do now: at most what its `user` may.
    `user`: empty for the token of a program.
    `by`: who made it.
    `created_s`, `expires_s`: Unix times.
    """

    name: str
    role: str
    user: str
    by: str
    created_s: float
    expires_s: float


class NewToken(msgspec.Struct, frozen=True):
    """A token that was just made.

    `secret`: for `Authorization: Bearer`. Nobody can show it again.
    """

    token: TokenRow
    secret: str


class Identity(msgspec.Struct, frozen=True):
    """The caller's identity.

    `token`: the name of the token, or `session:ID`; empty on the socket.
    `sites`: the autonomous sites, starting with the site that answers; absent if there are none.
    `groups`: the caller's groups, as `group:NAME`; absent if there are none.
    `totp`: whether the caller's password has a second factor; absent without a password.
    """

    name: str
    permissions: tuple[str, ...]
    token: str = ""
    sites: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    groups: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    totp: bool | msgspec.UnsetType = msgspec.UNSET


@ready
class AuditRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request in the audit trail.

    `time_s`: Unix time at which it came.
    `node`: the host that was asked.
    `caller`: empty if the token was not valid.
    `token`: its name. Empty on the socket, as is the client's `address`.
    `subject`: what the request is about. Its other arguments are not kept.
    `operation`: its id, if it has one.
    `result`: `done`, `failed`, or the kind of its error; empty if its end is not known here.
    `owner`: the group or other owner for whom the caller acted.
    """

    time_s: float
    node: str
    caller: str
    token: str
    address: str
    op: str
    subject: str = ""
    operation: str = ""
    result: str = ""
    owner: str = ""


class EventPage(msgspec.Struct, frozen=True):
    """Events after a cursor, the oldest first.

    `cursor`: asks for the events after these, on any host.
    `missed`: the hosts that had more events than this reader could still get.
    `silent`: the hosts that do not answer. Their events come when they do.
    """

    events: list[Event]
    cursor: str
    missed: tuple[str, ...] = ()
    silent: tuple[str, ...] = ()


class Credentials(msgspec.Struct, frozen=True):
    """The first line of each connection from the server to the agent. The agent answers it as a request."""

    token: str
    address: str


class Offer(msgspec.Struct, frozen=True):
    """An entry of the agent's table of operations."""

    op: str
    needs: str
    recorded: bool
    reads: bool


class ServerTask(msgspec.Struct, frozen=True):
    """What the agent tells its server at the start. An empty `address` stands for all."""

    socket: str
    address: str
    port: int
    certificate: str
    key: str
    ca: str
    offers: list[Offer]
