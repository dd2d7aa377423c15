"""How a command's order reaches its VM: it waits while the VM is busy, and follows a VM that has migrated."""

from __future__ import annotations

from lucos.resources.messages import Executed

PAUSE_MIN_S, PAUSE_MAX_S = 0.25, 5.0
REPORT_S = 60.0
HOPS_MAX = 8


class Wait:
    """Paces the retries and reports of one wait. It has no clock."""

    def __init__(self, now_s: float) -> None:
        self.began_s = self._reported_s = now_s
        self._reason = ""

    def pause_s(self, now_s: float) -> float:
        return min(max((now_s - self.began_s) / 20, PAUSE_MIN_S), PAUSE_MAX_S)

    def report(self, now_s: float, reason: str) -> str:
        """The text of a progress event, or "" if none is due."""
        if reason == self._reason and now_s < self._reported_s + REPORT_S:
            return ""
        self._reason, self._reported_s = reason, now_s
        return f"waiting: {reason}"


class Delivery(Wait):
    """One order, which goes to `node` next."""

    def __init__(self, now_s: float, node: str) -> None:
        super().__init__(now_s)
        self.node = node
        self._hops = 0

    def repeats(self, answer: Executed) -> bool:
        """Whether the order must be sent again, after `pause_s`."""
        if answer.moved_to and self._hops < HOPS_MAX:
            self.node, self._hops = answer.moved_to, self._hops + 1
            return True
        return answer.busy
