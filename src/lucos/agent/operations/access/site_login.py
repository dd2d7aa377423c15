"""Root's login for other sites and shared settings."""

from __future__ import annotations

import time

from lucos.access.records import read_records
from lucos.access.second_factor import use_code
from lucos.access.signatures import token_signer, verify
from lucos.access.site_login import forget_login, keep_login
from lucos.api import requests
from lucos.api.auth.sessions import SiteSession, salt_of
from lucos.api.auth.signing import Signer
from lucos.common.errors import UnknownObject
from lucos.control.context import Context, Permission
from lucos.control.table import operation


@operation(requests.PasswordSalt, needs=Permission.GOVERN, reads=True, local=True)
async def password_salt(context: Context, request: requests.PasswordSalt) -> str:
    user = (await read_records(context.agent)).access.users.get(request.name.lower())
    if user is None or not user.password_hash:
        raise UnknownObject(
            f"there is no user {request.name!r} with a password", hint="luc user ls lists them"
        )
    return salt_of(user.argon2_hash)


@operation(requests.SiteLogin, needs=Permission.GOVERN, recorded=False, local=True, always_audited=True)
async def site_login(context: Context, request: requests.SiteLogin) -> SiteSession:
    signer = Signer(request.seed, request.name.lower()) if request.seed else token_signer(request.token)
    access = (await read_records(context.agent)).access
    signatory = verify(access, signer.sign(request.op, b""), request.op, b"", time.time())
    if request.seed and (user := access.users[signer.user]).has_totp:
        await use_code(context.agent, signer, user.totp_secret or "", request.code)
    expires_s = keep_login(context.agent, signer)
    if token := access.tokens.get(signer.token_digest):
        expires_s = min(expires_s, token.expires_s)
    return SiteSession(signatory.name, signatory.role, expires_s)


@operation(requests.SiteLogout, needs=Permission.GOVERN, recorded=False, local=True, always_audited=True)
async def site_logout(context: Context, _: requests.SiteLogout) -> None:
    forget_login(context.agent)
