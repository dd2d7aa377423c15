"""Hashes of passwords. One takes 64 MiB, so `luc` and the HTTPS server make them, and never the agent."""

from __future__ import annotations

import unicodedata

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError
from argon2.low_level import Type, hash_secret_raw

from lucos.api.auth.sessions import HASH_HEAD, PASSWORD_LENGTH_MAX, PASSWORD_LENGTH_MIN, salt_of
from lucos.api.auth.signing import SEED_BYTES, public_key_of
from lucos.common.errors import InputError

_HASHER = PasswordHasher(time_cost=3, memory_cost=65536, parallelism=1)
_OF_NOBODY = f"{HASH_HEAD}{'A' * 22}${'A' * 43}"


def check_new(password: str) -> None:
    if not PASSWORD_LENGTH_MIN <= len(password) <= PASSWORD_LENGTH_MAX:
        why = f"a password has {PASSWORD_LENGTH_MIN} to {PASSWORD_LENGTH_MAX} characters, not {len(password)}"
        raise InputError(why, hint="a few unrelated words make a good one")


def hashed(password: str) -> str:
    check_new(password)
    return _HASHER.hash(_normal(password))


def signing_seed(password: str, salt: str) -> bytes:
    """The password's private key. The salt gets a prefix, so the stored hash does not reveal the key."""
    costs = _HASHER.time_cost, _HASHER.memory_cost, _HASHER.parallelism
    return hash_secret_raw(
        _normal(password).encode(), f"luc signing key {salt}".encode(), *costs, SEED_BYTES, Type.ID
    )


def verifiers(password: str) -> tuple[str, bytes]:
    """The hash and the public key of a new password."""
    password_hash = hashed(password)
    return password_hash, public_key_of(signing_seed(password, salt_of(password_hash)))


def matches(password: str, password_hash: str) -> bool:
    """Verify a password. An empty hash takes as long, so timing does not reveal which users exist."""
    try:
        return _HASHER.verify(password_hash or _OF_NOBODY, _normal(password))
    except (VerificationError, InvalidHashError):
        return False


def _normal(password: str) -> str:
    """Keyboards differ in how they compose a letter with its accent."""
    return unicodedata.normalize("NFKC", password)
