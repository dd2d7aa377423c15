"""Requests about rollouts: VE files with `each_site`."""

from __future__ import annotations

from lucos.api.requests.base import Request
from lucos.api.rollouts import RolloutRow


class Rollouts(Request[list[RolloutRow]], frozen=True):
    """All rollouts, by the last known state of their sites."""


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
