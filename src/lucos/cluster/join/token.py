"""The join token: 43 characters that identify the cluster's CA and prove the invitation.

A token holds a prefix of the SHA-256 of the CA certificate, the seed of a signing key, and a checksum against
typing errors. The registry stores only the public key, so its readers cannot join.
"""

from __future__ import annotations

import os
from hashlib import sha256
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lucos.common.errors import InputError

# Base58: without the characters that are easily confused.
_ALPHABET = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_FINGERPRINT_BYTES = 14
_SEED_BYTES = 14
_CHECK_BYTES = 3
LENGTH = 43


class Token(NamedTuple):
    authority: bytes
    seed: bytes

    @property
    def key(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(sha256(b"luc join " + self.seed).digest())

    @property
    def public(self) -> bytes:
        """The token's public key, under which the registry stores the invitation."""
        return self.key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)

    def text(self) -> str:
        content = self.authority + self.seed
        number = int.from_bytes(content + _check(content), "big")
        digits = []
        for _ in range(LENGTH):
            number, digit = divmod(number, len(_ALPHABET))
            digits.append(_ALPHABET[digit])
        return "".join(reversed(digits))


def make_token(authority: x509.Certificate) -> Token:
    return Token(fingerprint(authority), os.urandom(_SEED_BYTES))


def fingerprint(authority: x509.Certificate) -> bytes:
    return sha256(authority.public_bytes(Encoding.DER)).digest()[:_FINGERPRINT_BYTES]


def read_token(text: str) -> Token:
    """Decode a token. Raises `InputError` if it is malformed."""
    text = text.strip()
    hint = "copy the whole line that luc cluster create or luc cluster invite printed"
    if len(text) != LENGTH:
        raise InputError(f"the token has {len(text)} characters instead of {LENGTH}", hint=hint)
    number = 0
    for character in text:
        digit = _ALPHABET.find(character)
        if digit < 0:
            raise InputError(f"the token is mistyped: {character!r} is not a valid character", hint=hint)
        number = number * len(_ALPHABET) + digit
    size_bytes = _FINGERPRINT_BYTES + _SEED_BYTES + _CHECK_BYTES
    data = number.to_bytes(size_bytes + 1, "big")[1:]
    content = data[:-_CHECK_BYTES]
    if number >> 8 * size_bytes or data[-_CHECK_BYTES:] != _check(content):
        raise InputError("the token is mistyped: its check sum is wrong", hint=hint)
    return Token(content[:_FINGERPRINT_BYTES], content[_FINGERPRINT_BYTES:])


def _check(content: bytes) -> bytes:
    return sha256(b"luc token " + content).digest()[:_CHECK_BYTES]
