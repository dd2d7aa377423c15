"""Requests about the HTTPS API, and who may use it."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from lucos.api.answers import SiteNodeRow, SiteVeRow, SiteVmRow
from lucos.api.auth.sessions import KeyBytes, OidcSettings, PasswordHash, SiteSession
from lucos.api.requests.base import Command, Request
from lucos.api.web import (
    TOKEN_PREFIX,
    WEB_PORT,
    AccessName,
    AuditRow,
    EventPage,
    GroupRow,
    Identity,
    NewToken,
    Role,
    TokenRow,
    UserRow,
    WebHost,
    WebState,
)
from lucos.model.tags import Tags

DAY_S = 86_400
VALID_MAX_S = 3650 * DAY_S
CURSOR_MAX = 24_000
_Word = Annotated[str, Meta(min_length=1, max_length=256)]
_Members = Annotated[tuple[_Word, ...], Meta(max_length=1000)]
_OidcGroups = Annotated[tuple[_Word, ...], Meta(max_length=16)]


class EnableWeb(Request[WebState], frozen=True):
    """Have all hosts serve HTTPS. The arguments are those of `WebSettings`, and replace the earlier ones."""

    port: Annotated[int, Meta(ge=1, le=65535)] = WEB_PORT
    all_addresses: bool = False
    certificate: Annotated[str, Meta(max_length=1024)] = ""
    key: Annotated[str, Meta(max_length=1024)] = ""
    domain: Annotated[str, Meta(max_length=180)] = ""


class DisableWeb(Request[WebState], frozen=True):
    """Have all hosts close the port. Users and tokens stay."""


class WebStatus(Request[WebState], frozen=True):
    """Where each host serves HTTPS, or why it does not."""


class WebCa(Request[str], frozen=True):
    """The CA certificate for browsers as PEM text. It is valid only for the hosts' names and addresses."""


class WebHosts(Request[list[WebHost]], frozen=True):
    """The URL of each host, whether it runs or not: the asked one, then the others by name."""


class EnableOidc(Request[OidcSettings], frozen=True):
    """Let people log in at an OpenID Connect provider. See `OidcSettings`. A change ends their sessions."""

    issuer: _Word
    client_id: _Word
    roles: Annotated[dict[_Word, Role], Meta(min_length=1, max_length=100)]
    client_secret: Annotated[str, Meta(max_length=1024)] = ""
    groups_claim: _Word = "groups"
    scopes: Annotated[tuple[_Word, ...], Meta(max_length=20)] = ("profile",)
    ca: Annotated[str, Meta(max_length=32_768)] = ""


class DisableOidc(Request[None], frozen=True):
    """Forget the provider, and end the sessions of its users. They keep their VEs and tokens."""


class ShowOidc(Request[OidcSettings | None], frozen=True):
    """The OpenID Connect provider, without the client's secret."""


class WhoAmI(Request[Identity], frozen=True):
    """Show your user name and role in the cluster."""

    command: ClassVar = Command("whoami")


class Users(Request[list[UserRow]], frozen=True):
    """List the users."""

    command: ClassVar = Command("user ls")


class AddUser(Request[UserRow], frozen=True):
    """Add a user, who then needs a password or a token: luc user password, luc token create.

    `name`: up to 32 lower-case letters, digits, dots and hyphens.
    `role`: viewer sees the cluster; operator manages own VEs; admin equals root.
    """

    command: ClassVar = Command("user add", example="anna --role admin")
    name: AccessName
    role: Role = Role.LOOK


class SetRole(Request[UserRow], frozen=True):
    """Give a user another role. No token of the user may do more than that.

    `name`: the user.
    `role`: the new role.
    """

    command: ClassVar = Command("user role", example="anna viewer")
    name: str
    role: Role


class SetPassword(Request[None], frozen=True):
    """Give a user a password, or none, and end the user's sessions.

    `lucos.api.passwords.verifiers` makes the hash and the key. A password needs the key to act across sites.
    """

    name: str
    password_hash: PasswordHash | None
    public_key: KeyBytes | None = None


class RemoveTotp(Request[None], frozen=True):
    """Remove the second factor of a user's password, and end the user's sessions."""

    name: str


class Groups(Request[list[GroupRow]], frozen=True):
    """List the groups and their members."""

    command: ClassVar = Command("group ls")


