"""Requests about the cluster rules, to the environments tracker of the same host."""

from __future__ import annotations

from lucos.actors import Ask, Fallible, Reminder
from lucos.environments.messages import Managed
from lucos.model import Plan
from lucos.model.rules.script import RulesChange, RulesProposal


class PlanRules(Reminder, Ask["RulesPlanned"], frozen=True):
    """Plan a rule change. `removed` has the hosts removed from the cluster."""

    change: RulesChange
    removed: tuple[str, ...] = ()
    shared: bool = False


class RulesPlanned(Reminder, Fallible, frozen=True):
    proposal: RulesProposal | None = None


class ApplyRules(Reminder, Ask[Managed], frozen=True):
    """Put a change in force if the rules still have this `revision`, and move VMs."""

    change: RulesChange
    revision: int
    plan: Plan
    removed: tuple[str, ...] = ()
    shared: bool = False


class FollowRules(Reminder, Ask[Managed], frozen=True):
    """Add this host to the host sets, and recompile the rules of VEs."""

    site: str


class CatchUp(Reminder, Ask[Managed], frozen=True):
    """Apply the rule changes that this host's VMs missed while it was unreachable."""
