"""The record of each VE's latest trial, and the requests that a rollout makes by changing it."""

from __future__ import annotations

from enum import StrEnum

import msgspec
from msgspec.structs import replace

from lucos.model.vefile import VeFile
from lucos.registry.client import Caller
from lucos.registry.table import Secret, Table


class Phase(StrEnum):
    WAITING = "waiting"
    """For the time window."""
    BLOCKED = "blocked"
    """The VE cannot take the change now, and is unchanged."""
    APPLYING = "applying"
    CHECKING = "checking"
    ROLLING_BACK = "rolling back"
    UNDOING = "undoing"
    HEALTHY = "healthy"
    ROLLED_BACK = "rolled back"
    UNDONE = "undone"
    FAILED = "failed"
    """There is nothing to roll back to."""


class Baseline(msgspec.Struct, frozen=True):
    """The VE before the change: its checkpoint, its record's digest and `restored`, and its stopped VMs."""

    checkpoint: int
    checkpoint_time_s: float
    digest: str
    restored: int
    off: tuple[str, ...]


class Trial(msgspec.Struct, frozen=True, omit_defaults=True):
    """A revision that creates its VE gets no `baseline`.

    `note` explains the phase, and `error` says why its step has to be repeated.
    `passed`: the revision has been `HEALTHY`.
    `previous` is the VE's last trial, until this one changes something.
    """

    ve: str
    revision: str
    file: VeFile
    by: str
    phase: Phase = Phase.WAITING
    note: str = ""
    error: str = ""
    passed: bool = False
    baseline: Baseline | None = None
    previous: Trial | None = None

    @property
    def label(self) -> str:
        """A rollout's revision id is `ROLLOUT/NUMBER/...`, and users know only the number."""
        return f"revision {self.revision.split('/')[:2][-1]}"

    @property
    def reason(self) -> str:
        return "; ".join(filter(None, (self.note, self.error and f"retrying after: {self.error}")))

    @property
    def is_waiting(self) -> bool:
        return self.phase in (Phase.WAITING, Phase.BLOCKED)

    @property
    def is_reverting(self) -> bool:
        return self.phase in (Phase.ROLLING_BACK, Phase.UNDOING)

    @property
    def is_active(self) -> bool:
        return self.is_reverting or self.phase in (Phase.APPLYING, Phase.CHECKING)

    @property
    def has_ended(self) -> bool:
        return not (self.is_waiting or self.is_active)

    @property
    def has_failed(self) -> bool:
        return self.phase in (Phase.ROLLING_BACK, Phase.ROLLED_BACK, Phase.FAILED)

    def to(self, phase: Phase, note: str = "") -> Trial:
        return replace(self, phase=phase, note=note, error="")


# A rollout knows its VEs by name, so a renamed VE leaves its trial behind.
TRIALS = Table("sites/trial/", Trial, secrets=(Secret.GUESTS,))


async def submit(caller: Caller, ve: str, revision: str, file: VeFile, by: str = "root") -> Trial:
    """Try a revision once. An active trial ends first, unless its rollback is stuck."""
    new = Trial(ve, revision, file, by)

    def submitted(old: Trial | None) -> Trial:
        if old and old.revision != revision:
            old = _withdrawn(old)
        if old and (old.revision == revision or (old.is_active and not (old.is_reverting and old.error))):
            return old
        return replace(new, previous=old)

    return await TRIALS.update(caller, ve, submitted) or new


async def withdraw(caller: Caller, ve: str) -> Trial | None:
    """Forget a revision that has changed nothing yet."""
    return await TRIALS.update(caller, ve, _withdrawn)


async def undo(caller: Caller, ve: str, revision: str) -> Trial | None:
    """Withdraw the latest revision, or roll it back."""

    def undone(trial: Trial | None) -> Trial | None:
        if trial is None or trial.revision != revision:
            return trial
        if trial.phase in (Phase.APPLYING, Phase.CHECKING, Phase.HEALTHY):
            return trial.to(Phase.UNDOING)
        return _withdrawn(trial)

    return await TRIALS.update(caller, ve, undone)


def _withdrawn(trial: Trial | None) -> Trial | None:
    return trial.previous if trial and trial.is_waiting else trial
