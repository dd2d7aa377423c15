"""A disk's record, and the transitions between its states. No I/O."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

import msgspec

from lucos.disks.replicas.choice import Policy
from lucos.model.ready import ready


class DiskState(StrEnum):
    ACTIVE = "active"
    WITHDRAWN = "withdrawn"
    """Its last migration was cancelled. The destination may not know that, and has stale memory."""
    HANDED_OVER = "handed-over"
    """Another host took it over. It is read-only, and deleted once copied."""
    STOPPED = "stopped"
    STOPPED_WITHDRAWN = "stopped-withdrawn"
    STOPPED_HANDED_OVER = "stopped-handed-over"

    @property
    def stopped(self) -> bool:
        return self in (DiskState.STOPPED, DiskState.STOPPED_WITHDRAWN, DiskState.STOPPED_HANDED_OVER)

    @property
    def withdrawn(self) -> bool:
        return self in (DiskState.WITHDRAWN, DiskState.STOPPED_WITHDRAWN)

    @property
    def handed_over(self) -> bool:
        return self in (DiskState.HANDED_OVER, DiskState.STOPPED_HANDED_OVER)


DiskEvent = Literal["stop", "offer", "withdraw", "hand over", "take back"]

DISK_LIFE: dict[tuple[DiskState, DiskEvent], DiskState] = {
    (DiskState.ACTIVE, "stop"): DiskState.STOPPED,
    (DiskState.WITHDRAWN, "stop"): DiskState.STOPPED_WITHDRAWN,
    (DiskState.HANDED_OVER, "stop"): DiskState.STOPPED_HANDED_OVER,
    (DiskState.WITHDRAWN, "offer"): DiskState.ACTIVE,
    (DiskState.STOPPED_WITHDRAWN, "offer"): DiskState.STOPPED,
    (DiskState.ACTIVE, "withdraw"): DiskState.WITHDRAWN,
    (DiskState.STOPPED, "withdraw"): DiskState.STOPPED_WITHDRAWN,
    (DiskState.ACTIVE, "hand over"): DiskState.HANDED_OVER,
    (DiskState.STOPPED, "hand over"): DiskState.STOPPED_HANDED_OVER,
    (DiskState.STOPPED_HANDED_OVER, "take back"): DiskState.STOPPED,
}
_REPEATS = {(state, event): state for (_, event), state in DISK_LIFE.items()}


def next_state(state: DiskState, event: DiskEvent) -> DiskState | None:
    """None if the event is forbidden. An event may be repeated, as replies get lost."""
    return DISK_LIFE.get((state, event)) or _REPEATS.get((state, event))


@ready
class DiskRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """Written before the disk's folder is created, and deleted after it. A new field needs a default."""

    state: DiskState = DiskState.ACTIVE
    volume: str = ""
    """With `origin` and `fresh`, the disk's `Label`. A disk of 0.2.0 gets one when it is first listed."""
    origin: str = ""
    fresh: bool = False
    label_hint: str = ""
    """For a stopped disk without a label: its VM and its origin image if known, on two lines."""
    unclaimed: str = ""
    """The volume, while the store has not recorded this disk as its writer. `FRESH` may follow."""
    owner: str = ""
    """Set if the disk is replicated: its volume and its origin image, on two lines."""
    policy: Policy = Policy()
    source: str = ""
    """The address of the host that the disk migrated from."""
    source_host: str = ""
    """The name of that host, whose address may change."""
    source_seals: frozenset[str] = frozenset()
    """The seals that the disk had on that host."""
    offer: str = ""
    """The token of a migration to another host; see `migration.handovers`."""
    handover_in_store: bool = False
    pool: str = ""
    """The key of the pool that holds the disk's folder. `policy` names the pool that it belongs in."""
    stray_pool: str | None = None
    """The key of a pool in which a move may have left another copy."""
    lent_to: str = ""
    """The diskless replica that may have taken the disk's files; see `pools.loan`."""
    pool_was_lost: bool = False
    """The pool has been unavailable since the disk was last opened."""
    hydrated_chunks: int = 0
    """The chunks below this index have come from the disk's backup, except the `skipped_chunks`."""
    skipped_chunks: frozenset[int] = frozenset()
