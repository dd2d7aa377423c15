"""Time-based one-time passwords (RFC 6238), with the parameters that all authenticator apps support."""

from __future__ import annotations

import secrets
from base64 import b32decode, b32encode
from hmac import compare_digest

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.totp import TOTP

STEP_S, DIGITS = 30, 6
DRIFT_STEPS = 1


def new_secret() -> str:
    return b32encode(secrets.token_bytes(20)).decode()


def uri_of(secret: str, account: str) -> str:
    return _generator(secret).get_provisioning_uri(account, "LUC-OS")


def code_at(secret: str, time_s: float) -> str:
    return _generator(secret).generate(int(time_s)).decode()


def step_of(secret: str, code: str, now_s: float) -> int | None:
    """The latest time step near `now_s` that has this code. Apps show codes with a space."""
    typed, now = "".join(code.split()).encode(), int(now_s // STEP_S)
    steps = range(now - DRIFT_STEPS, now + DRIFT_STEPS + 1)
    return max(
        (n for n in steps if compare_digest(code_at(secret, n * STEP_S).encode(), typed)), default=None
    )


def _generator(secret: str) -> TOTP:
    return TOTP(b32decode(secret), DIGITS, SHA1(), STEP_S)
