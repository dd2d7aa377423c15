"""Requests about the administrator's rules for the whole cluster: placement and networks."""

from __future__ import annotations

from typing import ClassVar

from lucos.api.answers import Outcome
from lucos.api.networks import NetworkStatus
from lucos.api.requests.base import Command, Request
from lucos.model import actions
from lucos.model.rules.script import RulesChange, RulesProposal, RulesReport


class ShowRules(Request[RulesReport], frozen=True):
    """The cluster's rules, the names that they define, and the VMs that violate them."""


class PlanRules(Request[RulesProposal], frozen=True):
    """Plan a change of the script or of a host's tags.

    A refusal names the VMs that would violate the rules.
    """

    change: RulesChange


class ApplyRules(Request[list[Outcome]], frozen=True):
    """Put a change in force and move VMs. `revision` and `plan` are those that `planrules` answers."""

    change: RulesChange
    revision: int
    plan: actions.Plan

    @property
    def subject(self) -> str:
        return self.change.host or self.change.file


class ShowNetwork(Request[NetworkStatus], frozen=True):
    """Show the subnet pool, the rules for uplinks, and the hosts that have not loaded the rules yet."""

    command: ClassVar = Command("network show")


class DenyNetwork(Request[NetworkStatus], frozen=True):
    """Deny a network to the uplinks of all VEs. Open connections to it stop, too.

    `target`: an IPv4 network or address.
    """

    command: ClassVar = Command("network deny", example="10.20.0.0/16")
    target: str


class AllowNetwork(Request[NetworkStatus], frozen=True):
    """Let uplinks reach a denied network, or a part of one.

    `target`: an IPv4 network or address.
    """

    command: ClassVar = Command("network allow", example="10.20.0.25")
    target: str


class SetSubnetPool(Request[NetworkStatus], frozen=True):
    """Set the range from which new VEs get their subnets. Existing VEs keep their subnets.

    `pool`: a private IPv4 network, /16 or larger, or the word default.
    """

    command: ClassVar = Command("network pool", example="172.24.0.0/14")
    pool: str

    @property
    def subject(self) -> str:
        return self.pool
