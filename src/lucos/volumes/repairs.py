"""Decides when a host's stopped or unreplicated disks get a new replica."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from lucos.actors.disks import LocalDisk
from lucos.model.vm.durability import REPLICA_WAIT_MAX_S

REBOOT_S = 900.0
"""How long an unreachable replica is awaited."""
START_S = 30.0
"""How long a disk without a replica waits, as its VM may be about to start on another host."""
RETRY_S = REPLICA_WAIT_MAX_S + 60.0
"""After this time without a copy, a repair yields to others and is ordered again."""
COPIES_MAX = 4


def needs_replica(disk: LocalDisk) -> bool:
    """Whether this is a stopped disk whose second copy is a replica."""
    complete = disk.whole and not (disk.left or disk.unavailable)
    return disk.replicated and disk.ended and complete and bool(disk.unsaved_bytes or disk.seals)


@dataclass
class _Repair:
    due_s: float
    ordered_s: float = -inf


class Repairs:
    """`due` has the disks to replicate now, and `finished` those to close. `unconfirmed` failed a probe.

    `requested` has unreplicated disks, until their copy is ordered.
    """

    def __init__(self) -> None:
        self._repairs: dict[str, _Repair] = {}
        self.unconfirmed: set[str] = set()
        self.requested: set[str] = set()
        self.due: set[str] = set()
        self.finished: set[str] = set()

    def listed(self, disks: Sequence[LocalDisk], now_s: float) -> None:
        """Take note of the disks of all current volumes."""
        stopped = {disk.disk: disk for disk in disks if needs_replica(disk)}
        self.unconfirmed &= stopped.keys()
        self.finished |= {name for name in self._repairs if not self.is_waiting(name)}
        self._repairs = {
            name: self._repairs.get(name) or _Repair(now_s + (REBOOT_S if disk.replica else START_S))
            for name, disk in stopped.items()
            if not disk.is_redundant or name in self.unconfirmed
        }
        self.finished &= {name for name, it in stopped.items() if it.served} - self._repairs.keys()
        plain = {it.disk: it for it in disks if not it.replicated}
        self.requested &= {name for name, it in plain.items() if not it.resyncing}
        free, ready = COPIES_MAX - sum(it.resyncing for it in plain.values()), []
        for name, repair in sorted(self._repairs.items(), key=lambda item: item[1].due_s):
            if stopped[name].resyncing:
                repair.due_s = now_s + RETRY_S
            if stopped[name].resyncing or (now_s < repair.ordered_s + RETRY_S and not stopped[name].replica):
                free -= 1
            elif now_s >= repair.due_s:
                ready.append(name)
        ready += sorted(self.requested)
        self.due = {*ready[: max(free, 0)]}

    def ordered(self, disk: str, now_s: float) -> None:
        self._repairs[disk] = _Repair(now_s + RETRY_S, now_s)
        self.unconfirmed.discard(disk)
        self.requested.discard(disk)

    def is_waiting(self, disk: str) -> bool:
        """Whether the disk is degraded, and its repair has not been tried yet."""
        return disk in self._repairs and self._repairs[disk].ordered_s == -inf
