"""Requests about the LUC's rules, to the environments tracker of the same host."""

from __future__ import annotations

from lucos.actors import Reminder
from lucos.common.errors import ErrorKind
from lucos.model import Plan
from lucos.model.rules.script import RulesChange, RulesProposal


class PlanRules(Reminder, frozen=True):
    """Answered by `RulesPlanned`. The hosts in `removed` are no longer part of the LUC."""

    call_id: int
    change: RulesChange
    removed: tuple[str, ...] = ()


class RulesPlanned(Reminder, frozen=True):
    call_id: int
    proposal: RulesProposal | None = None
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE
    hint: str = ""


class ApplyRules(Reminder, frozen=True):
    """Put a change in force if the rules still have this `revision`, and move VMs; answered by `Managed`."""

    call_id: int
    change: RulesChange
    revision: int
    plan: Plan
    removed: tuple[str, ...] = ()


class FollowRules(Reminder, frozen=True):
    """Enter this host in the sets, and have the rules of VEs follow them; answered by `Managed`."""

    call_id: int
    site: str


class CatchUp(Reminder, frozen=True):
    """Give this host's VMs the rules that their VEs got while it was away; answered by `Managed`."""

    call_id: int
