"""An oracle that replaces `Membership`: it answers from the simulator's state, without gossip.

For simulations so large that pings would be most of the work. As with real membership, each host has a
bounded view: its ring successors and predecessors, its nearest hosts and a few random ones. Watchers detect a
crash after a delay drawn from measurements of full runs (`overlay.detection_time`). They also detect
restarts, and both sides detect a network partition. Coordinates come from the platform's latencies. Datagram
loss has no effect: it needs the full overlay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import islice
from random import Random

import msgspec

from lucos.actors import Actor, Message, World
from lucos.actors.simulated import Network
from lucos.model.events import EventKind
from lucos.overlay.members import Change, Member, Status
from lucos.overlay.messages import (
    Attend,
    Leave,
    LookedUp,
    Lookup,
    MembersChanged,
    Remove,
    Removed,
    Watch,
)
from lucos.overlay.ring import Ring, ring_position
from lucos.overlay.ring_lookup import HOLDERS

RING_SUCCESSORS = 24
RING_PREDECESSORS = 8
NEAREST = 32
RANDOM = 16

_NEWS = {
    Status.ALIVE: (EventKind.MEMBER_RETURNED, "is back"),
    Status.DEAD: (EventKind.MEMBER_DEAD, "was silent too long"),
    Status.LEFT: (EventKind.MEMBER_LEFT, "said goodbye"),
}

Draw = Callable[[Random], float]


class OracleNews(Message, frozen=True):
    """Tells a watcher's overlay to reread the status of `node`."""

    node: str


class OraclePlatform:
    """What all oracles of one simulation share: the members, who watches whom, and the ring.

    `members` are all nodes with their coordinates. `draw_detection_s` gives the delay after which one
    watcher learns of a crash or a cut. `tell(node, delay_s, message)` carries a message to a node's oracle.
    """

    def __init__(
        self,
        members: Mapping[str, Member],
        draw_detection_s: Draw,
        tell: Callable[[str, float, Message], None],
        seed: int,
        network: Network,
        *,
        whole: bool = False,
    ) -> None:
        self.members = members
        self._network = network
        self.random = Random(f"{seed}/oracle")
        self._draw = draw_detection_s
        self._tell = tell
        self._down: dict[str, Status] = {}
        self._cut_off: dict[str, None] = {}
        self.whole = whole
        self._views: dict[str, list[str]] = {}
        self._attended: dict[str, tuple[str, ...]] = {}
        self._order = Ring(members)
        self._ring = self._order.names
        self._rank = {name: rank for rank, name in enumerate(self._ring)}
        self._by_place = _Places(members)

    def status(self, node: str, watcher: str) -> Status:
        """The status of `node` as seen from `watcher`."""
        if node != watcher and (self._network.is_cut(node, watcher) or self._network.is_cut(watcher, node)):
            return Status.DEAD
        return self._down.get(node, Status.ALIVE)

    def holders(self, key: str, watcher: str) -> tuple[Member, ...]:
        """The hosts that a lookup of `key` by `watcher` returns."""
        ring, first = self._ring, self._rank[self._order.after(ring_position(key), 1)[0]]
        order = (ring[rank] for rank in range(first - len(ring), first))
        up = (name for name in order if self.status(name, watcher) is Status.ALIVE)
        return tuple(self.members[name] for name in islice(up, HOLDERS))

    def view_of(self, node: str) -> list[str]:
        """The nodes that `node` knows: bounded unless views are `whole`, and the same each time."""
        if node in self._views:
            return self._views[node]
        count, rank = len(self._ring), self._rank[node]
        around = range(-RING_PREDECESSORS, RING_SUCCESSORS + 1)
        view = dict.fromkeys(self._ring[(rank + step) % count] for step in around)
        view.update(dict.fromkeys(self._by_place.nearest(node, NEAREST)))
        chance = Random(f"view/{node}")
        view.update(dict.fromkeys(chance.choice(self._ring) for _ in range(RANDOM)))
        view.update(dict.fromkeys(self._ring if self.whole else ()))
        view.pop(node, None)
        return self._views.setdefault(node, list(view))

    def attend(self, watcher: str, nodes: tuple[str, ...]) -> None:
        """From now on `watcher` also learns of the deaths and returns of these nodes outside its view."""
        before = self._attended.pop(watcher, ())
        if nodes:
            self._attended[watcher] = nodes
        for node in nodes:
            if node not in before and self.status(node, watcher) is not Status.ALIVE:
                self._tell(watcher, self._draw(self.random), OracleNews(node))

    @cached_property
    def _viewers(self) -> dict[str, list[str]]:
        """For each host, the hosts that have it in their view. Never computed in runs without faults."""
        found: dict[str, list[str]] = {name: [] for name in self.members}
        for viewer in self.members:
            for node in self.view_of(viewer):
                found[node].append(viewer)
        return found

    def _watchers(self, node: str) -> list[str]:
        return self._viewers[node] + [name for name, nodes in self._attended.items() if node in nodes]

    def crashed(self, node: str) -> None:
        """Mark a host as crashed, and notify its watchers after a detection delay."""
        self._down[node] = Status.DEAD
        for watcher in self._watchers(node):
            self._tell(watcher, self._draw(self.random), OracleNews(node))

    def left(self, node: str) -> None:
        """Mark a host as having left gracefully, and notify its watchers."""
        self._down[node] = Status.LEFT
        self._report_soon(node)

    def returned(self, node: str) -> None:
        """Mark a host as up again, and notify its watchers."""
        self._down.pop(node, None)
        self._report_soon(node)

    def _report_soon(self, node: str) -> None:
        for watcher in self._watchers(node):
            self._tell(watcher, self.random.uniform(0.1, 1.0), OracleNews(node))

    def cut(self, nodes: Iterable[str]) -> None:
        """Notify both sides that `nodes` are partitioned from the other hosts."""
        self._cut_off.update(dict.fromkeys(nodes))
        self._poll_again(nodes)

    def healed(self) -> None:
        """Notify the affected hosts that all network partitions have healed."""
        nodes, self._cut_off = self._cut_off, {}
        self._poll_again(nodes)

    def _poll_again(self, nodes: Iterable[str]) -> None:
        for node in nodes:
            pairs = [(watcher, node) for watcher in self._watchers(node)]
            pairs += [(node, other) for other in (*self.view_of(node), *self._attended.get(node, ()))]
            for watcher, other in pairs:
                lost = self.status(other, watcher) is Status.DEAD
                delay_s = self._draw(self.random) if lost else self.random.uniform(0.1, 1.0)
                self._tell(watcher, delay_s, OracleNews(other))

    def absent(self, watcher: str) -> dict[str, Status]:
        """The hosts that `watcher` cannot reach, each with its status."""
        nodes = self.members if watcher in self._cut_off else {**self._down, **self._cut_off}
        found = {node: self.status(node, watcher) for node in nodes if node != watcher}
        return {node: status for node, status in found.items() if status is not Status.ALIVE}


