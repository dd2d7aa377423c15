"""Settings of volumes."""

from __future__ import annotations

from math import inf
from typing import Annotated

import msgspec

from lucos.volumes.lineage import Volume, Why

HOUR_S = 3600.0
# Intervals between disk scans: while work is in progress, and when idle.
SOON_S, QUIET_S = 5.0, 60.0
# Interval for rereading the records of unchanged disks, in case a `CheckVolumes` was lost.
REREAD_S = 900.0
# Delay before a stopped VM's disk gets a replica, in case the VM starts again.
# Replicas that get no writes are probed at this interval.
REST_S = 600.0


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
