"""The Policy port: the administrator's own policy, in a process of its own. Only its own host can ask it."""

from __future__ import annotations

from lucos.actors.message import Reminder
from lucos.policies.state import State
from lucos.policies.verdict import Verdict

POLICY = "policy"


class AskPolicy(Reminder, frozen=True):
    """Ask the policy to decide; answered by `PolicyAnswered`.

    The port adds the time and the policy's settings table to the state.
    """

    call_id: int
    state: State


class PolicyAnswered(Reminder, frozen=True):
    call_id: int
    verdict: Verdict
