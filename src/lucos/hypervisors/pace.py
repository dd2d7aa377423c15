"""Decides whether a live migration makes progress. Pure: the caller passes in all data, even the time."""

from __future__ import annotations

from math import inf

import msgspec

from lucos.errors import OperationFailed
from lucos.model.moving import COPIES_MAX

STALLED_S = 30.0
"""A migration that sends nothing for this long has failed."""
BEGINNING_S = 120.0
"""The limit before the first memory is sent. It is longer, as QEMU has to start at the destination."""
ROUNDS_MIN = 3
HOPE_S = 10.0
"""After `ROUNDS_MIN` rounds a guest switches to post-copy, unless the end is within `HOPE_S`."""


class MigrationProgress(msgspec.Struct, frozen=True):
    """The state of a running migration: remaining memory, speed and round.

    `sent_mib` includes memory that was sent again. `dirty_mibps` is the guest's write rate.
    """

    elapsed_s: float
    memory_total_mib: float
    memory_remaining_mib: float
    rate_mibps: float
    rounds: int
    sent_mib: float = 0.0
    dirty_mibps: float = 0.0

    @property
    def done_pct(self) -> float:
        """How much of the memory is the same at both ends now; it can fall."""
        return 100.0 * (1.0 - self.memory_remaining_mib / self.memory_total_mib)

    @property
    def left_s(self) -> float | None:
        """The estimated time left. None while the guest writes almost as fast as its memory is sent."""
        gained_mibps = self.rate_mibps - self.dirty_mibps
        return self.memory_remaining_mib / gained_mibps if gained_mibps > self.rate_mibps / 4 else None

    @property
    def wants_post_copy(self) -> bool:
        """Whether sending all of the memory first takes too long."""
        return self.rounds >= ROUNDS_MIN and (self.left_s is None or self.left_s > HOPE_S)


class Pace:
    """Checks one migration about once a second. `limit_s` is its time limit (0: none while it moves)."""

    def __init__(self, now_s: float, limit_s: float = 0.0) -> None:
        self._until_s = now_s + limit_s if limit_s else inf
        self._limit_s = limit_s
        self._moved_s = now_s
        self._last: MigrationProgress | None = None

    def look(self, now_s: float, progress: MigrationProgress | None) -> None:
        """Raise `OperationFailed` if the migration will not end. `progress` is None before any is sent."""
        if now_s >= self._until_s:
            raise OperationFailed(f"not done within {self._limit_s:g} s")
        last, self._last = self._last, progress
        if progress is not None and (last is None or _amounts(progress) != _amounts(last)):
            self._moved_s = now_s
        silent_s = STALLED_S if progress else BEGINNING_S
        if now_s - self._moved_s > silent_s:
            raise OperationFailed(f"no memory got through for {silent_s:g} s")
        if progress and progress.sent_mib > COPIES_MAX * progress.memory_total_mib:
            raise OperationFailed(
                f"the guest writes {progress.dirty_mibps:.0f} MiB/s to its memory,"
                f" and {progress.rate_mibps:.0f} MiB/s get through",
                hint="raise [hypervisor] bandwidth_mibps, or allow post_copy on both hosts",
            )

    @property
    def wants_post_copy(self) -> bool:
        return self._last is not None and self._last.wants_post_copy


def _amounts(progress: MigrationProgress) -> tuple[float, float, int]:
    return progress.sent_mib, progress.memory_remaining_mib, progress.rounds
