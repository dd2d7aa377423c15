"""Decides who gets a session. Nothing here reads a clock or the registry."""

from __future__ import annotations

import re

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.records import NO_ROLE, Access, SessionRecord, Sessions, User, digest
from lucos.api.auth.sessions import OidcProved
from lucos.api.web import Role
from lucos.common.errors import Busy, Refused, Unauthenticated

VALID_S = 12 * 3600.0
SESSIONS_MAX = 2000
SESSIONS_OF_ONE_MAX = 10
OIDC_GROUPS_BYTES_MAX = 512 * 1024


def with_session(sessions: Sessions, access: Access, key: str, new: SessionRecord, now_s: float) -> Sessions:
    """Add a session. Other users' sessions are never evicted, because they may be newer than `access`."""
    kept = {each: session for each, session in sessions.items() if session.expires_s > now_s}
    own = [each for each, session in kept.items() if session.user == new.user]
    own.sort(key=lambda each: (access.honours(kept[each]), kept[each].expires_s))
    while own and (len(own) >= SESSIONS_OF_ONE_MAX or len(kept) >= SESSIONS_MAX):
        del kept[own.pop(0)]
    if len(kept) >= SESSIONS_MAX:
        raise Busy(f"this cluster already has {SESSIONS_MAX} sessions", hint="try later, or use a token")
    return kept | {key: new}


def with_oidc_user(access: Access, proved: OidcProved, stamp: str) -> tuple[Access, str]:
    """Add or update an OIDC user with the role of the current groups. Also returns the user's name.

    A user without a role is not added. VEs belong to a user name, which people may choose at the provider. So
    part of the name comes from the OIDC subject, which they cannot choose.
    """
    if access.oidc is None or access.oidc.settings != proved.settings:
        raise Unauthenticated("the cluster's provider has changed meanwhile", hint="log in again")
    identity = digest(f"{proved.settings.issuer} {proved.subject}")
    roles = {proved.settings.roles.get(group) for group in proved.groups}
    role = next((each for each in (Role.GOVERN, Role.OPERATE, Role.LOOK) if each in roles), NO_ROLE)
    claims = _claims(access, identity, proved.groups) or UNSET
    for name, user in access.users.items():
        if user.identity == identity:
            kept = user.stamp if user.role == role else stamp
            return access.with_user(name, replace(user, role=role, stamp=kept, oidc_groups=claims)), name
    words = re.findall("[a-z0-9]+", proved.name.partition("@")[0].lower())
    name = f"{'.'.join(words)[:23] or 'user'}-{identity[:8]}"
    if name in access.users:
        raise Refused(f"another user is called {name}", hint="ask an admin")
    new = User(role, "", identity, stamp, oidc_groups=claims)
    return access if role == NO_ROLE else access.with_user(name, new), name


def _claims(access: Access, identity: str, claimed: list[str]) -> tuple[str, ...]:
    """The claimed groups that give a membership."""
    own = {each for group in access.groups.values() for each in group.oidc_groups} & {*claimed}
    others = (
        each for it in access.users.values() if it.identity != identity for each in it.oidc_groups or ()
    )
    if len('","'.join([*own, *others]).encode()) > OIDC_GROUPS_BYTES_MAX:
        raise Refused(
            "too many memberships come from the provider", hint="ask an admin to remove former users"
        )
    return tuple(sorted(own))
