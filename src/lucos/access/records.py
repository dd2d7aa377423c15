"""The registry records of the HTTPS API.

Users and tokens share a record, so a user and the user's tokens are removed atomically. Sessions have a
separate record, which is not backed up.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection
from hashlib import sha256
from typing import NamedTuple, TypeVar

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding

from lucos.access.messages import WEB, AccessChanged
from lucos.actors import address
from lucos.api.auth.sessions import OidcClient
from lucos.api.auth.signing import Delegation, public_key_of, seed_of
from lucos.api.web import GROUP, TOKEN_PREFIX, Role, TokenRow, WebSettings, authority_mark
from lucos.cluster.authorities import read_authorities
from lucos.common.errors import EnvironmentMissing, Refused
from lucos.control.agent import AgentContext
from lucos.control.web_settings import SETTINGS
from lucos.registry.client import records
from lucos.registry.encoding import value_of
from lucos.registry.table import OnSplit, Scope, Secret, Table

PREFIX = "web/"
USERS_MAX = 1000
TOKENS_MAX = 1000
GROUPS_BYTES_MAX = 128 * 1024
NO_ROLE = "none"
_WITH_TOTP = "totp:"

T = TypeVar("T")


class User(msgspec.Struct, frozen=True):
    """`identity` is set for OIDC users. Changing `stamp` atomically invalidates all the user's sessions.

    `oidc_groups`: the provider's groups at the last login, as far as a `Group` named them.
    With a second factor, `password_hash` has a prefix. A host of 0.3.0 ignores `totp_secret`, but cannot read
    such a hash, and so refuses the password.
    """

    role: str
    password_hash: str = ""
    identity: str = ""
    stamp: str = ""
    public_key: bytes = b""
    oidc_groups: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    totp_secret: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def argon2_hash(self) -> str:
        return self.password_hash.removeprefix(_WITH_TOTP)

    @property
    def has_totp(self) -> bool:
        return self.password_hash.startswith(_WITH_TOTP)

    def with_password(self, argon2_hash: str, public_key: bytes, totp_secret: str | None = None) -> User:
        """Ends the sessions. The second factor stays, unless there is a `totp_secret`; "" removes it."""
        has_totp = bool(argon2_hash and (self.has_totp if totp_secret is None else totp_secret))
        return msgspec.structs.replace(
            self,
            password_hash=_WITH_TOTP + argon2_hash if has_totp else argon2_hash,
            public_key=public_key,
            stamp=new_stamp(),
            totp_secret=(totp_secret or self.totp_secret) if has_totp else msgspec.UNSET,
        )


class TotpUse(msgspec.Struct, frozen=True, array_like=True):
    """The time `step` of the last accepted code, and the wrong codes since. `factor` is a secret's digest."""

    factor: str
    step: int = 0
    failures: int = 0
    failed_s: float = 0.0


class TotpUses(msgspec.Struct, frozen=True):
    by_user: dict[str, TotpUse] = {}


TOTP_USES = Table("totp-uses", TotpUses, on_split=OnSplit.COPY)


class Group(msgspec.Struct, frozen=True):
    members: tuple[str, ...] = ()
    oidc_groups: tuple[str, ...] = ()

    def is_claimed_by(self, user: User) -> bool:
        return any(each in self.oidc_groups for each in user.oidc_groups or ())


class SessionRecord(msgspec.Struct, frozen=True, array_like=True):
    user: str
    stamp: str
    expires_s: float
    delegation: Delegation | None = None


Sessions = dict[str, SessionRecord]
"""Sessions, keyed by the `digest` of their secrets."""


class _SessionTable(msgspec.Struct, frozen=True):
    sessions: Sessions = {}


SESSIONS = Table(f"{PREFIX}sessions", _SessionTable, secrets=(Secret.LOGINS,))


