"""How old a write is, by the revisions that etcd's answers carry.

All writes have a revision, and it grows with each. So a write is at least as old as the first answer whose
revision was that of the write or a later one.
"""

from __future__ import annotations

from bisect import bisect_left
from threading import Lock

# The least time between two recorded revisions. KEPT_MAX of them cover a quarter of an hour.
PAUSE_S = 0.25
KEPT_MAX = 4096
# After this much silence, the members may have been restarted from an older backup.
SILENCE_S = 10.0


class Revisions:
    """Records when each revision was first seen, by the monotonic clock. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._cluster = 0
        self._revisions: list[int] = []
        self._times_s: list[float] = []
        self.latest = 0
        self.heard_s = 0.0
        self.history = 0
        """Grows whenever earlier revisions may have lost their meaning."""

    def heard(self, cluster: int, revision: int, now_s: float, at_least: int = 0) -> None:
        """Record the revision of an answer that has just arrived.

        For a linearizable request, `at_least` is `latest` from before the request. A lower revision means
        that a backup was restored, in which the same numbers belong to other writes.
        """
        with self._lock:
            if cluster != self._cluster or revision < at_least or now_s > self.heard_s + SILENCE_S:
                self._cluster, self.latest = cluster, 0
                self.history += 1
                self._revisions.clear()
                self._times_s.clear()
            self.heard_s = now_s
            self.latest = max(self.latest, revision)
            if not self._times_s or (
                self.latest > self._revisions[-1] and now_s >= self._times_s[-1] + PAUSE_S
            ):
                self._revisions.append(self.latest)
                self._times_s.append(now_s)
            if len(self._times_s) > KEPT_MAX:
                del self._revisions[: KEPT_MAX // 2]
                del self._times_s[: KEPT_MAX // 2]

    def age_s(self, revision: int, now_s: float) -> float:
        """A lower bound of the age of the write with that revision."""
        with self._lock:
            at = bisect_left(self._revisions, revision)
            return now_s - self._times_s[at] if at < len(self._times_s) else 0.0
