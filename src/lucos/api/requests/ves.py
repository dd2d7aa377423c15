"""Requests about virtual environments and fleets."""

from __future__ import annotations

from lucos.api import answers
from lucos.api.answers import (
    Outcome,
    VeRow,
)
from lucos.api.requests.base import Request
from lucos.model import Plan as PlanToApply
from lucos.model import VirtualEnvironment
from lucos.model.fleet import Fleet


class Ves(Request[list[VeRow]], frozen=True):
    pass


class Run(Request[VeRow], frozen=True):
    """Start a VE. After `timeout_s`, if it is given, the agent stops waiting for the hosts."""

    ve: VirtualEnvironment
    timeout_s: float | None = None


class Deploy(Request[list[Outcome]], frozen=True):
    """When the client goes away, no more VMs start."""

    fleet: Fleet


class Plan(Request[answers.Proposal], frozen=True):
    """Without a VE: a plan that ends all violations."""

    ve: VirtualEnvironment | None = None


class Apply(Request[list[Outcome]], frozen=True):
    """`plan`: that of a `Proposal`."""

    ve: VirtualEnvironment
    plan: PlanToApply
    timeout_s: float | None = None


class Suspend(Request[list[Outcome]], frozen=True):
    ve: str
