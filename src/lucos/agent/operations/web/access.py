"""Operations on users and tokens."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable

from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from lucos.agent.cluster.authorities import read_authorities
from lucos.agent.operations.context import Context, Permission
from lucos.agent.operations.table import operation
from lucos.agent.operations.web.trail import also_from_socket
from lucos.agent.web.records import (
    TOKENS_MAX,
    USERS_MAX,
    Access,
    User,
    amend_access,
    digest,
    new_secret,
    read_records,
)
from lucos.api import requests
from lucos.api.web import TOKEN_PREFIX, Identity, NewToken, Role, TokenRow, UserRow, authority_mark
from lucos.environments.name_lookup import unknown
from lucos.errors import AlreadyExists, EnvironmentMissing, InputError, Refused, UnknownObject


@operation(requests.WhoAmI, needs=Permission.LOOK)
async def who_am_i(context: Context, _: requests.WhoAmI) -> Identity:
    caller = context.caller
    return Identity(caller.name, tuple(each for each in Permission if context.may(each)), caller.token)


@operation(requests.Users, needs=Permission.GOVERN, reads=True)
async def users(context: Context, _: requests.Users) -> list[UserRow]:
    access = (await read_records(context.agent)).access
    counts = Counter(token.user for token in access.tokens.values())
    return [UserRow(name, access.users[name].role, counts[name]) for name in sorted(access.users)]


@operation(requests.AddUser, needs=Permission.GOVERN)
async def add_user(context: Context, request: requests.AddUser) -> UserRow:
    name = request.name

    def change(access: Access) -> Access:
        if name == "root":
            raise InputError(
                "events could not tell this user from root on a host", hint="choose another name"
            )
        if name in access.users:
            raise AlreadyExists(f"the user {name} exists", hint=f"luc user role {name} ROLE changes the role")
        if len(access.users) >= USERS_MAX:
            raise Refused(f"a LUC has at most {USERS_MAX} users", hint="luc user rm removes one")
        return replace(access, users=access.users | {name: User(request.role)})

    await _change(context, request, change)
    return UserRow(name, request.role)


@operation(requests.SetRole, needs=Permission.GOVERN)
async def set_role(context: Context, request: requests.SetRole) -> UserRow:
    name, count = request.name.lower(), 0

    def change(access: Access) -> Access:
        nonlocal count
        count = sum(token.user == name for token in access.tokens.values())
        return replace(access, users=access.users | {name: replace(_user(access, name), role=request.role)})

    await _change(context, request, change)
    return UserRow(name, request.role, count)


@operation(requests.RemoveUser, needs=Permission.GOVERN)
async def remove_user(context: Context, request: requests.RemoveUser) -> None:
    name = request.name.lower()

    def change(access: Access) -> Access:
        _user(access, name)
        return Access(
            {each: user for each, user in access.users.items() if each != name},
            {each: token for each, token in access.tokens.items() if token.user != name},
        )

    await _change(context, request, change)


@operation(requests.Tokens, needs=Permission.GOVERN, reads=True)
async def tokens(context: Context, _: requests.Tokens) -> list[TokenRow]:
    access = (await read_records(context.agent)).access
    return sorted(map(access.in_force, access.tokens.values()), key=lambda token: token.name)


# Not recorded, as the result is a secret.
@operation(requests.CreateToken, needs=Permission.GOVERN, recorded=False)
async def create_token(context: Context, request: requests.CreateToken) -> NewToken:
    secret, name, user, now_s = new_secret(_mark(context)), request.name, request.user.lower(), time.time()
    token = TokenRow(name, "", user, context.caller.name, now_s, now_s + request.valid_s)

    def change(access: Access) -> Access:
        nonlocal token
        usual = _user(access, user).role if user else Role.LOOK
        if user and request.role and usual not in (Role.GOVERN, request.role):
            raise Refused(f"{user} may only {usual}", hint=f"luc user role {user} {request.role} changes that")
        if any(each.name == name for each in access.tokens.values()):
            raise AlreadyExists(
                f"the token {name} exists", hint=f"choose another name, or luc token rm {name}"
            )
        if len(access.tokens) >= TOKENS_MAX:
            raise Refused(f"a LUC has at most {TOKENS_MAX} tokens", hint="luc token rm withdraws one")
        token = replace(token, role=request.role or usual)
        return replace(access, tokens=access.tokens | {digest(secret): token})

    await _change(context, request, change)
    return NewToken(token, secret)


@operation(requests.RemoveToken, needs=Permission.GOVERN)
async def remove_token(context: Context, request: requests.RemoveToken) -> None:
    name = request.name.lower()

    def change(access: Access) -> Access:
        if token := access.tokens.get(digest(name)):
            return replace(access, tokens={key: it for key, it in access.tokens.items() if it is not token})
        names = [token.name for token in access.tokens.values()]
        if name not in names:
            # It may be a secret, and errors are kept.
            secret = TOKEN_PREFIX in name
            raise UnknownObject("there is no such token") if secret else unknown("token", name, names)
        return replace(access, tokens={key: it for key, it in access.tokens.items() if it.name != name})

    await _change(context, request, change)


async def _change(
    context: Context, request: requests.Request[object], change: Callable[[Access], Access]
) -> None:
    async with also_from_socket(context, request):
        context.begin_step()
        await amend_access(context.agent, change)


def _user(access: Access, name: str) -> User:
    if name not in access.users:
        raise UnknownObject(
            f"there is no user {name!r}", hint="luc user ls lists them; luc user add adds one"
        )
    return access.users[name]


def _mark(context: Context) -> str:
    path = context.agent.config.security.ca
    try:
        authorities = read_authorities(path)
    except (OSError, ValueError) as error:
        raise EnvironmentMissing(f"cannot read {path}: {error}", hint="luc doctor says more") from None
    return authority_mark(authorities.certificates[authorities.used].public_bytes(Encoding.DER))
