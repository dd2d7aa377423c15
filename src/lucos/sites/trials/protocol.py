"""One trial of a revision. It needs no other site.

1. Wait for the time window, and until the VE runs and the change has a plan.
2. Take a checkpoint of the boot disks of the VMs that change, and record it with the phase `APPLYING`.
3. Apply the file, and reboot the VMs that have pending changes.
4. Run the health checks until they have passed for `healthy_s`, or still fail after `timeout_s`.
5. If the change or a check has failed, or on request, restore the checkpoint. Once the revision has passed,
   only the boot disks that it has replaced or removed go back.

Each phase is recorded before its step, and each step can be repeated. Results of checks are never recorded:
after an interruption the checks start again, with their full time.
"""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from lucos.common.errors import Busy, LucError, Stale, Unreachable
from lucos.model.ve.calendar import window_of
from lucos.model.ve.update import Update
from lucos.sites.trials.records import Baseline, Phase, Trial

CHECK_PAUSE_S = 2.0
RETRY_S = 10.0
BLOCKED_RETRY_S = 60.0
APPLY_ATTEMPTS = 3
GAP_MAX_S = 60.0
"""A longer time between two rounds of checks means that this host has stalled."""


class NoWayBack(LucError):
    """A user has removed or restored the VE, or has deleted its checkpoint."""


class Site(Protocol):
    """The trial's VE. A method raises `Busy` or `Unreachable` for what is not the revision's fault."""

    def now_s(self) -> float: ...

    def unix_s(self) -> float: ...

    async def exists(self, trial: Trial) -> bool: ...

    async def settings(self, trial: Trial) -> Update: ...

    async def prepare(self, trial: Trial) -> Baseline | None:
        """Check that the change is possible, and take the checkpoint if the VE exists."""

    async def apply(self, trial: Trial) -> str:
        """Returns the warnings."""

    async def check(self, trial: Trial) -> str:
        """Ask the guests now. Returns the first failure, or ""."""

    async def roll_back(self, trial: Trial, baseline: Baseline) -> None: ...


class Next(NamedTuple):
    """What to record, and the pause before the next step."""

    trial: Trial
    pause_s: float = 0.0


class _Rounds(NamedTuple):
    """The times of uninterrupted rounds of checks."""

    first_s: float
    last_s: float
    passing_since_s: float | None = None


class Steps:
    """The steps of one revision in one run of an agent."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._failed_attempts = 0
        self._rounds: _Rounds | None = None

    async def take(self, trial: Trial) -> Next:
        steps = {Phase.APPLYING: self._apply, Phase.CHECKING: self._check}
        step = self._begin if trial.is_waiting else steps.get(trial.phase, self._roll_back)
        try:
            return await step(trial)
        except NoWayBack as error:
            return Next(trial.to(Phase.FAILED, "; ".join(filter(None, (trial.note, error.message)))))
        except LucError as error:
            self._rounds = None
            if trial.is_waiting:
                return Next(trial.to(Phase.BLOCKED, error.in_full), BLOCKED_RETRY_S)
            return Next(replace(trial, error=error.in_full), RETRY_S)

    async def _begin(self, trial: Trial) -> Next:
        site = self._site
        replaces_rollback = trial.previous and trial.previous.is_reverting
        text = "" if replaces_rollback else (await site.settings(trial)).window
        window = window_of(text)
        zone = "" if window.zone else f" {datetime.fromtimestamp(site.unix_s()).astimezone():%Z}"
        waiting = Next(trial.to(Phase.WAITING, f"for its window {text}{zone}"), RETRY_S)
        if not window.is_open(site.unix_s()) and await site.exists(trial):
            return waiting
        baseline = await site.prepare(trial)
        if baseline and not window.is_open(site.unix_s()):  # the checkpoint may have waited for hours
            return waiting
        return Next(replace(trial.to(Phase.APPLYING), baseline=baseline, previous=None))

    async def _apply(self, trial: Trial) -> Next:
        try:
            return Next(trial.to(Phase.CHECKING, await self._site.apply(trial)))
        except (Busy, NoWayBack, Stale, Unreachable):
            raise
        except LucError as error:
            self._failed_attempts += 1
            if self._failed_attempts < APPLY_ATTEMPTS:
                raise
            return _failed(trial, f"the change failed: {error.message}")

    async def _check(self, trial: Trial) -> Next:
        settings, failure = await self._site.settings(trial), await self._site.check(trial)
        now_s, rounds = self._site.now_s(), self._rounds
        if rounds is None or now_s > rounds.last_s + GAP_MAX_S:
            rounds = _Rounds(now_s, now_s)
        since_s = now_s if rounds.passing_since_s is None else rounds.passing_since_s
        self._rounds = _Rounds(rounds.first_s, now_s, None if failure else since_s)
        if failure and now_s >= rounds.first_s + settings.timeout_s:
            return _failed(trial, f"the health check failed: {failure}")
        if not failure and now_s >= since_s + settings.healthy_s:
            return Next(replace(trial.to(Phase.HEALTHY, trial.note), passed=True))
        return Next(replace(trial, error=""), CHECK_PAUSE_S)

    async def _roll_back(self, trial: Trial) -> Next:
        if trial.baseline is None:
            return Next(trial.to(Phase.UNDONE, f"{trial.ve} stays, as this revision has created it"))
        await self._site.roll_back(trial, trial.baseline)
        return Next(trial.to(Phase.UNDONE if trial.phase is Phase.UNDOING else Phase.ROLLED_BACK, trial.note))


def _failed(trial: Trial, why: str) -> Next:
    return Next(trial.to(Phase.ROLLING_BACK if trial.baseline else Phase.FAILED, why))
