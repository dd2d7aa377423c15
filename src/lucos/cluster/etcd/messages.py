"""Messages between agents about the registry."""

from __future__ import annotations

from lucos.actors import Message

KEEPER = "registry-keeper"


class WhichRegistry(Message, frozen=True):
    """Ask another host which registry it uses; answered by `ThisRegistry`."""

    call_id: int


class ThisRegistry(Message, frozen=True):
    """Identifies the registry that a host uses. `id` is "" until the host knows it.

    `members` has a managed registry's URLs by host. `before` has the ids of the registries that it was
    recovered from.
    """

    call_id: int
    id: str
    place: str = ""
    members: dict[str, str] = {}
    before: tuple[str, ...] = ()


class KeepRegistry(Message, frozen=True):
    """Ask a host to start its etcd member, which has the id `member`; answered by `Keeping`.

    `peers` has the URLs of all members by host. `authority_key` is the CA key, needed to admit new hosts.
    A witness gets no key.
    """

    call_id: int
    member: int
    peers: dict[str, str]
    authority_key: bytes


class Keeping(Message, frozen=True):
    call_id: int
    error: str = ""
