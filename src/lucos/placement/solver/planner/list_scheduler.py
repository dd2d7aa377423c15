"""List scheduling: each step starts as soon as its dependencies have ended and its capacity is free.

The scheduler is event-driven. A blocked step queues on the first pool that lacks capacity, and is retried
only when that pool gains some. So the cost depends on the waiting steps, not on all steps.
"""

from __future__ import annotations

from heapq import heappop, heappush

import msgspec

from lucos.placement.solver.planner.actions import Work
from lucos.placement.solver.planner.network import Wires

NEVER = -1


class Times(msgspec.Struct, eq=False):
    """When each step starts and ends (ticks; NEVER when it does not), and the bandwidth it takes (bit/s)."""

    start: list[int]
    end: list[int]
    rate: list[int]

    def missing(self, work: Work) -> list[int]:
        """The steps that never start, start too late or end too late."""
        horizon = work.arrays.horizon
        return [
            i
            for i, step in enumerate(work.steps)
            if not step.ongoing
            and (
                self.start[i] == NEVER
                or self.end[i] > (horizon if step.deadline is None else min(step.deadline, horizon))
                or (step.latest is not None and self.start[i] > step.latest)
            )
        ]


def drop_ample_pools(work: Work) -> None:
    """Drop the pools that can hold all arrivals without any departure. No step waits for them."""
    asked: dict[int, int] = {}
    for step in work.steps:
        for pool, amount in step.takes:
            asked[pool] = asked.get(pool, 0) + amount
    tight = {pool for pool, amount in asked.items() if amount > work.free[pool]}
    for step in work.steps:
        step.takes = [(pool, amount) for pool, amount in step.takes if pool in tight]
        step.gives = [(pool, amount) for pool, amount in step.gives if pool in tight]


def dependent_steps(work: Work) -> list[int]:
    """The steps whose times depend on others; all others start as early as they can."""
    waited = {before for step in work.steps for before in step.after}
    grouped = {i for members in work.together for i in members}
    return [
        i
        for i, step in enumerate(work.steps)
        if step.takes or step.gives or step.after or step.path or i in waited or i in grouped
    ]


