"""Requests about the administrator's rules for the whole LUC."""

from __future__ import annotations

from lucos.api.answers import Outcome
from lucos.api.requests.base import Request
from lucos.model import actions
from lucos.model.rules.script import RulesChange, RulesProposal, RulesReport


class ShowRules(Request[RulesReport], frozen=True):
    """The rules of the LUC, their names, and the VMs that are against them."""


class PlanRules(Request[RulesProposal], frozen=True):
    """What another script, or other tags of a host, would change. Refuses with the VEs against it."""

    change: RulesChange


class ApplyRules(Request[list[Outcome]], frozen=True):
    """Put a change in force and move VMs. `revision` and `plan` are those that `planrules` answers."""

    change: RulesChange
    revision: int
    plan: actions.Plan

    @property
    def subject(self) -> str:
        return self.change.host or self.change.file
