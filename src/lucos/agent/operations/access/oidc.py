"""Operations on the cluster's OpenID Connect provider."""

from __future__ import annotations

import asyncio

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.records import Access, new_stamp, read_records
from lucos.api import requests
from lucos.api.auth.sessions import OidcClient, OidcSettings
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.sites.shared.changes import change_access


@operation(requests.EnableOidc, needs=Permission.GOVERN, always_audited=True)
async def enable_oidc(context: Context, request: requests.EnableOidc) -> OidcSettings:
    from lucos.api.auth.oidc import discover

    settings = OidcSettings(
        request.issuer, request.client_id, request.roles, request.groups_claim, request.scopes, request.ca
    )
    await asyncio.to_thread(discover, settings)
    client = OidcClient(settings, request.client_secret)
    await change_access(context, "web oidc enable", lambda access: _with_client(access, client))
    return settings


@operation(requests.DisableOidc, needs=Permission.GOVERN, always_audited=True)
async def disable_oidc(context: Context, _: requests.DisableOidc) -> None:
    await change_access(context, "web oidc disable", lambda access: _with_client(access, None))


@operation(requests.ShowOidc, needs=Permission.GOVERN, reads=True)
async def show_oidc(context: Context, _: requests.ShowOidc) -> OidcSettings | None:
    client = (await read_records(context.agent)).access.oidc
    return client.settings if client else None


def _with_client(access: Access, client: OidcClient | None) -> Access:
    """Ends the sessions and memberships that come from the earlier settings."""
    if client == access.oidc:
        return access
    ended = {
        name: replace(user, stamp=new_stamp(), oidc_groups=UNSET)
        for name, user in access.users.items()
        if user.identity
    }
    return replace(access, oidc=client, users=access.users | ended)
