"""API types for rollouts: one VE file on many sites."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.model.ve.proposal import Proposal


class RolloutState(StrEnum):
    """`done`: all sites that answer have the revision. `failed`: a site has failed, and no other starts."""

    RUNNING = "running"
    PAUSED = "paused"
    FAILED = "failed"
    DONE = "done"


class SiteState(StrEnum):
    """`waiting`: for its wave. `scheduled`: for its time window. `blocked`: cannot start, and keeps trying.

    `unreachable`: has not answered, and has no known result. `left`: is no longer selected, and keeps its VE.
    """

    FETCHING = "fetching"
    WAITING = "waiting"
    SCHEDULED = "scheduled"
    APPLYING = "applying"
    DONE = "done"
    FAILED = "failed"
    BLOCKED = "blocked"
    UNREACHABLE = "unreachable"
    LEFT = "left"


class RolloutSiteRow(msgspec.Struct, frozen=True):
    """One site of a rollout.

    `wave`: from 1; 0 if the site is no longer selected.
    `revision`: the revision that the site runs; 0 for none, or if unknown.
    `reason`: what the site waits for, or why it has failed.
    `age_s`: the time since the site has entered this state; null if unknown.
    """

    site: str
    wave: int
    state: SiteState
    revision: int = 0
    reason: str = ""
    age_s: float | None = None


class RolloutRow(msgspec.Struct, frozen=True):
    """A rollout. It has the name of its VE.

    `revision`: the revision that all sites should run.
    `undone`: the revision from which the sites return; 0 unless the last change was an undo.
    `wave`: the first wave that is not finished, from 1.
    `counts`: the number of sites in each state.
    `reason`: why the rollout does not advance.
    `age_s`: the time since the last apply or undo.
    `sites`: empty in a listing.
    """

    name: str
    selector: str
    state: RolloutState
    revision: int
    undone: int
    waves: tuple[str, ...]
    wave: int
    counts: dict[SiteState, int]
    reason: str
    by: str
    age_s: float
    sites: tuple[RolloutSiteRow, ...] = ()


class SitePlan(msgspec.Struct, frozen=True):
    """`proposal` is null if the site is unreachable, or if an `error` prevents the change there."""

    site: str
    wave: int
    proposal: Proposal | None = None
    error: str = ""
    warnings: tuple[str, ...] = ()


class RolloutPlan(msgspec.Struct, frozen=True):
    """What `applyrollout` would do.

    `base`: identifies the rollout's present state.
    `changes`: whether there is anything to roll out.
    `left`: sites that are no longer selected, and keep their VE.
    """

    name: str
    selector: str
    base: str
    changes: bool
    sites: tuple[SitePlan, ...]
    left: tuple[str, ...] = ()