class AddGroup(Request[GroupRow], frozen=True):
    """Add a group, which then needs a quota as `group:NAME`. See `GroupRow`."""

    name: AccessName
    members: _Members = ()
    oidc_groups: _OidcGroups = ()

    @property
    def subject(self) -> str:
        return SetGroup(self.name, self.members, (), self.oidc_groups or None).subject


class SetGroup(Request[GroupRow], frozen=True):
    """Add and remove members. `oidc_groups` replaces the list of the provider's groups."""

    name: str
    add: _Members = ()
    remove: _Members = ()
    oidc_groups: _OidcGroups | None = None

    @property
    def subject(self) -> str:
        claims = () if self.oidc_groups is None else [f"oidc={','.join(self.oidc_groups)}"]
        return " ".join(
            [self.name, *(f"+{it}" for it in self.add), *(f"-{it}" for it in self.remove), *claims]
        )


class RemoveGroup(Request[None], frozen=True):
    """Remove a group and its quota. Its VEs, disks, images and backups stay.

    `name`: the group.
    """

    command: ClassVar = Command("group rm", example="web")
    name: str


class PasswordSalt(Request[str], frozen=True):
    """The salt of a user's password, for `lucos.api.passwords.signing_seed`."""

    name: str


class SiteLogin(Request[SiteSession], frozen=True):
    """Let root on this host act across sites, with a `token` or with the `seed` of a user's password.

    `code`: the TOTP code, if the password has a second factor.
    """

    token: str = ""
    name: str = ""
    seed: KeyBytes | None = None
    code: str = ""


class SiteLogout(Request[None], frozen=True):
    """End root's login for other sites on this host."""


class SiteVms(Request[list[SiteVmRow]], frozen=True):
    """As `ps`, for all other autonomous sites. Warns of sites that do not answer.

    `ve`: only the other parts of this VE, if the VE spans sites.
    `sites`: only these sites. `ve` then means any VE of that name.
    """

    stopped: bool = False
    tags: Tags = ()
    ve: str = ""
    sites: tuple[str, ...] = ()


class SiteVes(Request[list[SiteVeRow]], frozen=True):
    """As `ves`, for all other autonomous sites, without disk space. Warns of sites that do not answer.

    `cached`: return the last known state, and do not warn.
    """

    tags: Tags = ()
    sites: tuple[str, ...] = ()
    cached: bool = False


class SiteNodes(Request[list[SiteNodeRow]], frozen=True):
    """As `nodes`, for all other autonomous sites. Warns of sites that do not answer."""

    sites: tuple[str, ...] = ()


class RemoveUser(Request[None], frozen=True):
    """Remove a user, and end all tokens and sessions of the user. VEs stay.

    `name`: the user.
    """

    command: ClassVar = Command("user rm", example="anna")
    name: str


class Tokens(Request[list[TokenRow]], frozen=True):
    """The tokens, also those that have expired."""


class CreateToken(Request[NewToken], frozen=True):
    """Create a token that expires after `valid_s`. `role` defaults to the role of its `user`, or `look`."""

    name: AccessName
    role: Role | None = None
    user: str = ""
    valid_s: Annotated[float, Meta(gt=0, le=VALID_MAX_S)] = 90.0 * DAY_S


class RemoveToken(Request[None], frozen=True):
    """Revoke a token, and close the connections that use it.

    `name`: the token's name, or the token itself.
    """

    command: ClassVar = Command("token rm", example="grafana")
    name: str

    @property
    def subject(self) -> str:
        """Subjects are logged, so a token's secret is never returned."""
        return "" if TOKEN_PREFIX in self.name.lower() else self.name


class Audit(Request[list[AuditRow]], frozen=True):
    """The last `limit` entries of all hosts' audit trails from `since_s` and before `until_s` (Unix times).

    `caller`: only those of this user, or of the token with this name.
    """

    since_s: float = 0.0
    until_s: float | None = None
    caller: str = ""
    limit: Annotated[int, Meta(ge=1, le=2000)] = 100


class ReadEvents(Request[EventPage], frozen=True):
    """The events after a `cursor`, or without one since `since_s` (Unix time). Waits `wait_s` for one."""

    cursor: Annotated[str, Meta(max_length=CURSOR_MAX)] = ""
    since_s: float = 0.0
    wait_s: Annotated[float, Meta(ge=0, le=60)] = 0.0
