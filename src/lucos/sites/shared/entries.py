"""Converts between the entries of the shared settings and the records of a cell's tables. Sans-IO."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from lucos.access.quotas.shares import capped, is_frozen
from lucos.access.records import NO_ROLE, Access, Group, User, digest
from lucos.api.auth.sessions import OidcClient
from lucos.api.web import GROUP, Role, TokenRow
from lucos.common.errors import Refused
from lucos.environments.accounts import Account
from lucos.sites.shared.log import Entries, edited, edits_between

USER, TOKEN, TOKEN_KEY, QUOTA, REMOVED_CELL = "user/", "token/", "token-key/", "quota/", "removed-cell/"
GROUPS = "group/"
OIDC, RULES = "oidc", "rules"

T = TypeVar("T")


class Script(msgspec.Struct, frozen=True):
    """The source of the cluster rules. Each cell compiles the script for its own hosts."""

    text: str = ""
    file: str = ""
    by: str = ""


def encoded(prefix: str, values: Mapping[str, object]) -> Entries:
    return {prefix + name: msgspec.json.encode(value).decode() for name, value in values.items()}


def entry(entries: Entries, key: str, kind: type[T]) -> T | None:
    return _decode(entries, key, kind) if key in entries else None


def section(entries: Entries, prefix: str, kind: type[T]) -> dict[str, T]:
    keys = (key for key in entries if key.startswith(prefix))
    return {key.removeprefix(prefix): _decode(entries, key, kind) for key in keys}


def _decode(entries: Entries, key: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(entries[key], type=kind)
    except msgspec.MsgspecError as error:
        raise Refused(f"the shared setting {key[:80]!r} cannot be read: {error}") from None


def check_readable(entries: Entries) -> None:
    access_in(entries)
    accounts_in(entries)
    script_in(entries)
    removed_cells_in(entries)


def of_access(access: Access) -> Entries:
    """OIDC users are left out: each cell learns their roles from the provider."""
    return (
        encoded(USER, {name: user for name, user in access.users.items() if not user.identity})
        | encoded(GROUPS, access.groups)
        | encoded(TOKEN, access.tokens)
        | encoded(TOKEN_KEY, access.token_keys)
        | encoded("", {OIDC: access.oidc} if access.oidc else {})
    )


def access_in(entries: Entries, revoked: Collection[str] = (), local: Access | None = None) -> Access:
    """The shared users and tokens, and the OIDC users of `local`. The `revoked` keys have no rights."""
    users, tokens = section(entries, USER, User), section(entries, TOKEN, TokenRow)
    oidc, local = entry(entries, OIDC, OidcClient), local or Access()
    for name, user in local.users.items():
        if user.identity and name not in users:
            ended = replace(user, stamp=digest(user.stamp)[:16], oidc_groups=msgspec.UNSET)
            users[name] = user if oidc == local.oidc else ended
    for name in users:
        if USER + name in revoked:
            users[name] = User(NO_ROLE)
    for key, token in tokens.items():
        if TOKEN + key in revoked or USER + token.user in revoked:
            tokens[key] = replace(token, role=NO_ROLE, expires_s=0.0)
    return Access(users, tokens, oidc, section(entries, TOKEN_KEY, bytes), section(entries, GROUPS, Group))


def admin_keys(access: Access, at_s: float) -> tuple[bytes, ...]:
    keys = [user.public_key for user in access.users.values() if user.role == Role.GOVERN]
    for key, token in access.tokens.items():
        if at_s < token.expires_s and access.in_force(token).role == Role.GOVERN:
            keys.append(access.token_keys.get(key, b""))
    return (*filter(None, keys),)


def with_access(entries: Entries, before: Access, after: Access) -> Entries:
    """Unchanged entries keep their text, which may have fields of a later release."""
    closed = dict.fromkeys(QUOTA + name for name in before.users if name not in after.users)
    closed |= dict.fromkeys(QUOTA + GROUP + name for name in before.groups if name not in after.groups)
    return edited(entries, edits_between(of_access(before), of_access(after)) | closed)


def of_accounts(accounts: Collection[Account]) -> Entries:
    """The names that an owner holds belong to each cell."""
    return encoded(QUOTA, {account.owner: replace(account, names={}) for account in accounts})


def accounts_in(entries: Entries) -> dict[str, Account]:
    return section(entries, QUOTA, Account)


def with_account(entries: Entries, owner: str, change: Callable[[Account | None], Account | None]) -> Entries:
    after = change(entry(entries, QUOTA + owner, Account))
    return edited(entries, of_accounts([after]) if after else {QUOTA + owner: None})


def local_account(shared: Account | None, local: Account | None, promotion: str) -> Account | None:
    """A later owner of the same name gets none of the earlier owner's objects."""
    if shared and local and shared.since_s == local.since_s:
        return replace(capped(shared, local) if is_frozen(shared, promotion) else shared, names=local.names)
    return shared


def of_script(script: Script) -> Entries:
    return encoded("", {RULES: script})


def script_in(entries: Entries) -> Script:
    return entry(entries, RULES, Script) or Script()


def removed_cells_in(entries: Entries) -> dict[int, str]:
    """Names by number."""
    return dict(section(entries, REMOVED_CELL, tuple[int, str]).values())


def credential_names(entries: Entries) -> dict[str, str]:
    """`NAME` for the key of each user, and `token:NAME` for the key of each token."""
    tokens = {TOKEN + key: f"token:{it.name}" for key, it in section(entries, TOKEN, TokenRow).items()}
    return {key: key.removeprefix(USER) for key in entries if key.startswith(USER)} | tokens
