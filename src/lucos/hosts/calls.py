"""Calls that an agent answers on the caller's connection, so they work from an address that nobody knows.

Mutual TLS names the caller.
"""

from __future__ import annotations

import logging

import msgspec

from lucos.actors.real import GrpcTransport
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.errors import AlreadyExists
from lucos.common.jsonlines import Failure
from lucos.control.config import AgentConfig
from lucos.model.ready import ready

PREFIX = b"call "

log = logging.getLogger("lucos.hosts")


class Certify(msgspec.Struct, frozen=True, tag=True):
    """Asks for the caller's `certificate` with other addresses."""

    certificate: bytes
    addresses: tuple[str, ...]


class ExpectVoter(msgspec.Struct, frozen=True, tag=True):
    """The caller's etcd member is about to move to this address."""

    address: str


class Invite(msgspec.Struct, frozen=True, tag=True):
    """Asks a host with the CA key for an `Invitation`."""


@ready
class Reply(msgspec.Struct, frozen=True):
    content: bytes = b""
    failure: Failure | None = None


async def call(
    config: AgentConfig, node: str, place: str, question: msgspec.Struct, timeout_s: float | None = None
) -> bytes:
    """Ask the agent of `node` at ADDRESS:PORT. This host needs no running agent."""
    transport = GrpcTransport(config.agent.node, KeyFiles(config.security).secrets(), lambda _: None, log)
    answered = await transport.exchange(node, place, PREFIX + msgspec.json.encode(question), timeout_s)
    reply = msgspec.json.decode(answered, type=Reply)
    if reply.failure:
        raise reply.failure.error()
    return reply.content


def address_taken(address: str, node: str) -> AlreadyExists:
    return AlreadyExists(
        f"{address} is the address of {node}",
        hint=f"run luc host readdress on {node} first; luc host rm {node} if it is permanently lost",
    )
