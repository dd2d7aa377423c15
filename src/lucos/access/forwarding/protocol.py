"""The site link's service for API requests.

The target sends a frame with a nonce, and the origin answers with a frame with a `Hello`. Then the stream
carries one connection of the agent's socket.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.api.auth.sessions import SignOn
from lucos.api.auth.signing import Proof

SERVICE = "api"
PURPOSE = "forwarded request"
NONCE_BYTES = 32
HANDSHAKE_S = 8.0
CLIENT_CHARS_MAX = 200


class Hello(msgspec.Struct, frozen=True):
    """`client` is for the audit trail: an IP address, or USER@HOST."""

    client: Annotated[str, msgspec.Meta(max_length=CLIENT_CHARS_MAX)]
    request_sha256: bytes
    proof: Proof
    sign_on: SignOn | None = None


def signed_bytes(origin: str, target: str, nonce: bytes, client: str, request_sha256: bytes) -> bytes:
    """Both cells are signed, so a target cannot pass a signature on to a third cell."""
    return msgspec.json.encode((origin, target, nonce, client, request_sha256))
