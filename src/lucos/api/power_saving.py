"""The settings and the status of power saving."""

from __future__ import annotations

import msgspec


class SavingSettings(msgspec.Struct, frozen=True):
    """The request `SetPowerSaving` explains the fields."""

    on: bool = False
    idle_s: int = 900
    cpu_pct: int = 85
    spare: int = 1
    copy_gib: int = 100
    keep: tuple[str, ...] = ()


class SavingRow(msgspec.Struct, frozen=True):
    """A host's power state, and why it is in that state."""

    host: str
    state: str
    why: str


class SavingStatus(msgspec.Struct, frozen=True):
    settings: SavingSettings
    hosts: list[SavingRow]
    warnings: list[str] = []
