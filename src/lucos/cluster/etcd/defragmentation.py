"""Frees space in etcd's files, which stay large after the hourly compaction."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lucos.actors.real.etcd.cluster import EtcdCluster, EtcdMember
from lucos.actors.real.etcd.member import QUOTA_BYTES
from lucos.cluster.etcd.survey import MemberState
from lucos.model.events import EventKind

# A file is defragmented when more than this and more than half of it is not in use.
SPARE_BYTES_MAX = 64 * 2**20
# An event warns when this share of the quota is in use.
NEARLY_FULL = 0.7


# Emits an event, given its kind and text.
Note = Callable[[EventKind, str], None]


def next_to_shrink(states: Sequence[MemberState]) -> MemberState | None:
    """The member whose file is to be defragmented: one at a time, while all run, and the leader last."""
    if not all(state.seat.answers for state in states):
        return None
    large = [
        state
        for state in states
        if state.status
        and (spare := state.status.db_size - state.status.db_size_in_use) > SPARE_BYTES_MAX
        and 2 * spare > state.status.db_size
    ]
    return min(large, key=lambda state: (state.seat.leads, state.host), default=None)


class Upkeep:
    """Defragments and compacts etcd. All calls block, and raise `EtcdFailed`."""

    def __init__(self, cluster: EtcdCluster, note: Note) -> None:
        self._cluster = cluster
        self._note = note
        self._warned = False

    def tidy(self, states: Sequence[MemberState]) -> None:
        """Defragment one oversized file, and warn when the quota is nearly used up."""
        shrink = next_to_shrink(states)
        if shrink is not None:
            self._shrink(shrink.member)
        used = max((state.status.db_size_in_use for state in states if state.status), default=0)
        nearly_full = used > NEARLY_FULL * QUOTA_BYTES
        if nearly_full and not self._warned:
            self._note(
                EventKind.REGISTRY_FILLING, f"{used / QUOTA_BYTES:.0%} of the registry's capacity is in use"
            )
        self._warned = nearly_full

    def relieve(self, own_url: str) -> None:
        """Compact and defragment a full etcd and allow writes again, if the member at `own_url` leads."""
        full = self._cluster.full()
        if not full or not self._cluster.status(own_url).leads:
            return
        self._cluster.compact()
        for member in self._cluster.members():
            self._shrink(member)
        for one in full:
            self._cluster.write_again(one)
        self._note(EventKind.REGISTRY_RELIEVED, "the registry was full; old versions of records were dropped")

    def _shrink(self, member: EtcdMember) -> None:
        if member.learns:
            # etcd cannot defragment a learner. Remove it: added again, it copies only live data.
            self._cluster.remove(member.id)
        else:
            self._cluster.defragment(member.client_urls[0])