class _Places:
    """Hosts by site. Within a site, hosts with adjacent numbers count as nearest."""

    def __init__(self, members: Mapping[str, Member]) -> None:
        self._members = members
        self._sites: dict[str, list[str]] = {}
        for name, member in members.items():
            self._sites.setdefault(member.site, []).append(name)
        self._rank = {name: i for names in self._sites.values() for i, name in enumerate(names)}

    def nearest(self, node: str, count: int) -> list[str]:
        """Up to `count` neighbours in the same site, half on each side of `node`."""
        names = self._sites[self._members[node].site]
        first = self._rank[node] - count // 2
        return [names[i % len(names)] for i in range(first, first + min(count, len(names)))]


class OracleMembership(Actor):
    """Answers `Watch` and `Attend` as `Membership` does, from the platform."""

    def __init__(self, world: World, platform: OraclePlatform) -> None:
        super().__init__(world)
        self._platform = platform
        self._watchers: dict[str, None] = {}
        self._attended: dict[str, tuple[str, ...]] = {}
        self._view = platform.view_of(world.node)
        # Start with the current statuses. `OracleNews` brings later changes.
        self._absent = platform.absent(world.node)

    @property
    def members(self) -> dict[str, Member]:
        """This node's view, itself first."""
        mine = self.world.node
        names = (mine, *self._view, *(n for a in self._attended.values() for n in a))
        known = self._platform.members
        members = {name: known[name] for name in names}
        for name in self._absent.keys() & members.keys():
            members[name] = msgspec.structs.replace(known[name], status=self._absent[name])
        return members

    def receive(self, message: Message, sender: str) -> None:
        match message:
            case Watch():
                self._watchers[sender] = None
                self.world.send(sender, self._told())
            case Attend(nodes=nodes):
                self._attend(sender, nodes)
            case Lookup(call_id=call_id, key=key):
                self.world.send(sender, LookedUp(call_id, self._platform.holders(key, self.world.node), 0))
            case OracleNews(node=node):
                self._changed(node)
            case Remove(call_id=call_id, node=node):
                gone = self._platform.status(node, self.world.node) is not Status.ALIVE
                if gone:
                    self._platform.left(node)
                self.world.send(sender, Removed(call_id, gone, "" if gone else f"{node} answers"))
            case Leave():
                self._platform.left(self.world.node)
            case _:
                pass

    def _attend(self, sender: str, nodes: tuple[str, ...]) -> None:
        here, before = self.world.node, {n for a in self._attended.values() for n in a}
        self._attended[sender] = tuple(n for n in nodes if n not in self._view and n != here)
        for node in set(self._attended[sender]) - before:
            self._absent.pop(node, None)  # no news came while it was outside the view
        self._platform.attend(here, tuple(dict.fromkeys(n for a in self._attended.values() for n in a)))

    def _changed(self, node: str) -> None:
        before, after = self._absent.get(node, Status.ALIVE), self._platform.status(node, self.world.node)
        if before is after:
            return
        if after is Status.ALIVE:
            del self._absent[node]
        else:
            self._absent[node] = after
        kind, text = _NEWS[after]
        self.world.emit(kind, node, text)
        change = (Change(node, before, after),)
        answer = self._told(change)
        for watcher in self._watchers:
            self.world.send(watcher, answer)

    def _told(self, change: tuple[Change, ...] = ()) -> MembersChanged:
        return MembersChanged(tuple(self.members.values()), change, self._platform.whole)
