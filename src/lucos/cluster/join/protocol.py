"""The join protocol: lines of JSON over TLS.

The agent greets each connection with its CA certificate. The new host compares that with its token,
reconnects with verification by this CA, and sends one `JoinRequest`. The request's signature covers the
server's certificate, so a man in the middle cannot relay it.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Protocol

import msgspec

from lucos.cluster.etcd import KnownRegistry
from lucos.common.errors import ErrorKind, LucError, from_wire
from lucos.control.config import RegistryConfig
from lucos.control.context import Caller
from lucos.model.ready import ready

JOINING_OFFSET = 3
"""The port for joining is the agent's transport port plus this offset."""
JOIN_REQUEST_BYTES_MAX = 16 * 1024
ANSWER_BYTES_MAX = 256 * 1024
WELCOME_BYTES_MAX = 16 * 2**20


@ready
class Greeting(msgspec.Struct, frozen=True):
    """The server's first message. `time_s` is its Unix time, and `version` its version of LUC OS.

    `former` is the id of the cluster from which this one was recreated. `sites`: an autonomous site can join.
    Hosts of 0.4.0 join behind NAT only with `relays`, and as a witness only with `witnesses`.
    `source` is the address from which the server sees the client.
    """

    node: str
    ca: str
    time_s: float
    version: str
    former: bytes = b""
    relays: bool = False
    witnesses: bool = False
    sites: bool = False
    source: str = ""


@ready
class Application(msgspec.Struct, frozen=True):
    """The new host's name, IP addresses (the agent's first), certificate request, and etcd version.

    `renews`: the host is already a member, and only needs a new certificate.
    `witness`: the host joins as a witness. `release`: see `registry.releases`.
    """

    node: str
    addresses: tuple[str, ...]
    request: str
    etcd: str = ""
    nat: bool = False
    renews: bool = False
    witness: bool | msgspec.UnsetType = msgspec.UNSET
    site: str = ""
    release: str | msgspec.UnsetType = msgspec.UNSET


@ready
class JoinRequest(msgspec.Struct, frozen=True):
    """An `Application` as JSON, signed with the token's key. `invitation` is the public key.

    With `autonomous`, the application is a new site's `Proposal`, and the answer has a `welcome`.
    """

    invitation: bytes
    application: bytes
    signature: bytes
    autonomous: bool = False


class Membership(msgspec.Struct, frozen=True):
    """The data for a new member: certificates (PEM), the gossip keyring, and cluster-wide settings.

    `members` lists the members of a managed registry. `site` is for a host that names none.
    """

    certificate: str
    ca: str
    keyring: str
    seeds: tuple[str, ...]
    registry: RegistryConfig
    members: KnownRegistry | None = None
    stores: tuple[str, ...] = ()
    replicas: int = 1
    site: str = ""


@ready
class Answer(msgspec.Struct, frozen=True):
    membership: Membership | None = None
    kind: ErrorKind = ErrorKind.NONE
    error: str = ""
    hint: str = ""
    welcome: bytes = b""


class SiteAdmissions(Protocol):
    async def admit_site(self, proposal: bytes, tags: tuple[str, ...], inviter: Caller) -> bytes:
        """The new site gets the `tags` of its invitation, which the `inviter` signs."""

    async def check_host(self, application: Application) -> str:
        """Refuse a host of another autonomous site. Returns the site for a host that names none."""


def refusal(error: LucError) -> Answer:
    return Answer(None, error.kind, error.message, error.hint)


def accepted(answer: Answer) -> Membership:
    """Return the answer's `Membership`, or raise the inviting agent's error."""
    if answer.membership is None:
        raise from_wire(answer.kind, answer.error, answer.hint)
    return answer.membership


def signed_part(server_certificate: bytes, application: bytes) -> bytes:
    """The bytes that a new host signs. The certificate is in DER."""
    return b"luc join 1 " + sha256(server_certificate).digest() + application
