"""Membership records, and how two records of one host merge.

Only the host that a record describes raises its incarnation. Other hosts may mark it suspect, dead or left at
the incarnation that they know. The greater (incarnation, status) wins, with status in the order below. So
merging is commutative, associative and idempotent.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import msgspec


class Status(StrEnum):
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


_PRESENT = frozenset((Status.ALIVE, Status.SUSPECT))
_RANK = {status: rank for rank, status in enumerate(Status)}


WITNESS_TAG = "witness"


class Coordinate(msgspec.Struct, frozen=True, array_like=True):
    """Where a node is in Vivaldi's space: a plane and a height, in seconds, and the relative error of that.

    The round trip between two nodes is estimated as their distance in the plane plus both heights.
    Source: Dabek, Cox, Kaashoek, Morris, SIGCOMM 2004.
    """

    x_s: float = 0.0
    y_s: float = 0.0
    height_s: float = 1e-5
    error: float = 1.5


_Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]
# The bound leaves room to refute a record with the next incarnation.
_Incarnation = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Name = Annotated[str, msgspec.Meta(pattern=r"^[^/@\s]+(?!\n)$", max_length=255)]
# Simulations use host names as addresses.
_Place = Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z:][0-9A-Za-z.:%_-]*(?!\n)$", max_length=255)]


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A host's membership record. gRPC (`transport_port`) and gossip (`membership_port`) use `address`.

    `tags` are a few short strings that the host gossips. `rtt_s` is the local smoothed estimate of the round
    trip to the host, 0 if not measured. `coordinate` is the last one received. Merging ignores these two.
    """

    node: _Name
    address: _Place
    transport_port: _Port
    membership_port: _Port
    site: str = ""
    incarnation: _Incarnation = 0
    status: Status = Status.ALIVE
    tags: dict[str, str] = {}
    rtt_s: float = 0.0
    coordinate: Coordinate | None = None

    @property
    def present(self) -> bool:
        """Whether the host counts as running: alive or only suspect."""
        return self.status in _PRESENT

    @property
    def witness(self) -> bool:
        """Whether the host only votes in the registry."""
        return WITNESS_TAG in self.tags


class Change(msgspec.Struct, frozen=True):
    """A member's status transition. `before` is empty for a new member, and equals `after` for new tags.

    `after` is empty for a member dropped from the view: it departed long ago, or has no role in a full view.
    """

    node: str
    before: str
    after: str


def _content(member: Member) -> tuple[object, ...]:
    return (
        member.address,
        member.transport_port,
        member.membership_port,
        member.site,
        sorted(member.tags.items()),
    )


def supersedes(new: Member, old: Member) -> bool:
    """Whether the record `new` replaces the record `old` of the same host."""
    if new.incarnation != old.incarnation:
        return new.incarnation > old.incarnation
    if new.status is not old.status:
        return _RANK[new.status] > _RANK[old.status]
    # The content is nearly always equal, and this is faster than `_content`.
    if (
        new.tags == old.tags
        and new.address == old.address
        and new.membership_port == old.membership_port
        and new.transport_port == old.transport_port
        and new.site == old.site
    ):
        return False
    # The content breaks ties, so that the order of arrival does not matter.
    return _content(new) > _content(old)


def merge(a: Member, b: Member) -> Member:
    """Return the winner of two records of one host."""
    return b if supersedes(b, a) else a
