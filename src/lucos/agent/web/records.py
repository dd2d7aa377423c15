"""The registry's records of the HTTPS API.

Users and tokens are one record, so a user goes together with the tokens.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from hashlib import sha256
from typing import NamedTuple

import msgspec

from lucos.agent.backups import registry
from lucos.agent.context import AgentContext
from lucos.api.web import TOKEN_PREFIX, Role, TokenRow, WebSettings
from lucos.resources.records import value_of

PREFIX = "web/"
SETTINGS = f"{PREFIX}settings"
ACCESS = f"{PREFIX}access"
USERS_MAX = 1000
TOKENS_MAX = 1000
NO_ROLE = "none"


class User(msgspec.Struct, frozen=True):
    role: str


class Access(msgspec.Struct, frozen=True):
    """`users` go by name, and `tokens` by the `digest` of their secrets."""

    users: dict[str, User] = {}
    tokens: dict[str, TokenRow] = {}

    def in_force(self, token: TokenRow) -> TokenRow:
        """The token with the lesser of its own role and its user's.

        Neither of look and operate is the lesser: one sees all owners, and the other makes changes.
        """
        role = self.users.get(token.user, User("")).role if token.user else Role.GOVERN
        if role in (Role.GOVERN, token.role):
            return token
        return msgspec.structs.replace(token, role=role if token.role == Role.GOVERN else NO_ROLE)


class Records(NamedTuple):
    """`settings` is None while the API is disabled."""

    settings: WebSettings | None
    access: Access


def new_secret(authority_mark: str) -> str:
    return f"{TOKEN_PREFIX}{authority_mark}_{secrets.token_hex(20)}"


def digest(secret: str) -> str:
    """A secret has 160 random bits, so a quick hash without salt protects it."""
    return sha256(secret.encode()).hexdigest()


async def read_records(agent: AgentContext, prefix: str = PREFIX) -> Records:
    """Raises `Unreachable`."""
    found = {record.key: record for record in await registry.read(agent, prefix)}
    return Records(
        value_of(found[SETTINGS], WebSettings) if SETTINGS in found else None,
        value_of(found[ACCESS], Access) if ACCESS in found else Access(),
    )


async def amend_access(agent: AgentContext, change: Callable[[Access], Access]) -> None:
    await registry.amend(agent, ACCESS, Access, lambda access: change(access or Access()))
