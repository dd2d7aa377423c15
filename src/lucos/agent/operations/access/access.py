"""Operations on users and tokens."""

from __future__ import annotations

import time
from collections import Counter

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.owners.ledger import close_account
from lucos.access.records import (
    NO_ROLE,
    Access,
    Records,
    User,
    digest,
    new_secret,
    read_records,
)
from lucos.api import requests
from lucos.api.web import TOKEN_PREFIX, Identity, NewToken, Role, TokenRow, UserRow, role_name
from lucos.common.errors import AlreadyExists, InputError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.table import OwnerAccess, operation
from lucos.environments.name_lookup import unknown
from lucos.sites.shared.changes import change_access, is_shared


@operation(requests.WhoAmI, needs=Permission.LOOK, owners=OwnerAccess.PUBLIC)
async def who_am_i(context: Context, _: requests.WhoAmI) -> Identity:
    caller, sites = context.caller, context.agent.sites
    identity = Identity(caller.name, tuple(each for each in Permission if context.may(each)), caller.token)
    identity = replace(
        identity, groups=caller.groups or UNSET, totp=UNSET if caller.totp is None else caller.totp
    )
    return replace(identity, sites=(sites.name, *sites.others)) if sites.others else identity


@operation(requests.Users, needs=Permission.GOVERN, reads=True)
async def users(context: Context, _: requests.Users) -> list[UserRow]:
    return _rows(await read_records(context.agent))


@operation(requests.AddUser, needs=Permission.GOVERN, always_audited=True)
async def add_user(context: Context, request: requests.AddUser) -> UserRow:
    name = request.name

    def change(access: Access) -> Access:
        if name == "root":
            raise InputError(
                "events could not tell this user from root on a host", hint="choose another name"
            )
        if name in access.users:
            raise AlreadyExists(f"the user {name} exists", hint=f"luc user role {name} ROLE changes the role")
        return access.with_user(name, User(request.role))

    await change_access(context, f"user add {name}", change)
    return UserRow(name, request.role)


@operation(requests.SetRole, needs=Permission.GOVERN, always_audited=True)
async def set_role(context: Context, request: requests.SetRole) -> UserRow:
    name, before = request.name.lower(), await read_records(context.agent)

    def change(access: Access) -> Access:
        return access.with_user(name, replace(_local_user(access, name, "role"), role=request.role))

    access = await change_access(context, f"user role {name} {role_name(request.role)}", change)
    held = (access.in_force(token) for token in access.tokens.values() if token.user == name)
    if useless := sorted(token.name for token in held if token.role == NO_ROLE):
        text = f"these tokens of {name} have another role, and so no rights now: {listed(useless)}"
        await context.warn(name, f"{text}; luc token create NAME --user {name} makes a new token")
    return next(row for row in _rows(before._replace(access=access)) if row.name == name)


@operation(requests.SetPassword, needs=Permission.GOVERN, always_audited=True)
async def set_password(context: Context, request: requests.SetPassword) -> None:
    name, new = request.name.lower(), request.password_hash or ""
    key = (request.public_key or b"") if new else b""

    def change(access: Access) -> Access:
        user = _local_user(access, name, "password")
        return access.with_user(name, user.with_password(new, key))

    await change_access(context, f"user password {name}", change)


@operation(requests.RemoveTotp, needs=Permission.GOVERN, always_audited=True)
async def remove_totp(context: Context, request: requests.RemoveTotp) -> None:
    name = request.name.lower()

    def change(access: Access) -> Access:
        if not (user := _local_user(access, name, "second factor")).has_totp:
            raise Refused(f"{name} has no second factor", hint="luc user ls shows who has one")
        return access.with_user(name, user.with_password(user.argon2_hash, user.public_key, ""))

    await change_access(context, f"user totp {name} --remove", change)


@operation(requests.RemoveUser, needs=Permission.GOVERN, always_audited=True)
async def remove_user(context: Context, request: requests.RemoveUser) -> None:
    name = request.name.lower()

    def change(access: Access) -> Access:
        _user(access, name)
        return replace(
            access.without_tokens(lambda token: token.user == name).without_members([name]),
            users={each: user for each, user in access.users.items() if each != name},
        )

    if not await is_shared(context.agent):  # a shared change removes the user and the quota atomically
        _user((await read_records(context.agent)).access, name)
        await close_account(context.agent, name)
    await change_access(context, f"user rm {name}", change)


@operation(requests.Tokens, needs=Permission.GOVERN, reads=True)
async def tokens(context: Context, _: requests.Tokens) -> list[TokenRow]:
    access = (await read_records(context.agent)).access
    return sorted(map(access.in_force, access.tokens.values()), key=lambda token: token.name)


# Not recorded, as the result is a secret.
@operation(requests.CreateToken, needs=Permission.GOVERN, recorded=False, always_audited=True)
async def create_token(context: Context, request: requests.CreateToken) -> NewToken:
    secret, name, user, now_s = new_secret(context.agent), request.name, request.user.lower(), time.time()
    token = TokenRow(name, "", user, context.caller.name, now_s, now_s + request.valid_s)

    def change(access: Access) -> Access:
        nonlocal token
        usual = _user(access, user).role if user else Role.LOOK
        if user and request.role and usual not in (Role.GOVERN, request.role):
            raise Refused(
                f"{user} has the role {role_name(usual)}, and only an admin's tokens can have another role",
                hint="leave out --role, or leave out --user to create a token that belongs to no user",
            )
        if any(each.name == name for each in access.tokens.values()):
            raise AlreadyExists(
                f"the token {name} exists", hint=f"choose another name, or luc token rm {name}"
            )
        token = replace(token, role=request.role or usual)
        return access.with_token(secret, token)

    await change_access(context, f"token create {name}", change)
    return NewToken(token, secret)


@operation(requests.RemoveToken, needs=Permission.GOVERN, always_audited=True)
async def remove_token(context: Context, request: requests.RemoveToken) -> None:
    name = request.name.lower()

    def change(access: Access) -> Access:
        if token := access.tokens.get(digest(name)):
            return access.without_tokens(lambda each: each is token)
        names = [token.name for token in access.tokens.values()]
        if name not in names:
            # The name may be a secret, and errors are logged.
            secret = TOKEN_PREFIX in name
            raise UnknownObject("there is no such token") if secret else unknown("token", name, names)
        return access.without_tokens(lambda each: each.name == name)

    await change_access(context, f"token rm {request.subject or '(a secret)'}", change)


def _user(access: Access, name: str) -> User:
    if name not in access.users:
        raise UnknownObject(
            f"there is no user {name!r}", hint="luc user ls lists them; luc user add adds one"
        )
    return access.users[name]


def _local_user(access: Access, name: str, what: str) -> User:
    if (user := _user(access, name)).identity:
        raise Refused(f"the {what} of {name} comes from the OpenID Connect provider", hint="change it there")
    return user


def _rows(records: Records) -> list[UserRow]:
    access, now_s = records.access, time.time()
    held = Counter(token.user for token in access.tokens.values())
    live = Counter(it.user for it in records.sessions.values() if it.expires_s > now_s and access.honours(it))
    rows = []
    for name, user in sorted(access.users.items()):
        login = "oidc" if user.identity else "password" if user.password_hash else ""
        rows.append(UserRow(name, user.role, held[name], login, live[name], user.has_totp or UNSET))
    return rows
