"""Messages of the membership actor: those between nodes, those to itself, and its local interface.

The first record of every datagram's gossip is the sender's own.
"""

from __future__ import annotations

from lucos.actors import Answer, Ask, Datagram, Message, Reminder
from lucos.overlay.members import Change, Member

MEMBERSHIP = "membership"

# --- Local interface ----------------------------------------------------------------------------


class Watch(Message, frozen=True):
    """Send `MembersChanged` to the sender (an actor of this node) at once and at each change from now on.

    Watchers survive restarts of the membership actor.
    """


class MembersChanged(Message, frozen=True):
    """`members` is this host's view: itself first, departed hosts included.

    `changed` is empty the first time, and when only coordinates or `whole` have changed. `whole` says whether
    the view holds all hosts of the cluster.
    """

    members: tuple[Member, ...]
    changed: tuple[Change, ...] = ()
    whole: bool = True


class Attend(Message, frozen=True):
    """Keep `nodes` in the view and probe them each period.

    Replaces the sender's previous request; () cancels it. The sender learns of failures by `MembersChanged`,
    even for hosts that the view would not otherwise hold.
    """

    nodes: tuple[str, ...]


class SetTags(Message, frozen=True):
    """Set and gossip these tags of this host. An empty value removes a tag; unlisted tags stay."""

    tags: dict[str, str]


class Leave(Message, frozen=True):
    """Announce that this host leaves the cluster, and stop gossiping. Answered by `HasLeft`."""


class HasLeft(Message, frozen=True):
    """The departure has been announced, so the agent may exit."""


class Lookup(Ask["LookedUp"], frozen=True):
    """Which nodes hold `key`? A node's name is the key that it owns."""

    key: str


class LookedUp(Answer, frozen=True):
    """`holders` are the key's owner, which answered, and up to three of its successors.

    `holders` is empty if the lookup failed. `hops` counts the queries to other hosts.
    """

    holders: tuple[Member, ...]
    hops: int


class Remove(Ask["Removed"], frozen=True):
    """Mark `node` as having left, at an admin's request.

    Refused for a host that answers a probe. A host that is started again can still join.
    """

    node: str


class Removed(Answer, frozen=True):
    ok: bool
    error: str = ""


# --- Between nodes ------------------------------------------------------------------------------


class SwimPing(Datagram, frozen=True):
    """A probe, answered by `SwimAck`. Sequence 0 (first contact, departed member) awaits no answer."""

    sequence: int
    gossip: tuple[Member, ...]


class SwimPingRequest(Datagram, frozen=True):
    """Ping `target`, at `ip:port`, for me and pass its acknowledgement on under my `sequence`."""

    sequence: int
    target: str
    where: str
    gossip: tuple[Member, ...]


class SwimAck(Datagram, frozen=True):
    sequence: int
    gossip: tuple[Member, ...]


class SwimGossip(Datagram, frozen=True):
    """Urgent membership updates. Not answered."""

    gossip: tuple[Member, ...]


class SwimExchange(Message, frozen=True):
    """The sender's view, itself first, over the reliable stream. `reply` requests the receiver's view.

    Unless `whole`, `members` is a subset: a random sample, and the hosts near the receiver.
    """

    members: tuple[Member, ...]
    reply: bool
    whole: bool = True


class RingFind(Datagram, frozen=True):
    """Request the hosts next to ring position `key`. Answered by `RingFound` with the same `sequence`."""

    sequence: int
    key: int
    asker: Member


class RingFound(Datagram, frozen=True):
    """The sender, and known hosts at or `after` the key and `before` it: nearest first, as many as fit."""

    sequence: int
    me: Member
    after: tuple[Member, ...]
    before: tuple[Member, ...]


# --- To itself ----------------------------------------------------------------------------------


class SwimTick(Reminder, frozen=True):
    """Next step of the protocol period, expected at `due_s`. Steps: begin, help (ask others), accuse."""

    step: str
    due_s: float


class SwimSuspicionEnds(Reminder, frozen=True):
    node: str
    incarnation: int
    due_s: float


class RingHopEnds(Reminder, frozen=True):
    """The answer to the `RingFind` of this `sequence` is late."""

    sequence: int


class SwimRemovalEnds(Reminder, frozen=True):
    """The node under removal was asked `tries` times."""

    node: str
    tries: int


class SwimFarewell(Reminder, frozen=True):
    """Timer for the second and last broadcast of this host's departure."""

    asked_by: str
