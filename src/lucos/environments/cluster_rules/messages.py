"""Requests about the cluster rules, to the environments tracker of the same host."""

from __future__ import annotations

from lucos.actors import Reminder
from lucos.common.errors import ErrorKind
from lucos.model import Plan
from lucos.model.rules.script import RulesChange, RulesProposal


class PlanRules(Reminder, frozen=True):
    """Plan a rule change; answered by `RulesPlanned`. `removed` has the hosts removed from the cluster."""

    call_id: int
    change: RulesChange
    removed: tuple[str, ...] = ()
    shared: bool = False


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
    shared: bool = False


class FollowRules(Reminder, frozen=True):
    """Add this host to the host sets, and recompile the rules of VEs; answered by `Managed`."""

    call_id: int
    site: str


class CatchUp(Reminder, frozen=True):
    """Apply the rule changes that this host's VMs missed while it was unreachable; answered by `Managed`."""

    call_id: int
