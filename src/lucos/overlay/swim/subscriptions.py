"""Sends changes of membership to this node's actors, and probes the nodes that they ask for."""

from __future__ import annotations

from lucos.overlay.members import Change, Coordinate, Member, Status
from lucos.overlay.messages import Attend, MembersChanged
from lucos.overlay.ring import ring_position
from lucos.overlay.ring_lookup import Finder
from lucos.overlay.swim.beliefs import Beliefs, Parts
from lucos.overlay.vivaldi import distance_s, moved_s

# A coordinate is reported if it moved by this much, and by this fraction of its distance.
MOVED_S = 0.0005
MOVED_PART = 0.1


class Subscriptions:
    def __init__(self, parts: Parts, beliefs: Beliefs, finder: Finder) -> None:
        self._world, self._settings, self._identity, self._table, _ = parts
        self._beliefs = beliefs
        self._finder = finder
        self._attended: dict[str, tuple[str, ...]] = {}
        self._told: dict[str, Coordinate] = {}
        self._told_bounded = False

    def watch(self, watcher: str) -> None:
        self._identity.add_watcher(watcher)
        self._world.send(watcher, self._view())

    def publish(self) -> None:
        """Send pending membership changes to the subscribers, or a switch between whole and partial views."""
        switched, self._told_bounded = self._told_bounded != self._table.bounded, self._table.bounded
        changes = self._table.take_changes()
        watchers = dict.fromkeys([*self._identity.watchers, *self._attended])
        if (changes or switched) and watchers:
            message = self._view(changes)
            for watcher in watchers:
                self._world.send(watcher, message)

    def refresh(self) -> None:
        """Send the view to the watchers if coordinates have moved since the last refresh."""
        members = self._table.members
        mine = self._identity.record.coordinate
        moved = False
        for node, member in members.items():
            now, reported = member.coordinate, self._told.get(node)
            if now is None or mine is None:
                continue
            least_s = max(MOVED_S, MOVED_PART * distance_s(mine, now))
            moved = moved or reported is None or moved_s(reported, now) > least_s
        if moved:
            self._told = {n: m.coordinate for n, m in members.items() if m.coordinate is not None}
            message = self._view()
            for watcher in self._identity.watchers:
                self._world.send(watcher, message)

    def _view(self, changes: tuple[Change, ...] = ()) -> MembersChanged:
        return MembersChanged(tuple(self._table.members.values()), changes, not self._table.bounded)

    def attend(self, message: Attend, sender: str) -> None:
        """Hold and probe the nodes; those that the view does not hold are looked up."""
        self._attended.pop(sender, None)
        if message.nodes:
            self._attended[sender] = message.nodes
        mine = self._identity.record.node
        wanted = dict.fromkeys(n for nodes in self._attended.values() for n in nodes if n != mine)
        self._table.attend(list(wanted)[: self._settings.attended_max])
        for node in message.nodes:
            known = self._table.members.get(node)
            if node in self._table.attended and (known is None or not known.present):
                self._look_for(node, sender)

    def _look_for(self, node: str, sender: str) -> None:
        def found(holders: tuple[Member, ...], _: int) -> None:
            if holders and holders[0].node == node:
                self._beliefs.hear(holders[0], sampled=True)
            elif node in self._table.attended and node not in self._table.members:
                # The host was not found: report it as dead at once.
                gone = Change(node, "", Status.DEAD)
                self._world.send(sender, self._view((gone,)))

        self._finder.find(ring_position(node), found)
