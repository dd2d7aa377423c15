"""Messages of DVMS. A partition is the hosts that an iterative scheduling procedure (ISP) has gathered."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.actors import Message, Reminder
from lucos.overlay.neighbours import Spiral
from lucos.resources.messages import Snapshot


class Isp(msgspec.Struct, frozen=True, order=True):
    """The id of an iterative scheduling procedure (ISP). In a merge, the lower id absorbs the higher."""

    initiator: str
    sequence: int

    def __str__(self) -> str:
        return f"{self.initiator}#{self.sequence}"


class Holder(msgspec.Struct, frozen=True):
    """Why a visited host was not free: the ISP that holds it, or None when it has actions of its own."""

    node: str
    isp: Isp | None
    leader: str
    members: tuple[str, ...]


class Purpose(StrEnum):
    """What a partition is gathered for: to end violations, or to empty its initiator."""

    RELIEVE = "relieve"
    EMPTY = "empty"


class Visit(Message, frozen=True):
    """The leader asks a host to join and take over the lead.

    In the locality variant, `spiral` has the hosts around the initiator that earlier leaders knew. A host
    with less free CPU than `needed_pct` can take no VM of the initiator; 0 if unknown. Such a host joins only
    if `everyone` must, or if it needs help and the partition is still small. `full` has the hosts that did
    not join. `spare_pct` is their free CPU minus their overloads.
    """

    isp: Isp
    version: int
    members: tuple[str, ...]
    visited: tuple[str, ...]
    holders: tuple[Holder, ...]
    reason: str
    replans: int
    purpose: Purpose = Purpose.RELIEVE
    spiral: Spiral | None = None
    needed_pct: float = 0.0
    full: tuple[str, ...] = ()
    everyone: bool = False
    spare_pct: float = 0.0


class Busy(Message, frozen=True):
    """Answer to `Visit`: not free. The leader then skips all members of that partition (the shortcut).

    A host that is `full` is free, but its `spare_pct` of CPU is too little for any VM of the initiator.
    """

    isp: Isp
    version: int
    holder: Holder
    full: bool = False
    spare_pct: float = 0.0


class Freed(Message, frozen=True):
    """To the leaders that found this host busy: it is free now."""

    node: str


class Joined(Message, frozen=True):
    """The new leader announces itself. `absorbed` is an ISP handed over to it.

    Members answer with `State`, unless the leader is only `passing` the lead on.
    """

    isp: Isp
    version: int
    leader: str
    members: tuple[str, ...]
    absorbed: Isp | None = None
    passing: bool = False


class State(Message, frozen=True):
    """A member's fresh snapshot, and its promise to follow this leader at this version."""

    isp: Isp
    version: int
    snapshot: Snapshot


class Renew(Message, frozen=True):
    """The leader is alive: the lease of the receiver's grant starts again."""

    isp: Isp
    version: int


class NotMember(Message, frozen=True):
    """Answer to `Renew`: the sender is not in this ISP, for example after an agent restart."""

    isp: Isp


class Apply(Message, frozen=True):
    """A plan was found: members enter applying, or refuse; nothing starts before all have agreed."""

    isp: Isp
    version: int
    members: tuple[str, ...] = ()


class Applying(Message, frozen=True):
    isp: Isp
    version: int
    ok: bool


class Dissolve(Message, frozen=True):
    """The partition ends. `solved` says whether the violation was resolved, `outcome` how, in words.

    `nowhere`: no host that can be reached would help. `full`: the members have no capacity for the overloaded
    hosts' VMs. `spared`: it ends only for the receiver, which the plan does not need. `asked`: how many hosts
    were searched for capacity, members or not. `no_drain`: the initiator was not draining when last seen.
    """

    isp: Isp
    version: int
    solved: bool
    outcome: str
    purpose: Purpose = Purpose.RELIEVE
    nowhere: bool = False
    full: bool = False
    spared: bool = False
    asked: int = 0
    no_drain: bool = False


class Blocked(Message, frozen=True):
    """To the leader of the blocking ISP `holder`: `isp`, led by `leader`, has no host left to visit."""

    isp: Isp
    leader: str
    holder: Isp


class HandOver(Message, frozen=True):
    """A blocked leader hands its members over to the lower blocked ISP `to`."""

    to: Isp
    isp: Isp
    members: tuple[str, ...]


# --- timers -------------------------------------------------------------------------------------


class Renewal(Reminder, frozen=True):
    """A leader renews its members' leases; a member checks whether its lease has expired."""


class StandBy(Reminder, frozen=True):
    """Put this emptied host into standby."""
