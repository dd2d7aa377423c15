"""A repository's printable encryption key, and the keys derived from it."""

from __future__ import annotations

import base64
import hashlib
import os
import re

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from lucos.common.errors import InputError
from lucos.images.stores.base import Data

SECRET_BYTES = 32
ID_BYTES = 16
_SUM_BYTES = 3
_NONCE_BYTES, _TAG_BYTES = 12, 16
_SIGNS = (SECRET_BYTES + _SUM_BYTES) * 8 // 5

_CROCKFORD, _BASE32 = "0123456789ABCDEFGHJKMNPQRSTVWXYZ", "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"
_PRINT = str.maketrans(_BASE32, _CROCKFORD)
_READ = str.maketrans(_CROCKFORD + "OIL", _BASE32 + "ABB")
# Word processors turn hyphens into dashes, and editors put a BOM first.
_IGNORED = re.compile(r"[\s\-\u00ad\u2010-\u2015\u2212\u200b\ufeff]")


def new_key() -> str:
    return _printed(os.urandom(SECRET_BYTES))


def check_key(text: str) -> str:
    """Validate a key, and return its canonical form. Raises `InputError`, which never quotes the key."""
    return _printed(_secret(text))


def _printed(secret: bytes) -> str:
    signs = base64.b32encode(secret + _sum(secret)).decode().translate(_PRINT)
    return "-".join(signs[at : at + 4] for at in range(0, _SIGNS, 4))


def _secret(text: str) -> bytes:
    signs = _IGNORED.sub("", text).upper()
    # People keep the key with the lines that were printed around it.
    lines = {_IGNORED.sub("", line).upper() for line in text.splitlines()}
    if len(keys := [line for line in lines if len(line) == _SIGNS and line.isalnum()]) == 1:
        signs = keys[0]
    hint = f"a key has {_SIGNS // 4} groups of 4 letters and digits; compare it with the one that was printed"
    if len(signs) != _SIGNS:
        raise InputError(f"the key has {len(signs)} characters instead of {_SIGNS}", hint=hint)
    if wrong := [at for at, sign in enumerate(signs) if ord(sign) not in _READ]:
        raise InputError(f"group {wrong[0] // 4 + 1} of the key has a character that no key has", hint=hint)
    data = base64.b32decode(signs.translate(_READ))
    if data[SECRET_BYTES:] != _sum(data[:SECRET_BYTES]):
        raise InputError("the key has a typing error: its checksum is wrong", hint=hint)
    return data[:SECRET_BYTES]


def _sum(secret: bytes) -> bytes:
    return hashlib.sha256(secret).digest()[:_SUM_BYTES]


class Cipher:
    """AES-256-GCM with the key of one object."""

    def __init__(self, key: bytes) -> None:
        self._aes = AESGCM(key)

    def encrypt(self, plain: Data, context: bytes = b"") -> tuple[bytes, bytes]:
        """Returns the nonce and the ciphertext."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce, self._aes.encrypt(nonce, plain, context)

    def decrypt(self, data: Data, context: bytes = b"") -> bytes:
        """Decrypt and authenticate `data`. Raises `ValueError` if it was altered."""
        if len(data) < _NONCE_BYTES + _TAG_BYTES:
            raise ValueError("it is cut off")
        try:
            return self._aes.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], context)
        except InvalidTag:
            raise ValueError("it is not as it was written") from None


class Keys:
    def __init__(self, key: str) -> None:
        self._secret = _secret(key)
        self._chunks, self._pages = self._derive("chunk ids"), self._derive("page ids")
        self.check = self._derive("check")[:16].hex()
        """A fingerprint that distinguishes a wrong key from damage."""

    def id_of(self, digest: bytes, *, page: bool) -> bytes:
        """The id of the chunk with this hash. Nobody without the key can tell which data has an id."""
        return blake3(digest, key=self._pages if page else self._chunks).digest(ID_BYTES)

    def cipher(self, name: str) -> Cipher:
        """Each object has a key of its own, so none can pass for another."""
        return Cipher(self._derive(f"object {name}"))

    def of_site(self, site: str) -> str:
        """The key of a site's repository. It reveals neither this key, nor that of another site."""
        return _printed(self._derive(f"site {site}"))

    def _derive(self, purpose: str) -> bytes:
        return HKDFExpand(SHA256(), 32, f"luc backups 1 {purpose}".encode()).derive(self._secret)
