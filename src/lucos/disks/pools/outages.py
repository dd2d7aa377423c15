"""Decides when a running VM stops waiting for its unavailable pool, and fails over."""

from __future__ import annotations

from time import monotonic

from lucos.common.errors import LucError
from lucos.disks.pools.layout import is_shared
from lucos.disks.state.guest_disk import GuestDisk
from lucos.disks.state.served_disks import ServedDisks

ALONE_S = 120.0
"""How long the replica's host must reach a shared pool that this host does not.

After an outage of the server, clients return up to a minute apart. That must not restart VMs.
"""
ASK_S = 15.0


class Outages:
    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self._alone_since_s: dict[str, float] = {}
        self._ask_s = 0.0

    def watch(self) -> None:
        """Set `cut_off` of each disk."""
        if monotonic() < self._ask_s:
            return
        since_s = {}
        for disk in self._disks.all():
            if alone := self._is_alone(disk):
                since_s[disk.name] = self._alone_since_s.get(disk.name, monotonic())
            disk.cut_off = alone and monotonic() - since_s[disk.name] >= ALONE_S
        self._alone_since_s, self._ask_s = since_s, monotonic() + ASK_S

    def _is_alone(self, disk: GuestDisk) -> bool:
        record = disk.record
        if disk.ended or disk.left or not (record.owner and is_shared(record.pool)):
            return False
        try:  # the probe of a diskless replica looks for the disk on the server
            recovery = self._disks.replication.recovery
            return bool(self._disks.pools.problem(record.pool) and recovery.sealed(record.volume))
        except LucError:
            return False


def is_awaited(disks: ServedDisks, disk: GuestDisk) -> bool:
    """Whether the VM of an unavailable disk keeps waiting."""
    key = disk.record.pool
    return not (disk.cut_off if is_shared(key) else disks.pools.has_failed(key))
