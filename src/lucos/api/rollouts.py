"""API types for rollouts: one VE file on many sites."""

from __future__ import annotations

import shlex
from enum import StrEnum
from typing import Annotated

import msgspec

from lucos.common.errors import Refused
from lucos.common.plain import listed, one_line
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
    """Without a `proposal`, an `error` or a reason to stay `unchanged`, the site is unreachable.

    `adopts`: the rollout takes over a VE. `resets`: the site does not advance in the current revision.
    `check_s`: how long its health checks may take. `window`: when the change may start.
    """

    site: str
    wave: int
    proposal: Proposal | None = None
    error: str = ""
    unchanged: str = ""
    warnings: tuple[str, ...] = ()
    adopts: bool = False
    resets: bool = False
    check_s: Annotated[float, msgspec.Meta(ge=0, le=1e6)] = 0.0
    window: str = ""

    @property
    def changes(self) -> bool:
        return self.proposal is not None


class RolloutPlan(msgspec.Struct, frozen=True):
    """What `applyrollout` would do.

    `revision`: the number that the change would get.
    `base`: identifies the rollout's present state.
    `changes`: whether there is anything to roll out.
    `left`: sites that are no longer selected, and keep their VE.
    """

    name: str
    selector: str
    revision: int
    base: str
    changes: bool
    sites: tuple[SitePlan, ...]
    left: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

    def check(self, file: str) -> None:
        """Raises `Refused` if a site cannot take the change."""
        if blocked := [it for it in self.sites if it.error]:
            sites, first = listed([it.site for it in blocked], 20), blocked[0]
            where = f"; in {first.site}" if blocked[1:] else ""
            effect = "starts in the other sites" if len(blocked) < len(self.sites) else "keeps trying"
            raise Refused(
                one_line(f"{sites} cannot take {self.name}{where}: {first.error}"),
                hint=f"nothing has changed; luc apply {shlex.quote(file)} --skip-blocked {effect}",
            )
