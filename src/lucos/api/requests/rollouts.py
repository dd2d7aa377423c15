"""Requests about rollouts: VE files with `each_site`."""

from __future__ import annotations

from lucos.api.requests.base import Request
from lucos.api.rollouts import RolloutPlan, RolloutRow, SitePlan
from lucos.model.vefile import VeFile


class Rollouts(Request[list[RolloutRow]], frozen=True):
    """All rollouts, by the last known state of their sites. `fresh` asks the sites first."""

    fresh: bool = False


class ShowRollout(Request[RolloutRow], frozen=True):
    """A rollout with a row for each site. Asks the sites, unless `cached`."""

    name: str
    cached: bool = False


class PauseRollout(Request[RolloutRow], frozen=True):
    """Let no further site start the change. Works without the primary site."""

    name: str


class ResumeRollout(Request[RolloutRow], frozen=True):
    """Continue a paused or failed rollout. Failed sites try again, unless `skip_failed` leaves them out."""

    name: str
    skip_failed: bool = False


class UndoRollout(Request[RolloutRow], frozen=True):
    """Return all sites to the previous revision. Data disks keep their content."""

    name: str


class RemoveRollout(Request[list[str]], frozen=True):
    """Forget a rollout. Returns the sites that keep its VE."""

    name: str


class RolloutFile(Request[VeFile], frozen=True):
    """The file of the current revision, as the user wrote it."""

    name: str


class PlanRollout(Request[RolloutPlan], frozen=True):
    """Plan a `file` with `each_site` in all its sites. With `adopt`, it takes over VEs of the same name.

    `waves`: such as `1,10%,100%`, which is the default for a change.
    """

    file: VeFile
    waves: str = ""
    adopt: bool = False


class ApplyRollout(Request[RolloutRow], frozen=True):
    """Start what `planrollout` shows, and return at once. It is refused if `base` is not the plan's any more.

    `skip_blocked`: also if some sites cannot take the change. They keep trying.
    """

    file: VeFile
    waves: str = ""
    adopt: bool = False
    skip_blocked: bool = False
    base: str = ""


class PlanCopy(Request[SitePlan], frozen=True):
    """Plan this site's `file` of the rollout with this id. `images` has the metadata of those yet to come."""

    name: str
    rollout: str
    file: VeFile
    images: dict[str, dict[str, str]]
    adopt: bool = False
