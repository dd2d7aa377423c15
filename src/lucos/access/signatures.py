"""Decides who made a signature. Nothing here reads a clock or the registry."""

from __future__ import annotations

from typing import NamedTuple

from lucos.access.records import Access, digest
from lucos.api.auth.signing import Proof, Signer, seed_of
from lucos.common.errors import Unauthenticated

_NEW_TOKEN = "log in with another one, on a host by luc site login; luc token create makes one"


class Signatory(NamedTuple):
    """`name` is the caller's name. `token` is the token's name, and empty for a password."""

    name: str
    role: str
    token: str = ""


def token_signer(secret: str) -> Signer:
    return Signer(seed_of(secret), token_digest=digest(secret))


def verify(access: Access, proof: Proof, purpose: str, payload: bytes, at_s: float) -> Signatory:
    """Raises `Unauthenticated` unless a credential that is valid at `at_s` has signed the payload."""
    signatory, key = _token(access, proof, at_s) if proof.token_digest else _password(access, proof)
    if not proof.matches(key, purpose, payload):
        raise Unauthenticated("the password or token is wrong, or has changed", hint="log in again")
    if proof.delegation and not at_s < proof.delegation.expires_s:
        raise Unauthenticated("this session has ended", hint="log in again")
    return signatory


def _token(access: Access, proof: Proof, at_s: float) -> tuple[Signatory, bytes]:
    if (token := access.tokens.get(proof.token_digest)) is None:
        raise Unauthenticated("this token is unknown, or was revoked", hint=_NEW_TOKEN)
    if not at_s < token.expires_s:
        raise Unauthenticated(f"the token {token.name} has expired", hint=_NEW_TOKEN)
    if not (key := access.token_keys.get(proof.token_digest)):
        why = f"the token {token.name} predates signing keys, so it cannot act across sites"
        raise Unauthenticated(why, hint=_NEW_TOKEN)
    return Signatory(token.user or f"token:{token.name}", access.in_force(token).role, token.name), key


def _password(access: Access, proof: Proof) -> tuple[Signatory, bytes]:
    user = access.users.get(proof.user)
    if user is None or not user.password_hash:
        raise Unauthenticated("this user is unknown, or has no password", hint="luc user ls lists the users")
    if not user.public_key:
        why = f"the password of {proof.user} has no signing key, so it cannot act across sites"
        raise Unauthenticated(why, hint=f"an admin can set it again: luc user password {proof.user}")
    return Signatory(proof.user, user.role), user.public_key
