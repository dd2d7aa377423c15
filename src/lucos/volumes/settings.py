"""Settings of volumes."""

from __future__ import annotations

from math import inf
from typing import Annotated

import msgspec

from lucos.volumes.lineage import Volume, Why

HOUR_S = 3600.0


class VolumeSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[volumes]: the retention of disks in the trash. The same on all hosts.

    `set_aside_days`: retention of a disk superseded by another copy, counted from its host's return.
    `undo_hours`: retention of the disks removed by `luc rm`, `luc disk rm` and `luc checkpoint restore`.
    """

    set_aside_days: Annotated[int, msgspec.Meta(ge=1, le=36_500)] = 14
    undo_hours: Annotated[int, msgspec.Meta(ge=1, le=876_000)] = 24

    @property
    def undo_s(self) -> float:
        return HOUR_S * self.undo_hours

    def limit_s(self, volume: Volume) -> float:
        """The retention of a volume in the trash, in seconds."""
        if volume.why is Why.ORPHAN:
            return inf
        return self.undo_s if volume.undoable else 24 * HOUR_S * self.set_aside_days
