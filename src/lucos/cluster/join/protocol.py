"""The join protocol: lines of JSON over TLS.

The agent greets each connection with its authority's certificate. The new host compares that with its token,
reconnects with verification by this authority, and sends one `JoinRequest`. Its signature covers the
server's certificate, so a man in the middle cannot relay it.
"""

from __future__ import annotations

from hashlib import sha256

import msgspec

from lucos.agent.config import RegistryConfig
from lucos.cluster.etcd import KnownRegistry
from lucos.common.errors import ErrorKind, LucError, from_wire
from lucos.model.ready import ready

JOINING_OFFSET = 3
"""The port for joining is the agent's transport port plus this offset."""
PLEA_BYTES_MAX = 16 * 1024
ANSWER_BYTES_MAX = 256 * 1024


@ready
class Greeting(msgspec.Struct, frozen=True):
    """`time_s` is the inviting host's Unix time, `version` its version of LUC OS.

    `former` is the fingerprint of the LUC from which this one began again.
    `relays`: it takes hosts behind NAT.
    """

    node: str
    ca: str
    time_s: float
    version: str
    former: bytes = b""
    relays: bool = False


@ready
class Application(msgspec.Struct, frozen=True):
    """The new host's name, IP addresses (the agent's first), certificate request, and its release of etcd.

    With `renews` it is a member, and wants only a new certificate.
    """

    node: str
    addresses: tuple[str, ...]
    request: str
    etcd: str = ""
    nat: bool = False
    renews: bool = False


@ready
class JoinRequest(msgspec.Struct, frozen=True):
    """An `Application` as JSON, signed with the key of an `invitation`, whose public half names it."""

    invitation: bytes
    application: bytes
    signature: bytes


class Membership(msgspec.Struct, frozen=True):
    """What a new member needs: PEM texts, the keyring, and what all hosts of the LUC have in common.

    `members` are those of a registry that the LUC keeps by itself.
    """

    certificate: str
    ca: str
    keyring: str
    seeds: tuple[str, ...]
    registry: RegistryConfig
    members: KnownRegistry | None = None
    stores: tuple[str, ...] = ()
    replicas: int = 1


@ready
class Answer(msgspec.Struct, frozen=True):
    membership: Membership | None = None
    kind: ErrorKind = ErrorKind.NONE
    error: str = ""
    hint: str = ""


def refusal(error: LucError) -> Answer:
    return Answer(None, error.kind, error.message, error.hint)


def accepted(answer: Answer) -> Membership:
    """The membership; raises what the agent raised."""
    if answer.membership is None:
        raise from_wire(answer.kind, answer.error, answer.hint)
    return answer.membership


def signed_part(server_certificate: bytes, application: bytes) -> bytes:
    """The bytes that a new host signs. The certificate is in DER."""
    return b"luc join 1 " + sha256(server_certificate).digest() + application
