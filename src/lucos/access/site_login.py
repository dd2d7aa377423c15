"""The key with which a caller acts on other sites and on shared settings."""

from __future__ import annotations

import secrets
import time
from itertools import count
from pathlib import Path

import msgspec

from lucos.access.records import Access, amend_access, new_secret
from lucos.access.sessions import VALID_S
from lucos.access.signatures import token_signer
from lucos.api.auth.signing import SEED_BYTES, Signer
from lucos.api.requests.web import VALID_MAX_S
from lucos.api.web import Role, TokenRow
from lucos.common.atomic_files import write_atomically
from lucos.common.errors import EnvironmentMissing, Forbidden
from lucos.control.agent import AgentContext
from lucos.control.context import Context

FIRST_TOKEN = "sites-admin"
_NEEDED = "other sites and shared settings need a user's signature"


def signer_of(context: Context) -> Signer:
    """The caller's key. Raises `Forbidden` if the caller has none."""
    caller = context.caller
    if caller.signer:
        return caller.signer
    if caller.from_site:
        why = f"{_NEEDED}, and a forwarded request cannot sign"
        raise Forbidden(
            why, hint=f"repeat the command without --site, on a host of {context.agent.sites.name}"
        )
    if caller.token:
        raise Forbidden(
            f"{_NEEDED}, and this session cannot sign",
            hint=f"log in with a password or a token, such as {FIRST_TOKEN}; "
            "to manage another site's VMs by single sign-on, log in again in the primary site",
        )
    if signer := _kept_login(context.agent):
        return signer
    raise Forbidden(
        f"{_NEEDED}, and root on {context.agent.node} is not logged in",
        hint=f"luc site login asks for a token, such as {FIRST_TOKEN}; with --user, for a password",
    )


def deciding_signer_of(context: Context) -> Signer:
    """For decisions that other sites verify later, and without the OpenID Connect provider."""
    if context.caller.is_signed_on:
        why = "a session from OpenID Connect cannot change shared settings, or declare a site lost"
        raise Forbidden(why, hint=f"log in with a password or a token, such as {FIRST_TOKEN}")
    return signer_of(context)


def keep_login(agent: AgentContext, credential: Signer) -> float:
    """Log root in, and return the expiry time. Keeps only a session key, in the runtime directory."""
    expires_s, path = time.time() + VALID_S, _login_file(agent)
    session = credential.delegate(secrets.token_bytes(SEED_BYTES), expires_s)
    try:
        write_atomically(path, msgspec.json.encode(session), 0o600)
    except OSError as error:
        raise EnvironmentMissing(
            f"cannot write {path}: {error.strerror}", hint="luc doctor says more"
        ) from None
    return expires_s


def forget_login(agent: AgentContext) -> None:
    _login_file(agent).unlink(missing_ok=True)


async def first_admin_token(agent: AgentContext) -> tuple[str, Signer]:
    """Create an admin token while the cluster is still one cell. Returns its secret and its key."""
    secret, now_s = new_secret(agent), time.time()

    def change(access: Access) -> Access:
        taken = {token.name for token in access.tokens.values()}
        names = (f"{FIRST_TOKEN}-{number}".removesuffix("-1") for number in count(1))
        name = next(name for name in names if name not in taken)
        return access.with_token(secret, TokenRow(name, Role.GOVERN, "", "root", now_s, now_s + VALID_MAX_S))

    await amend_access(agent, change)
    return secret, token_signer(secret)


def _kept_login(agent: AgentContext) -> Signer | None:
    try:
        signer = msgspec.json.decode(_login_file(agent).read_bytes(), type=Signer)
    except (OSError, ValueError):
        return None
    return signer if signer.delegation and time.time() < signer.delegation.expires_s else None


def _login_file(agent: AgentContext) -> Path:
    return Path(f"{agent.config.agent.socket}.login")
