"""Busy disks get the time of the disk service in proportion to their shares: weighted fair queueing.

Time is shared, not requests: then a guest with slow requests cannot hold others to its own pace. Nothing is
counted while all disks in use have the same shares.
"""

from __future__ import annotations

from collections import Counter
from threading import Lock
from time import perf_counter, sleep

from lucos.model.vm.limits import USUAL_SHARES

CONTEST_S = 0.05
"""How long time is counted after requests for disks with different shares followed each other."""
CREDIT_S = 0.25
"""The most time that an idle disk saves up."""
PAUSE_S = 0.0005
"""Polling interval of waiting requests."""
LINGER_S = 0.1
"""Limit on how long a disk counts as busy after its requests.

It lingers for as long as it was served, so that other disks do not slip into each gap.
"""
WAIT_MAX_S = 1.0
"""Limit on a request's wait, so that a guest with few shares does not time out."""


class Shares:
    """The I/O shares of one server's disks, by name. Thread-safe."""

    def __init__(self) -> None:
        self._shares: dict[str, int] = {}
        self._last = USUAL_SHARES
        self._until_s = self._counted_s = 0.0
        self._lock = Lock()
        self._served: Counter[str] = Counter()
        self._busy_s: dict[str, float] = {}  # how long each busy disk would linger
        self._used_s: dict[str, float] = {}  # for each share
        self._level_s = 0.0  # what the busy disk that is furthest behind has used
        self._waiting = 0

    def set(self, shares: dict[str, int]) -> None:
        """Set the shares by disk. Unlisted disks get the default."""
        with self._lock:
            self._shares = shares
            self._used_s = {
                d: used_s for d, used_s in self._used_s.items() if used_s > self._level_s or d in self._busy_s
            }

    @property
    def are_set(self) -> bool:
        return bool(self._shares)

    @property
    def unasked_s(self) -> float:
        """How long a disk may be served without `begin`, after that has returned False."""
        return CONTEST_S / 5 if self._shares else WAIT_MAX_S

    def begin(self, disk: str) -> bool:
        """Wait for the disk's turn. If this returns True, `end` must follow."""
        if not self._shares:
            return False
        shares = self._shares.get(disk, USUAL_SHARES)
        if shares != self._last:
            self._last, self._until_s = shares, perf_counter() + CONTEST_S
        elif not (self._served or self._waiting) and perf_counter() > self._until_s:
            return False
        with self._lock:
            self._waiting += 1
        latest_s = perf_counter() + WAIT_MAX_S
        while not self._admit(disk, shares, latest_s):
            sleep(PAUSE_S * self._waiting)
        return True

    def end(self, disk: str) -> None:
        with self._lock:
            self._count()
            self._served[disk] -= 1
            if not self._served[disk]:
                del self._served[disk]

    def _admit(self, disk: str, shares: int, latest_s: float) -> bool:
        with self._lock:
            self._count()
            used_s = self._used_s[disk] = max(self._used_s.get(disk, 0.0), self._level_s - CREDIT_S / shares)
            if self._counted_s < latest_s and any(self._used_s[other] < used_s for other in self._busy_s):
                if disk not in self._served:
                    self._busy_s.pop(disk, None)
                return False
            self._waiting -= 1
            self._served[disk] += 1
            self._busy_s.setdefault(disk, 0.0)
            return True

    def _count(self) -> None:
        """Divide the time since the last count among the busy disks."""
        before_s, self._counted_s = self._counted_s, perf_counter()
        passed_s = self._counted_s - before_s
        self._busy_s = busy_s = {
            disk: min(left_s + passed_s, LINGER_S) if disk in self._served else left_s - passed_s
            for disk, left_s in self._busy_s.items()
            if disk in self._served or left_s > passed_s
        }
        for disk in busy_s:
            self._used_s[disk] += passed_s / len(busy_s) / self._shares.get(disk, USUAL_SHARES)
        self._level_s = max(self._level_s, min((self._used_s[disk] for disk in busy_s), default=0.0))
