"""The record that identifies a registry, so that hosts notice when they use different ones."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Mapping

import msgspec

from lucos.model.ready import ready
from lucos.registry.table import Table


@ready
class Identity(msgspec.Struct, frozen=True):
    """`id` starts with the creation time, so the lowest id is the oldest.

    `gone` lists departed hosts that are still members of etcd. `before` lists the registries from which this
    one was recovered; they may still run somewhere.
    """

    id: str
    gone: tuple[str, ...] = ()
    before: tuple[str, ...] = ()

    def encode(self) -> bytes:
        return msgspec.json.encode(self)


IDENTITY = Table("registry", Identity)


def new_identity(now_s: float) -> Identity:
    return Identity(f"{int(now_s):x}-{secrets.token_hex(4)}")


def created_s(registry_id: str) -> float:
    """The registry's creation time, as Unix time."""
    return int(registry_id.partition("-")[0], 16)


def decode(value: bytes) -> Identity:
    return msgspec.json.decode(value, type=Identity)


def odd_one_out(mine: str, others: Mapping[str, str]) -> str:
    """A host that uses the right registry if `mine` is the wrong one, else "".

    `others` maps hosts to registry ids. The registry of most hosts is right; in a tie, the older one. Both
    sides reach the same verdict, so only one side stops.
    """
    camps = Counter([mine, *others.values()])
    size = max(camps.values())
    right = min(registry for registry, hosts in camps.items() if hosts == size)
    return "" if right == mine else min(host for host, registry in others.items() if registry == right)
