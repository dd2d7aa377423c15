"""Requests about cluster-wide rules, and about the settings that autonomous sites share."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from lucos.api.answers import Outcome
from lucos.api.networks import NetworkStatus
from lucos.api.requests.base import Command, Request
from lucos.api.web import TOKEN_PREFIX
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
    subject_fields: ClassVar = ("pool",)


class SettingsStatus(msgspec.Struct, frozen=True):
    """One site's copy of the shared settings.

    `epoch`: grows with each promotion.
    `number`: the number of the latest change.
    `changes`: the latest changes.
    `revoked`: users, and tokens as `token:NAME`, that have no rights in this site.
    `lost`: changes that this site had applied, and that a new primary lacked.
    `troubles`: why this site has not applied some change.
    """

    site: str
    primary: str
    epoch: int
    number: int
    changes: tuple[str, ...]
    revoked: tuple[str, ...]
    lost: tuple[str, ...]
    troubles: tuple[str, ...]


class SiteSettings(Request[SettingsStatus], frozen=True):
    """The state of this site's copy of the shared settings."""


class DismissLostChanges(Request[None], frozen=True):
    """Empty this site's list of lost changes, and end its alerts about removed sites."""


class PromoteSite(Request[None], frozen=True):
    """Make this site the primary. Changes that only unreachable sites have are lost.

    `force`: also if the primary site is alive, and does not hand over.
    """

    force: bool = False


class ResetSiteAdmin(Request[str], frozen=True):
    """Make this site the primary with a new admin token, and return the token. See `FollowSite`."""


class FollowSite(Request[None], frozen=True):
    """Take the later shared settings of the site `name`, without checking their signatures."""

    name: str


class RevokeInSite(Request[None], frozen=True):
    """Take all rights from a user, or from `token:NAME`, in this site only. `undo` gives them back."""

    name: str
    undo: bool = False

    @property
    def subject(self) -> str:
        """Subjects are logged, so a token's secret is never returned."""
        return "" if TOKEN_PREFIX in self.name.lower() else self.name


class RemoveSite(Request[None], frozen=True):
    """Have all other sites refuse the autonomous site `name` from now on. Its VMs keep running."""

    name: str
