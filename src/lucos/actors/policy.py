"""The Policy port: the administrator's own policy, in a process of its own. Only its own host can ask it."""

from __future__ import annotations

from lucos.actors.message import Answer, Ask, Reminder
from lucos.policies.state import State
from lucos.policies.verdict import Verdict

POLICY = "policy"


class AskPolicy(Reminder, Ask["PolicyAnswered"], frozen=True):
    """Ask the policy to decide.

    The port adds the time and the policy's settings table to the state.
    """

    state: State


class PolicyAnswered(Reminder, Answer, frozen=True):
    verdict: Verdict
