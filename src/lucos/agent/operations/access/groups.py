"""Operations on groups and their members."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from lucos.access.owners.ledger import close_account
from lucos.access.records import Access, Group, read_records
from lucos.api import requests
from lucos.api.web import GROUP, GroupRow, Role
from lucos.common.errors import AlreadyExists, InputError
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.sites.shared.changes import change_access, is_shared


@operation(requests.Groups, needs=Permission.GOVERN, reads=True)
async def groups(context: Context, _: requests.Groups) -> list[GroupRow]:
    access = (await read_records(context.agent)).access
    return [_row(access, name) for name in sorted(access.groups)]


@operation(requests.AddGroup, needs=Permission.GOVERN, always_audited=True)
async def add_group(context: Context, request: requests.AddGroup) -> GroupRow:
    name, members = request.name, {*map(str.lower, request.members)}

    def change(access: Access) -> Access:
        if name in access.groups:
            raise AlreadyExists(f"the group {name} exists", hint=f"luc group set {name} changes its members")
        _check_among("user", members, access.roles)
        return access.with_group(name, Group((*sorted(members),), (*sorted({*request.oidc_groups}),)))

    access = await change_access(context, f"group add {request.subject}", change)
    await _warn_of_viewers(context, access, members)
    return _row(access, name)


@operation(requests.SetGroup, needs=Permission.GOVERN, always_audited=True)
async def set_group(context: Context, request: requests.SetGroup) -> GroupRow:
    name = request.name.lower().removeprefix(GROUP)
    added, removed = {*map(str.lower, request.add)}, {*map(str.lower, request.remove)}
    if both := sorted(added & removed):
        raise InputError(f"{listed(both)} would be both added and removed", hint="name each member once")

    def change(access: Access) -> Access:
        _check_among("group", [name], access.groups)
        _check_among("user", added, access.roles)
        old = access.groups[name]
        claims = old.oidc_groups if request.oidc_groups is None else (*sorted({*request.oidc_groups}),)
        access = access.with_group(name, Group((*sorted({*old.members, *added} - removed),), claims))
        for member in sorted(removed & {*_row(access, name).oidc_members}):
            raise InputError(
                f"{member} is in {name} by the OIDC provider's claim, so nothing was changed",
                hint=f"remove the user there; luc user rm {member} then ends all access at once",
            )
        _check_among("member", removed, old.members)
        return access

    access = await change_access(context, f"group set {request.subject}", change)
    await _warn_of_viewers(context, access, added)
    return _row(access, name)


@operation(requests.RemoveGroup, needs=Permission.GOVERN, always_audited=True)
async def remove_group(context: Context, request: requests.RemoveGroup) -> None:
    name = request.name.lower().removeprefix(GROUP)

    def change(access: Access) -> Access:
        _check_among("group", [name], access.groups)
        return replace(access, groups={each: it for each, it in access.groups.items() if each != name})

    if not await is_shared(context.agent):  # a shared change removes the group and the quota atomically
        change((await read_records(context.agent)).access)
        await close_account(context.agent, GROUP + name)
    await change_access(context, f"group rm {name}", change)


def _check_among(what: str, names: Collection[str], known: Collection[str]) -> None:
    if absent := {*names} - {*known}:
        raise unknown(what, min(absent), known)


async def _warn_of_viewers(context: Context, access: Access, members: Collection[str]) -> None:
    roles = access.roles
    if viewers := sorted(each for each in members if roles[each] == Role.LOOK):
        await context.warn(viewers[0], f"a group gives rights only to operators, not to {listed(viewers)}")


def _row(access: Access, name: str) -> GroupRow:
    group = access.groups[name]
    by_claim = sorted(each for each, user in access.users.items() if group.is_claimed_by(user))
    return GroupRow(name, group.members, group.oidc_groups, tuple(by_claim))
