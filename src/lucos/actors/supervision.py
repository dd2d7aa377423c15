"""Supervision: decides by the exception what happens to a failed actor, and limits its restarts.

Modelled on the AkkaArc prototype (one-for-one, two retries in a second; decide by the cause of the failure).
"""

from __future__ import annotations

from enum import StrEnum

from lucos.actors.message import WireError
from lucos.common.errors import LucError


class Decision(StrEnum):
    RESUME = "resume"  # drop the message, keep the state
    RESTART = "restart"  # new instance from its durable state
    ESCALATE = "escalate"  # the parent actor fails too; at the top, the agent does


class Supervisor:
    """Supervises one actor. A `LucError` or `WireError` leaves its state intact; other errors may not."""

    def __init__(self, restarts_max: int = 3, within_s: float = 10.0) -> None:
        self._restarts_max = restarts_max
        self._within_s = within_s
        self._restarts: list[float] = []

    def decide(self, error: BaseException, now_s: float) -> Decision:
        if isinstance(error, (LucError, WireError)):
            return Decision.RESUME
        self._restarts = [at_s for at_s in self._restarts if now_s - at_s <= self._within_s]
        if len(self._restarts) >= self._restarts_max:
            return Decision.ESCALATE
        self._restarts.append(now_s)
        return Decision.RESTART
