"""The `NEAR` actor of each host.

Idle until the host carries traffic or reconciles a VE with a `near` rule.
"""

from __future__ import annotations

from lucos.actors import Actor, Message, Reminder, World, perform
from lucos.environments.context import TrackerContext
from lucos.environments.near.distances import Sites
from lucos.environments.near.follower import Follower
from lucos.environments.near.messages import (
    ExplainNear,
    FindRoundTrips,
    FindUsers,
    FollowVes,
    NearExplained,
    NotFollowed,
    RoundTripsFound,
    SiteUsers,
    UsersFound,
    UsersSeen,
)
from lucos.environments.near.observer import Observer
from lucos.model import VirtualEnvironment
from lucos.networks.traffic import REPORT_S, TrafficReport
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch

WEIGH_S = 2 * REPORT_S


class _Weigh(Reminder, frozen=True):
    pass


class NearTracker(Actor):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._ctx = TrackerContext(world)
        self._observer = Observer(world, self._ctx.calls)
        self._followers: dict[str, Follower] = {}
        self._me: Member | None = None
        self._view: Sites | None = None
        self._watching = self._weighing = False

    def receive(self, message: Message, sender: str) -> None:
        # A question from this very actor has the id of an open call, and is not its answer.
        if not isinstance(message, FindRoundTrips) and self._ctx.calls.settle(message):
            return
        match message:
            case MembersChanged():
                self._ctx.members_changed(message)
                self._me, self._view = message.members[0], None
            case TrafficReport() if self._me:
                self._observer.take(message, self._me)
            case TrafficReport():
                self._watch()
            case NotFollowed(ve=ve):
                self._observer.mute(ve)
            case FindRoundTrips(call_id=call_id, addresses=addresses):
                self.world.send(sender, RoundTripsFound(call_id, self._observer.rtt_s(addresses)))
            case FollowVes(ves=ves):
                self._follow(ves)
            case UsersSeen(ve=ve) if ve in self._followers:
                self._followers[ve].take(message)
            case UsersSeen(ve=ve):
                self.world.send(sender, NotFollowed(ve))
            case ExplainNear(call_id=call_id, ve=ve):
                follower = self._followers.get(ve)
                self.world.send(sender, NearExplained(call_id, follower.explain() if follower else None))
            case FindUsers():
                perform(self._find_users(message, sender))
            case _Weigh():
                self._weigh()
            case _:
                pass

    async def _find_users(self, request: FindUsers, sender: str) -> None:
        follower = self._followers.get(request.ve)
        users = await follower.own_users(request.addresses) if follower else SiteUsers()
        self.world.send(sender, UsersFound(request.call_id, users))

    def _watch(self) -> None:
        if not self._watching:
            self._watching = True
            self.world.send(MEMBERSHIP, Watch())

    def _follow(self, ves: tuple[VirtualEnvironment, ...]) -> None:
        before, self._followers = self._followers, {}
        for ve in ves:
            self._followers[ve.name] = before.pop(ve.name) if ve.name in before else Follower(self._ctx, ve)
            self._followers[ve.name].describe(ve)
        for follower in before.values():
            follower.end()
        self._watch()
        if not self._weighing:
            self._weighing = True
            self.world.after(REPORT_S / 2, _Weigh())

    def _weigh(self) -> None:
        self._weighing = bool(self._followers)
        if self._weighing:
            self.world.after(WEIGH_S, _Weigh())
        self._view = self._view or Sites(self._ctx.members)
        for follower in self._followers.values():
            follower.weigh(WEIGH_S, self._view)
            perform(follower.act())
