"""Ed25519 signatures of users, which autonomous sites require of each other.

A token or a password yields a key, of which hosts store only the public part. A session has its own key and a
`Delegation` from the credential that opened the session.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

SEED_BYTES = 32
_DELEGATION = "delegation"


class Delegation(msgspec.Struct, frozen=True, array_like=True):
    """Lets `public_key` sign for a credential until `expires_s` (Unix time)."""

    public_key: bytes
    expires_s: int
    signature: bytes


class Proof(msgspec.Struct, frozen=True):
    """A signature by the password of `user`, or by the token with `token_digest`."""

    user: str
    token_digest: str
    signature: bytes
    delegation: Delegation | None = None

    def matches(self, public_key: bytes, purpose: str, payload: bytes) -> bool:
        """Check the signatures against the credential's key. The caller checks expiry."""
        try:
            key = Ed25519PublicKey.from_public_bytes(public_key)
            if delegation := self.delegation:
                terms = _terms(delegation.public_key, delegation.expires_s)
                key.verify(delegation.signature, _message(self, _DELEGATION, terms))
                key = Ed25519PublicKey.from_public_bytes(delegation.public_key)
            key.verify(self.signature, _message(self, purpose, payload))
        except (InvalidSignature, ValueError):
            return False
        return True


@dataclass(frozen=True)
class Signer:
    """A private key. It must never reach a disk or another host."""

    seed: bytes = field(repr=False)
    user: str = ""
    token_digest: str = ""
    delegation: Delegation | None = None

    def sign(self, purpose: str, payload: bytes) -> Proof:
        """The proof is valid for no other `purpose`."""
        signature = Ed25519PrivateKey.from_private_bytes(self.seed).sign(_message(self, purpose, payload))
        return Proof(self.user, self.token_digest, signature, self.delegation)

    def delegate(self, seed: bytes, expires_s: float) -> Signer:
        """Certify a session's key. A session cannot delegate further."""
        terms = public_key_of(seed), int(expires_s)
        signature = self.sign(_DELEGATION, _terms(*terms)).signature
        return replace(self, seed=seed, delegation=Delegation(*terms, signature))


def seed_of(secret: str) -> bytes:
    """The private key of a token or a session. The secret's stored digest does not reveal the key."""
    return HKDF(SHA256(), SEED_BYTES, None, b"luc signing key").derive(secret.encode())


def public_key_of(seed: bytes) -> bytes:
    return Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()


def _terms(public_key: bytes, expires_s: int) -> bytes:
    return b"%d %b" % (expires_s, public_key)


def _message(credential: Signer | Proof, purpose: str, payload: bytes) -> bytes:
    parts = b"luc 1", purpose.encode(), credential.user.encode(), credential.token_digest.encode(), payload
    return b"".join(b"%d:%b" % (len(part), part) for part in parts)
