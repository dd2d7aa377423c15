"""Which registry it is: a record in each, whatever engine keeps it, so that hosts notice if they differ."""

from __future__ import annotations

import secrets

import msgspec

from lucos.model.ready import ready

KEY = "registry"


@ready
class Identity(msgspec.Struct, frozen=True):
    """`id` begins with when the registry was made, so the least of several is the oldest.

    `gone` are hosts that have left for good but are still its members. `before` are the ids of the
    registries that it was recovered from, which may still be somewhere.
    """

    id: str
    gone: tuple[str, ...] = ()
    before: tuple[str, ...] = ()

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


def new_identity(now_s: float) -> Identity:
    return Identity(f"{int(now_s):x}-{secrets.token_hex(4)}")


def decode(value: bytes) -> Identity:
    return msgspec.json.decode(value, type=Identity)
