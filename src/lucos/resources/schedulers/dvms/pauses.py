"""When a node may ask others for help again: that costs them time, after a failure mostly for nothing."""

from __future__ import annotations

from lucos.actors import World
from lucos.resources.schedulers.dvms.messages import Dissolve, Purpose
from lucos.resources.schedulers.dvms.settings import DvmsSettings

_GIVES_WAY_MAX = 16


class Pauses:
    def __init__(self, world: World, settings: DvmsSettings) -> None:
        self._world = world
        self._settings = settings
        self._not_before_s = 0.0
        self._settled_s = 0.0
        self._failures = 0
        self._gave_way = 0

    def left_s(self, *, measured: bool = False) -> float:
        """How long until the node may ask; with `measured` for a load that it has just measured."""
        not_before_s = max(self._not_before_s, self._settled_s if measured else 0.0)
        return max(not_before_s - self._world.now_s(), 0.0)

    def relieved(self) -> None:
        self._failures = 0

    def settle(self) -> None:
        """The loads have just changed: let the monitors look again before the next attempt."""
        self._settled_s = self._world.now_s() + self._settings.cooldown_s

    def after_own(self, how: Dissolve, members: int) -> None:
        """The partition that this node began, of so many members, has ended."""
        settings, now_s = self._settings, self._world.now_s()
        self._gave_way = 0
        if how.purpose is Purpose.EMPTY:
            # It serves nobody at once: patience keeps it out of the way.
            self._not_before_s = now_s + settings.empty_backoff_s * (0.5 + self._world.random.random())
            return
        if how.solved:
            self._failures = 0
            return
        self._failures += 1
        wait_s = max(settings.backoff_s * 2.0 ** (self._failures - 1), self._least_s(members))
        wait_s = min(wait_s, settings.backoff_max_s) * (0.5 + self._world.random.random())
        data = {"next_attempt_s": wait_s, "nowhere": how.nowhere}
        self._world.emit("violation.unresolved", self._world.node, how.outcome, **data)
        self._not_before_s = now_s + wait_s

    def after_search(self, members: int) -> None:
        """Another node's partition has just looked for room on so many hosts, for this node's VMs too."""
        wait_s = min(self._least_s(members), self._settings.backoff_max_s)
        self._settled_s = max(self._settled_s, self._world.now_s() + wait_s)

    def after_crowd(self, *, violated: bool) -> None:
        """Many hosts nearby are searching for room. An overloaded node gives way only so often in a row."""
        self._gave_way = self._gave_way + 1 if violated else 0
        if self._gave_way <= _GIVES_WAY_MAX:
            self.after_search(self._settings.members_max)

    def after_full(self, how: Dissolve, members: int, *, violated: bool) -> None:
        """The partition of another had no room, be this node `violated` or not."""
        now_s, longest_s = self._world.now_s(), self._settings.backoff_max_s
        if not violated:
            # Nor has it room for what this node may soon have too much of.
            self.after_search(members)
            return
        # It would have relieved this node, too: the other one tries again for both.
        wait_s = longest_s * (1.0 + self._world.random.random())
        paused, self._not_before_s = now_s < self._not_before_s, now_s + wait_s
        if not paused:
            self._world.emit("violation.unresolved", self._world.node, how.outcome, next_attempt_s=wait_s)

    def _least_s(self, members: int) -> float:
        """The more members, the more a try costs, and the slower their sums change."""
        return self._settings.backoff_member_s * members
