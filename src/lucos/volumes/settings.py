"""Settings of volumes."""

from __future__ import annotations

from math import inf
from typing import Annotated

import msgspec

from lucos.volumes.lineage import Volume, Why

HOUR_S = 3600.0


class VolumeSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[volumes]: how long disks stay set aside. The same on all hosts.

    `set_aside_days`: for a disk that lost against another, from when its host is back.
    `undo_hours`: for the disks that `luc rm`, `luc disk rm` and `luc restore` took away.
    """

    set_aside_days: Annotated[int, msgspec.Meta(ge=1, le=36_500)] = 14
    undo_hours: Annotated[int, msgspec.Meta(ge=1, le=876_000)] = 24

    @property
    def undo_s(self) -> float:
        return HOUR_S * self.undo_hours

    def limit_s(self, volume: Volume) -> float:
        """How long a volume stays set aside."""
        if volume.why is Why.ORPHAN:
            return inf
        return self.undo_s if volume.undoable else 24 * HOUR_S * self.set_aside_days
