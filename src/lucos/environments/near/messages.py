"""Messages to `NEAR`. A VE's follower is on the host of its reconciler."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.actors import Answer, Ask, Message, Reminder
from lucos.model import VirtualEnvironment
from lucos.model.ve.nearness import Nearness
from lucos.networks.traffic import Seconds
from lucos.overlay.members import Member

USES_MAX = 1024


class FollowVes(Reminder, frozen=True):
    """From the local reconciler: all of its VEs that have a `near` rule, or that span autonomous sites."""

    ves: tuple[VirtualEnvironment, ...]


class PortUse(msgspec.Struct, frozen=True, array_like=True):
    """The number of user round trips through a port. `rtt_s`: the time outside the cluster; 0 if unknown."""

    port: int
    trips: Annotated[float, msgspec.Meta(ge=0, le=1e12)]
    rtt_s: Seconds


class UsersSeen(Message, frozen=True):
    """To the follower of `ve`: the traffic that entered at the host `entry`. May get `NotFollowed`."""

    ve: str
    entry: Member
    span_s: Seconds
    uses: tuple[PortUse, ...]


class NotFollowed(Message, frozen=True):
    ve: str


class FindRoundTrips(Ask["RoundTripsFound"], frozen=True):
    """Ask for a host's round-trip times to these addresses or ranges."""

    addresses: tuple[str, ...]


class RoundTripsFound(Answer, frozen=True):
    rtt_s: dict[str, Seconds]


class SiteUsers(msgspec.Struct, frozen=True):
    """What one cell has measured: the `uses` per second of ports that it has no VM for, and round trips."""

    uses: Annotated[tuple[PortUse, ...], msgspec.Meta(max_length=USES_MAX)] = ()
    rtt_s: dict[str, Seconds] = {}


class FindUsers(Ask["UsersFound"], frozen=True):
    """To the follower of `ve`, on behalf of another cell."""

    ve: str
    addresses: tuple[str, ...]


class UsersFound(Answer, frozen=True):
    users: SiteUsers


class FindRemoteUsers(Reminder, Ask["RemoteUsersFound"], frozen=True):
    """To `HANDOVER`: ask the other cells of `ve`."""

    ve: str


class RemoteUsersFound(Reminder, Answer, frozen=True):
    """`rtt_s` has the round trip from this host to each cell."""

    cells: dict[str, SiteUsers]
    rtt_s: dict[str, Seconds] = {}


class ExplainNear(Ask["NearExplained"], frozen=True):
    """To the follower of `ve`."""

    ve: str


class NearExplained(Answer, frozen=True):
    """None if the receiver does not follow that VE."""

    nearness: Nearness | None
