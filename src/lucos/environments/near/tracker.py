"""The `NEAR` actor of each host.

Idle until the host carries traffic or reconciles a VE with a `near` rule.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from lucos.actors import Actor, Calls, Message, Reminder, World, address, perform
from lucos.common.recent import put_recent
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
    PortUse,
    RoundTripsFound,
    SiteUsers,
    UsersFound,
    UsersSeen,
)
from lucos.model import VirtualEnvironment
from lucos.model.vm.near import Range, range_in
from lucos.networks.traffic import NEAR, REPORT_S, Flow, TrafficReport
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, LookedUp, Lookup, MembersChanged, Watch
from lucos.registry.client import TIMEOUT_S

WEIGH_S = 2 * REPORT_S

PEERS_MAX, REMEMBERED_S = 4096, 86_400.0
# A download has many packets, and nobody waits for each.
TRIPS_PER_S_MAX = 10.0
# Weight of a new round trip that is longer than the known one. Queues only ever add to it.
RISE = 0.25
ROUTE_S = 30.0


class _Weigh(Reminder, frozen=True):
    pass


# Processes a host's traffic reports: stores round-trip times, and reports usage to each VE's follower.
class Observer:
    def __init__(self, world: World, calls: Calls) -> None:
        self._world = world
        self._calls = calls
        self._peers: dict[str, tuple[Range, float, float]] = {}  # round trip, and when; the oldest first
        self._routes: dict[str, tuple[str, float]] = {}  # VE -> its follower's host or "", until when

    def take(self, report: TrafficReport, me: Member) -> None:
        now_s = self._world.now_s()
        self._routes = {ve: route for ve, route in self._routes.items() if route[1] > now_s}
        flows: dict[str, dict[int, list[Flow]]] = {}
        for flow in report.flows:
            self._remember(flow, now_s)
            if flow.port and flow.packets:
                flows.setdefault(flow.ve, {}).setdefault(flow.port, []).append(flow)
        for ve, by_port in flows.items():
            uses = tuple(self._use(port, same, report.span_s) for port, same in by_port.items())
            perform(self._tell(UsersSeen(ve, me, report.span_s, uses)))

    def mute(self, ve: str) -> None:
        self._routes[ve] = "", self._world.now_s() + ROUTE_S

    def rtt_s(self, addresses: Sequence[str]) -> dict[str, float]:
        """The shortest round trip to each address or range that this host knows one for."""
        since_s, found = self._world.now_s() - REMEMBERED_S, {}
        recent = [(peer, rtt_s) for peer, rtt_s, at_s in self._peers.values() if at_s > since_s]
        for each in addresses:
            asked = range_in(each)
            if known_s := [rtt_s for peer, rtt_s in recent if asked and asked.overlaps(peer)]:
                found[each] = min(known_s)
        return found

    def _remember(self, flow: Flow, now_s: float) -> None:
        known = self._peers.pop(flow.peer, None)
        if known:
            peer, rtt_s, _ = known
            rtt_s = min(flow.rtt_s, rtt_s + RISE * (flow.rtt_s - rtt_s)) if flow.rtt_s else rtt_s
            self._peers[flow.peer] = peer, rtt_s, now_s
        elif flow.rtt_s and (new := range_in(flow.peer)):
            put_recent(self._peers, flow.peer, (new, flow.rtt_s, now_s), PEERS_MAX)

    def _use(self, port: int, flows: Sequence[Flow], span_s: float) -> PortUse:
        trips = timed = timed_s = 0.0
        for flow in flows:
            count = min(flow.packets, max(flow.connections, 1) * TRIPS_PER_S_MAX * span_s)
            trips += count
            if known := self._peers.get(flow.peer):
                timed, timed_s = timed + count, timed_s + count * known[1]
        return PortUse(port, trips, timed_s / timed if timed else 0.0)

    async def _tell(self, seen: UsersSeen) -> None:
        if seen.ve not in self._routes:
            self.mute(seen.ve)
            found: LookedUp | None = await self._calls.reply(
                MEMBERSHIP, partial(Lookup, key=seen.ve), TIMEOUT_S
            )
            if not (found and found.holders):
                return
            self._routes[seen.ve] = found.holders[0].node, self._world.now_s() + ROUTE_S
        if follower := self._routes[seen.ve][0]:
            self._world.send(address(follower, NEAR), seen)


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
