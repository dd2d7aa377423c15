"""Decides whether a migration or another long action makes progress. Pure: the caller passes in the time."""

from __future__ import annotations

from math import inf

import msgspec

from lucos.common.errors import OperationFailed
from lucos.common.plain import amount, lasted
from lucos.model import VmSpec
from lucos.model.migration_cost import COPIES_MAX, DOWNTIME_MAX_MS, DOWNTIME_MS, SLOWEST_MIBPS

STALLED_S = 30.0
"""A migration that sends nothing for this long has failed, unless it `can_wait`."""
SETUP_TIMEOUT_S = 120.0
"""The limit before the first memory is sent. It is longer, as QEMU has to start at the destination."""
ROUNDS_MIN = 3
NEARLY_DONE_S = 10.0
"""After `ROUNDS_MIN` rounds a guest switches to post-copy, unless the end is within `NEARLY_DONE_S`."""
STANDSTILL_S = 300.0
"""Any other action has stalled after this long without progress. Guests wait equally long for disk I/O."""
NOTICE_S = 10.0
"""Progress texts mention a standstill of this length."""
_TOO_BUSY = "raise its downtime_max_ms or [hypervisor] bandwidth_mibps, or allow post_copy on both hosts"


def unmetered_timeout_s(memory_mib: float) -> float:
    """The timeout of a step without a progress counter.

    It adds the time that the slowest drive needs for the guest's memory.
    """
    return STANDSTILL_S + memory_mib / SLOWEST_MIBPS


def report_pause_s(elapsed_s: float) -> float:
    """The time until the next report on an action. It stays far below every timeout of callers."""
    return min(max(elapsed_s / 20, 1.0), 5.0)


class Step(msgspec.Struct, frozen=True):
    """The current step of an action. `done_mib` is None without a progress counter; `total_mib` may be 0.

    `obstacle` says why the step stands still, if that is known.
    """

    name: str
    done_mib: float | None = None
    total_mib: float = 0.0
    obstacle: str = ""

    @property
    def counted(self) -> bool:
        """Whether progress is measurable. It is not during the final flush, after the last byte."""
        return self.done_mib is not None and not 0 < self.total_mib <= self.done_mib


class StallDetector:
    """Detects a stall in one action on a VM that has `memory_mib`."""

    def __init__(self, now_s: float, memory_mib: float) -> None:
        self._unmetered_timeout_s = unmetered_timeout_s(memory_mib)
        self._last = self._first = Step("")
        self._moved_s = self._first_s = now_s

    def poll(self, now_s: float, step: Step) -> str:
        """The progress in words. Raises `OperationFailed` if the action has stalled."""
        obstacle, step = step.obstacle, msgspec.structs.replace(step, obstacle="")
        if obstacle or (step.name, step.total_mib) != (self._first.name, self._first.total_mib):
            self._first, self._first_s = step, now_s
        if step != self._last:
            self._last, self._moved_s = step, now_s
        text, still_s = step.name, now_s - self._moved_s
        if step.counted and step.total_mib and step.done_mib is not None:
            size = amount(step.total_mib * 2**20) if step.total_mib >= 1024 else f"{step.total_mib:.0f} MiB"
            text += f": {int(100 * step.done_mib / step.total_mib)} % of {size}"
            if (gained_mib := step.done_mib - (self._first.done_mib or 0.0)) > 0 and still_s < NOTICE_S:
                rate_mibps = gained_mib / (now_s - self._first_s)
                text += f", {_rate(rate_mibps)}, {lasted((step.total_mib - step.done_mib) / rate_mibps)} left"
        if still_s > (limit_s := STANDSTILL_S if step.counted else self._unmetered_timeout_s):
            why = f"no progress for {limit_s:.0f} s ({text})"
            if obstacle:
                raise OperationFailed(f"{why}: {obstacle}", hint="luc doctor --all checks all hosts")
            raise OperationFailed(why, hint="luc doctor checks this host's disks and the store")
        if obstacle:
            return f"waiting: {obstacle} ({text})"
        return f"{text}, no progress for {lasted(still_s)}" if step.counted and still_s >= NOTICE_S else text


def _rate(mibps: float) -> str:
    return f"{mibps:.0f} MiB/s" if mibps >= 10 else f"{round(mibps, 3):.2g} MiB/s"


def shutting_down(left_s: float, then: str) -> Step:
    """The step of a guest that has `left_s` to shut down."""
    return Step(f"shutting down; {then} in {max(left_s, 0.0):.0f} s")