class Access(msgspec.Struct, frozen=True):
    """`users` go by name, and `tokens` and their public keys by the `digest` of their secrets."""

    users: dict[str, User] = {}
    tokens: dict[str, TokenRow] = {}
    oidc: OidcClient | None = None
    token_keys: dict[str, bytes] = {}
    groups: dict[str, Group] = {}

    @property
    def roles(self) -> dict[str, str]:
        """By the name of each user, and by `token:NAME` for each token without a user."""
        programs = {f"token:{it.name}": it.role for it in self.tokens.values() if not it.user}
        return {name: user.role for name, user in self.users.items()} | programs

    def groups_of(self, member: str) -> tuple[str, ...]:
        """As the names of owners."""
        user = self.users.get(member, User(""))
        own = (name for name, it in self.groups.items() if member in it.members or it.is_claimed_by(user))
        return tuple(sorted(GROUP + name for name in own))

    def with_group(self, name: str, group: Group) -> Access:
        if len(msgspec.json.encode(groups := self.groups | {name: group})) > GROUPS_BYTES_MAX:
            why = f"the names of all groups and members would exceed {GROUPS_BYTES_MAX >> 10} KiB"
            raise Refused(why, hint="luc group rm removes a group")
        return msgspec.structs.replace(self, groups=groups)

    def without_members(self, names: Collection[str]) -> Access:
        groups = {
            name: Group(tuple(each for each in it.members if each not in names), it.oidc_groups)
            for name, it in self.groups.items()
        }
        return msgspec.structs.replace(self, groups=groups)

    def with_token(self, secret: str, token: TokenRow) -> Access:
        if len(self.tokens) >= TOKENS_MAX:
            raise Refused(f"a cluster has at most {TOKENS_MAX} tokens", hint="luc token rm revokes one")
        keys = self.token_keys | {digest(secret): public_key_of(seed_of(secret))}
        return msgspec.structs.replace(self, tokens=self.tokens | {digest(secret): token}, token_keys=keys)

    def without_tokens(self, is_revoked: Callable[[TokenRow], bool]) -> Access:
        tokens = {each: token for each, token in self.tokens.items() if not is_revoked(token)}
        keys = {each: key for each, key in self.token_keys.items() if each in tokens}
        gone = {f"token:{token.name}" for each, token in self.tokens.items() if each not in tokens}
        return msgspec.structs.replace(self.without_members(gone), tokens=tokens, token_keys=keys)

    def with_user(self, name: str, user: User) -> Access:
        if name not in self.users and len(self.users) >= USERS_MAX:
            raise Refused(f"a cluster has at most {USERS_MAX} users", hint="luc user rm removes one")
        return msgspec.structs.replace(self, users=self.users | {name: user})

    def honours(self, session: SessionRecord) -> bool:
        user = self.users.get(session.user)
        return user is not None and user.stamp == session.stamp and user.role != NO_ROLE

    def in_force(self, token: TokenRow) -> TokenRow:
        """The token with the lesser of its own role and its user's.

        `look` and `operate` are not ordered: viewers see all owners' objects, and operators make changes.
        """
        role = self.users.get(token.user, User("")).role if token.user else Role.GOVERN
        if role in (Role.GOVERN, token.role):
            return token
        return msgspec.structs.replace(token, role=role if token.role == Role.GOVERN else NO_ROLE)


ACCESS = Table(
    f"{PREFIX}access",
    Access,
    on_split=OnSplit.COPY,
    scope=Scope.CLUSTER,
    backed_up=True,
    secrets=(Secret.OIDC_CLIENT, Secret.LOGINS),
)


class Records(NamedTuple):
    """`settings` is None while the API is disabled."""

    settings: WebSettings | None
    access: Access
    sessions: Sessions


def new_secret(agent: AgentContext) -> str:
    return f"{TOKEN_PREFIX}{_mark(agent)}_{secrets.token_hex(20)}"


def new_stamp() -> str:
    return secrets.token_hex(8)


def session_name(key: str) -> str:
    return f"session:{key[:8]}"


def digest(secret: str) -> str:
    """A secret has 160 random bits, so a quick hash without salt protects it."""
    return sha256(secret.encode()).hexdigest()


async def read_records(agent: AgentContext, prefix: str = PREFIX) -> Records:
    """Raises `Unreachable`."""
    found = {record.key: record for record in await records(agent, prefix)}
    return Records(
        SETTINGS.value(found[SETTINGS.prefix]) if SETTINGS.prefix in found else None,
        ACCESS.value(found[ACCESS.prefix]) if ACCESS.prefix in found else Access(),
        value_of(found[SESSIONS.prefix], _SessionTable).sessions if SESSIONS.prefix in found else {},
    )


async def amend_access(agent: AgentContext, change: Callable[[Access], Access]) -> Access:
    return await _amend(agent, ACCESS, change)


async def amend_sessions(agent: AgentContext, change: Callable[[Sessions], Sessions]) -> None:
    await _amend(agent, SESSIONS, lambda table: _SessionTable(change(table.sessions)))


async def _amend(agent: AgentContext, table: Table[T], change: Callable[[T], T]) -> T:
    before = after = table.kind()

    def changed(found: T | None) -> T:
        nonlocal before, after
        after = change(before := found or table.kind())
        return after

    await table.update(agent, "", changed)
    if after != before:
        agent.runtime.deliver(address(agent.node, WEB), AccessChanged(spreads=True), WEB)
    return after


def _mark(agent: AgentContext) -> str:
    path = agent.config.security.ca
    try:
        authorities = read_authorities(path)
    except (OSError, ValueError) as error:
        raise EnvironmentMissing(f"cannot read {path}: {error}", hint="luc doctor says more") from None
    return authority_mark(authorities.certificates[authorities.used].public_bytes(Encoding.DER))
