"""Records durably that another host has taken a disk over, also if this host's drive has turned read-only.

Without that record, the stale copy would pass for the VM's disk after a reboot. Normally the record is the
file `LEFT`. If that cannot be written, it is `handovers/TOKEN` in the store. The file `OFFERED` has the token
from the start of the migration, so that a restarted service knows where to look.
"""

from __future__ import annotations

import secrets
from contextlib import suppress

from lucos.common.atomic_files import write_durably
from lucos.disks.guest.folders import LEFT, OFFERED, DiskFolder
from lucos.images.blobs import Blobs
from lucos.images.stores import StoreFailed

_PREFIX = "handovers/"


class Handovers:
    """`in_store` has the disks whose handover only the store records.

    `unknown` has those that were migrating when the service last stopped, until `resolve` succeeds.
    """

    def __init__(self, blobs: Blobs) -> None:
        self._records = blobs.records
        self.in_store: set[str] = set()
        self.unknown: set[str] = set()

    def offer(self, folder: DiskFolder) -> None:
        with suppress(OSError):  # a full drive may still take `LEFT`, which is empty
            folder.write(OFFERED, secrets.token_hex(8))

    def withdraw(self, folder: DiskFolder) -> None:
        if folder.name not in self.unknown:
            with suppress(OSError):
                folder.unmark(OFFERED)

    def record(self, folder: DiskFolder) -> None:
        try:
            write_durably(folder.path / LEFT, b"")
        except OSError:
            if not folder.read(OFFERED):
                raise
            self._records.put(_key(folder), b"")
            self.in_store.add(folder.name)

    def resolve(self, folder: DiskFolder) -> None:
        """Ask the store about an `unknown` disk. Raises `StoreFailed`."""
        if folder.name not in self.unknown:
            return
        with self._records.surely():
            found = self._records.home.has([_key(folder)])
        if found:
            self.in_store.add(folder.name)
        self.unknown.discard(folder.name)
        if not folder.left:
            self.withdraw(folder)

    def forget(self, folder: DiskFolder) -> None:
        """The disk is deleted."""
        if folder.name in self.in_store:
            with suppress(StoreFailed):
                self._records.delete([_key(folder)])
        self.in_store.discard(folder.name)
        self.unknown.discard(folder.name)


def _key(folder: DiskFolder) -> str:
    return _PREFIX + folder.read(OFFERED)
