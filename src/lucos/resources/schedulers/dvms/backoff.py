"""Backoff before a host starts a partition. Each costs other hosts time, and retries mostly fail."""

from __future__ import annotations

from lucos.actors import World
from lucos.model.events import EventKind
from lucos.resources.messages import HANDOVER, SiteFull
from lucos.resources.schedulers.dvms.messages import Dissolve, Purpose
from lucos.resources.schedulers.dvms.settings import DvmsSettings

_GIVES_WAY_MAX = 16
_SITE_FULL_FAILURES = 3


class Backoff:
    def __init__(self, world: World, settings: DvmsSettings) -> None:
        self._world = world
        self._settings = settings
        self._not_before_s = 0.0
        self._settled_s = 0.0
        self._failures = 0
        self._gave_way = 0

    def left_s(self, *, measured: bool = False) -> float:
        """The wait before the next partition. A `measured` violation also waits for loads to settle."""
        not_before_s = max(self._not_before_s, self._settled_s if measured else 0.0)
        return max(not_before_s - self._world.now_s(), 0.0)

    def relieved(self) -> None:
        self._failures = 0

    def settle(self) -> None:
        """The loads have just changed: let the monitors look again before the next attempt."""
        self._settled_s = self._world.now_s() + self._settings.cooldown_s

    def after_own(self, how: Dissolve, members: int) -> None:
        """Set the backoff after the end of a partition that this host initiated."""
        settings, now_s = self._settings, self._world.now_s()
        self._gave_way = 0
        if how.purpose is Purpose.EMPTY:
            # Emptying is not urgent, so a long backoff leaves the hosts free for overloads.
            self._not_before_s = now_s + settings.empty_backoff_s * (0.5 + self._world.random.random())
            return
        if how.solved:
            self._failures = 0
            return
        self._failures += 1
        wait_s = max(settings.backoff_s * 2.0 ** (self._failures - 1), self._least_s(members))
        wait_s = min(wait_s, settings.backoff_max_s) * (0.5 + self._world.random.random())
        data = {"next_attempt_s": wait_s, "nowhere": how.nowhere, "no_drain": how.no_drain}
        self._world.emit(EventKind.VIOLATION_UNRESOLVED, self._world.node, how.outcome, **data)
        if self._failures >= _SITE_FULL_FAILURES:
            self._world.send(HANDOVER, SiteFull())
        self._not_before_s = now_s + wait_s

    def after_search(self, members: int) -> None:
        """Wait after another host's partition has searched `members` hosts for capacity."""
        wait_s = min(self._least_s(members), self._settings.backoff_max_s)
        self._settled_s = max(self._settled_s, self._world.now_s() + wait_s)

    def after_crowd(self, *, violated: bool) -> None:
        """Wait while many nearby hosts search for capacity, but not too often in a row if overloaded."""
        self._gave_way = self._gave_way + 1 if violated else 0
        if self._gave_way <= _GIVES_WAY_MAX:
            self.after_search(self._settings.members_max)

    def after_full(self, how: Dissolve, members: int, *, violated: bool) -> None:
        """Wait after another host's partition found no capacity. `violated`: this host is overloaded too."""
        now_s, longest_s = self._world.now_s(), self._settings.backoff_max_s
        if not violated:
            # A search of its own would find no capacity either.
            self.after_search(members)
            return
        # That partition would have relieved this host too, so its initiator retries for both.
        wait_s = longest_s * (1.0 + self._world.random.random())
        paused, self._not_before_s = now_s < self._not_before_s, now_s + wait_s
        if not paused:
            self._world.emit(
                EventKind.VIOLATION_UNRESOLVED, self._world.node, how.outcome, next_attempt_s=wait_s
            )

    def _least_s(self, members: int) -> float:
        """The backoff grows with the members: a try costs more, and their total load changes slower."""
        return self._settings.backoff_member_s * members