def least_sum_of_ends(work: Work) -> int:
    """A lower bound on the sum of end times in ticks, after `drop_ample_pools`. O(takes log takes).

    Each step waits for its predecessors. Of the steps that enter a pool, the smallest that fit start at once,
    and the rest wait for the first departure. Only one pool per host is counted, so the waits add up.
    """
    earliest = [0] * len(work.steps)
    for i, step in enumerate(work.steps):
        earliest[i] = max((work.steps[b].ticks for b in step.after), default=0)
    resources, nodes = len(work.arrays.resources), len(work.arrays.nodes)
    entering: dict[int, dict[int, list[tuple[int, int]]]] = {}
    first: dict[int, int] = {}
    for i, step in enumerate(work.steps):
        for pool, amount in step.takes:
            if pool < resources * nodes and not earliest[i]:
                entering.setdefault(pool // resources, {}).setdefault(pool, []).append((amount, i))
        for pool, _ in step.gives:
            first[pool] = min(first.get(pool, step.ticks), step.ticks)
    total = sum(at + step.ticks for at, step in zip(earliest, work.steps, strict=True) if not step.ongoing)
    for pools in entering.values():
        waits = [0]
        for pool, takers in pools.items():
            available, late = work.free[pool], 0
            for amount, _ in sorted(takers):
                available -= amount
                late += available < 0
            waits.append(late * first.get(pool, 0))
        total += max(waits)
    return total


def list_schedule(work: Work, wires: Wires | None = None, first: frozenset[int] = frozenset()) -> Times:
    """Schedule the steps, with priority for the steps in `first`. Deadlocked steps never start.

    O((steps + waits) log steps).
    """
    return _Run(work, wires, first).times()


class _Run:
    def __init__(self, work: Work, wires: Wires | None, first: frozenset[int]) -> None:
        self.work, self.steps, self.wires = work, work.steps, wires
        self.free = list(work.free)
        count = len(self.steps)
        self.start, self.end, self.rate = [NEVER] * count, [NEVER] * count, [0] * count
        self.waits = [len(step.after) for step in self.steps]
        self.followers: dict[int, list[int]] = {}
        for i, step in enumerate(self.steps):
            for before in step.after:
                self.followers.setdefault(before, []).append(i)
        self.group = {i: members for members in work.together for i in members}
        self.queues: dict[int, list[tuple[int, int]]] = {}
        self.events: list[tuple[int, int]] = []
        self.rank = self._ranks(first)

    def _ranks(self, first: frozenset[int]) -> list[int]:
        """Priorities: steps with time limits, then steps that unblock others, then small, short steps."""

        def key(i: int) -> tuple[bool, bool, bool, float, int, int]:
            step = self.steps[i]
            bound = step.latest is not None or step.deadline is not None
            helps = bool(step.gives) or i in self.followers
            share = sum(amount / (self.free[pool] + amount) for pool, amount in step.takes)
            return (i not in first, not bound, not helps, share, step.ticks, i)

        rank = [0] * len(self.steps)
        for position, i in enumerate(sorted(range(len(self.steps)), key=key)):
            rank[i] = position
        return rank

    def times(self) -> Times:
        fresh: list[int] = []
        for i, step in enumerate(self.steps):
            if step.ongoing:
                if step.path and self.wires is not None:
                    self.rate[i] = self.wires.kept(step)
                self._begin(i, 0)
            elif not self.waits[i]:
                fresh.append(i)
        self._start_what_fits(fresh, set(), 0)
        while self.events:
            now = self.events[0][0]
            fresh, given = [], set[int]()
            while self.events and self.events[0][0] == now:
                _, i = heappop(self.events)
                self._end(i, fresh, given)
            self._start_what_fits(fresh, given, now)
        return Times(self.start, self.end, self.rate)

    def _end(self, i: int, fresh: list[int], given: set[int]) -> None:
        """Finish a step: release its capacity, and add the followers that it unblocks to `fresh`."""
        step = self.steps[i]
        for pool, amount in step.gives:
            self.free[pool] += amount
            given.add(pool)
        for pool in step.path:
            self.free[pool] += self.rate[i]
            given.add(pool)
        for other in self.followers.get(i, []):
            self.waits[other] -= 1
            if not self.waits[other]:
                fresh.append(other)

    def _start_what_fits(self, fresh: list[int], given: set[int], now: int) -> None:
        for i in sorted(fresh, key=self.rank.__getitem__):
            self._try(i, now)
        for pool in sorted(given):
            queue = self.queues.pop(pool, [])
            while queue and self.free[pool] > 0:
                self._try(heappop(queue)[1], now)
            for entry in queue:
                heappush(self.queues.setdefault(pool, []), entry)

    def _try(self, i: int, now: int) -> None:
        """Start the step and its synchronised steps, or queue it on the first pool that lacks capacity."""
        members = self.group.get(i, [i])
        if any(self.waits[m] or self.start[m] != NEVER for m in members):
            return
        missing = self._lacking(members)
        if missing is not None:
            heappush(self.queues.setdefault(missing, []), (self.rank[i], i))
            return
        for member in members:
            self._begin(member, now)

    def _lacking(self, members: list[int]) -> int | None:
        """The first pool that lacks capacity for these steps. If all fit, set bandwidths and return None."""
        asked: dict[int, int] = {}
        for i in members:
            for pool, amount in self.steps[i].takes:
                asked[pool] = asked.get(pool, 0) + amount
        for pool, amount in asked.items():
            if amount > self.free[pool]:
                return pool
        for i in members:
            step = self.steps[i]
            if not step.path or self.wires is None:
                continue
            sharing = {pool: sum(pool in self.steps[m].path for m in members) for pool in step.path}
            narrow = min(step.path, key=lambda pool: self.free[pool] // sharing[pool])
            rate = self.free[narrow] // sharing[narrow]
            if not self.wires.useful(step, rate, sharing[narrow]):
                return narrow
            self.rate[i] = rate
        return None

    def _begin(self, i: int, now: int) -> None:
        step = self.steps[i]
        for pool, amount in step.takes:
            self.free[pool] -= amount
        for pool in step.path:
            self.free[pool] -= self.rate[i]
        ticks = step.ticks
        if step.path and self.wires is not None:
            ticks = self.wires.ticks(step, self.rate[i])
        self.start[i], self.end[i] = now, now + ticks
        heappush(self.events, (self.end[i], i))
