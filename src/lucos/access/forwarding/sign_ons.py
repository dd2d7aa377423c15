"""Lets an OpenID Connect session sign requests for other sites.

1. The nonce of a login is the digest of a new public key, so the provider's ID token certifies that key.
2. That key certifies the session's key, as a password's key does. The ID token alone grants nothing.
3. The target verifies the ID token with the provider's keys, once, and takes the role from its groups.
4. Only sessions of the primary site count, so a sign-on at any other site exposes only that site.
"""

from __future__ import annotations

from functools import partial

from lucos.access.records import read_records
from lucos.actors.ports import RegistryGet
from lucos.api.auth.sessions import SignOn
from lucos.api.auth.signing import Signer
from lucos.control.agent import AgentContext
from lucos.registry.client import ask
from lucos.registry.table import Table

ID_TOKEN_BYTES_MAX = 16 * 1024

SIGN_ONS = Table("sign-on/", SignOn)
"""By the public key of the session."""


async def keep_sign_on(agent: AgentContext, session_key: bytes, sign_on: SignOn) -> None:
    """Call this after the session is stored. Also deletes the records of sessions that have ended."""
    kept = await ask(agent, partial(RegistryGet, prefix=SIGN_ONS.prefix, keys_only=True))
    sessions = (await read_records(agent)).sessions.values()
    current = {it.delegation.public_key.hex() for it in sessions if it.delegation}
    for name in sorted({SIGN_ONS.name(it.key) for it in kept.records} - current):
        await SIGN_ONS.delete(agent, name)
    await SIGN_ONS.put(agent, session_key.hex(), sign_on)


async def sign_on_of(agent: AgentContext, signer: Signer) -> SignOn | None:
    return await SIGN_ONS.get(agent, signer.delegation.public_key.hex()) if signer.delegation else None
