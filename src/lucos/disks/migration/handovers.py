"""Records durably that another host has taken a disk over, also if this host's drive has turned read-only.

Without that record, the stale copy would pass for the VM's disk after a reboot. Normally the disk's
record says so. If that cannot be written, `handovers/TOKEN` in the store does. The record has the token
from the start of the migration, so that a restarted service knows where to look.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

from lucos.disks.state.guest_disk import GuestDisk
from lucos.images.blobs import Blobs
from lucos.images.stores import StoreFailed

_PREFIX = "handovers/"


class Handovers:
    def __init__(self, blobs: Blobs) -> None:
        self._records = blobs.records

    def offer(self, disk: GuestDisk) -> None:
        try:
            disk.apply("offer", offer=secrets.token_hex(8))
        except OSError:
            if disk.record_path.exists():
                raise
            disk.apply("offer")  # an earlier release's disk on a full drive, which takes only empty markers

    def withdraw(self, disk: GuestDisk) -> None:
        disk.apply("withdraw", best_effort=True, offer=disk.record.offer if disk.departure.in_doubt else "")

    def record(self, disk: GuestDisk) -> None:
        try:
            disk.apply("hand over")
        except OSError:
            if not disk.record.offer:
                raise
            self._records.put(_key(disk), b"")
            disk.apply("hand over", best_effort=True, handover_in_store=True)

    def resolve(self, disk: GuestDisk) -> None:
        """Ask the store about a disk that is `in_doubt`. Raises `StoreFailed`."""
        if not disk.departure.in_doubt:
            return
        with self._records.surely():
            found = self._records.home.has([_key(disk)])
        if found:
            if disk.state.withdrawn:  # too late
                disk.apply("offer", best_effort=True)
            disk.apply("hand over", best_effort=True, handover_in_store=True)
        disk.departure.in_doubt = False
        if not disk.left:
            with suppress(OSError):
                disk.update(offer="")

    def forget(self, disk: GuestDisk) -> None:
        """The disk is deleted."""
        if disk.record.handover_in_store:
            with suppress(StoreFailed):
                self._records.delete([_key(disk)])


def _key(disk: GuestDisk) -> str:
    return _PREFIX + disk.record.offer