def power_cut(after_s: float | None) -> str:
    """The note for a forced power-off after `after_s`. None means that `luc kill` cut the wait short."""
    why = "luc kill did not wait for it" if after_s is None else f"it had not shut down after {after_s:g} s"
    return f"its power was cut: {why}"


class MigrationProgress(msgspec.Struct, frozen=True):
    """The state of a running migration: remaining memory, speed and round.

    `sent_mib` includes memory that was sent again. `dirty_mibps` is the guest's write rate.
    `can_wait`: the guest is known not to be paused for the switchover, so an outage does not harm it.
    """

    elapsed_s: float
    memory_total_mib: float
    memory_remaining_mib: float
    rate_mibps: float
    rounds: int
    sent_mib: float = 0.0
    dirty_mibps: float = 0.0
    can_wait: bool = False

    def __str__(self) -> str:
        # QEMU's rate is that of the last 100 ms, which buffers and compression inflate.
        mean_mibps = self.sent_mib / self.elapsed_s if self.elapsed_s else 0.0
        rate_mibps = self.rate_mibps and (mean_mibps or self.rate_mibps)
        text = f"{self.done_pct:.0f} %, {_rate(rate_mibps)}"
        if self.left_s is not None:  # what the guest writes meanwhile is known only after the pass
            return f"{text}, pass {self.rounds or 1} ends in {lasted(self.memory_remaining_mib / rate_mibps)}"
        # The rate is 0 before its first measurement, and while the link stalls.
        return f"{text}, slowing the guest down, which writes too fast" if self.rate_mibps > 0 else text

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
        return self.rounds >= ROUNDS_MIN and (self.left_s is None or self.left_s > NEARLY_DONE_S)


class Downtime:
    """The pause that a migration permits. It doubles in each round in which the guest writes too fast."""

    def __init__(self, spec: VmSpec, default_max_ms: float = DOWNTIME_MAX_MS) -> None:
        self._max_ms = spec.downtime_max_ms or default_max_ms
        self._round = 1
        self.permitted_ms = min(DOWNTIME_MS, self._max_ms)

    def follow(self, progress: MigrationProgress) -> None:
        if progress.rounds > self._round and progress.rate_mibps and progress.left_s is None:
            self._round = progress.rounds
            self.permitted_ms = min(2 * self.permitted_ms, self._max_ms)


class Pace:
    """Checks one migration for stalls about once a second. `limit_s` is its overall timeout (0: none)."""

    def __init__(self, now_s: float, limit_s: float = 0.0, too_busy_hint: str = "") -> None:
        self._hint = too_busy_hint or _TOO_BUSY
        self._until_s = now_s + limit_s if limit_s else inf
        self._limit_s = limit_s
        self._moved_s = now_s
        self._last: MigrationProgress | None = None

    def poll(self, now_s: float, progress: MigrationProgress | None) -> None:
        """Raise `OperationFailed` if the migration will not end. `progress` is None before any is sent."""
        if now_s >= self._until_s:
            raise OperationFailed(f"not done within {self._limit_s:g} s")
        last, self._last = self._last, progress
        if progress is not None and (last is None or _amounts(progress) != _amounts(last)):
            self._moved_s = now_s
        silent_s = (STANDSTILL_S if progress.can_wait else STALLED_S) if progress else SETUP_TIMEOUT_S
        if now_s - self._moved_s > silent_s:
            raise OperationFailed(f"no memory got through for {silent_s:g} s")
        if progress and progress.sent_mib > COPIES_MAX * progress.memory_total_mib:
            raise OperationFailed(
                f"the guest writes {_rate(progress.dirty_mibps)} to its memory,"
                f" and {_rate(progress.rate_mibps)} get through",
                hint=self._hint,
            )

    def step(self, now_s: float, progress: MigrationProgress) -> Step:
        if now_s - self._moved_s < NOTICE_S:
            return Step(str(progress), progress.sent_mib)
        name = f"copying its memory: {progress.done_pct:.0f} %"
        return Step(name, progress.sent_mib, obstacle="nothing reaches the destination")

    @property
    def wants_post_copy(self) -> bool:
        return self._last is not None and self._last.wants_post_copy


def _amounts(progress: MigrationProgress) -> tuple[float, float, int]:
    return progress.sent_mib, progress.memory_remaining_mib, progress.rounds
