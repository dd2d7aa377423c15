"""One disk in the disk service."""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event
from typing import Literal

from lucos.common.errors import OperationFailed
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.guest.nvram import Files
from lucos.disks.migration.incoming_disk import IncomingDisk, mirror_of
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.chain import Chain, Seal, read_chain
from lucos.disks.replicas.primary import HandoverResult
from lucos.images.blobs import Version


@dataclass
class Departure:
    """The progress of a migration to another host."""

    announced: bool = False
    freezing: Event = field(default_factory=Event)
    """Set when the destination takes the disk over. It aborts background saves."""
    result: HandoverResult | None = None
    """Cached because the reply may get lost."""
    in_doubt: bool = False
    """The previous service offered the disk, and the store may have recorded its handover."""


class GuestDisk(DiskFolder):
    """A disk's files and record, plus what lasts only as long as the process."""

    def __init__(self, root: Path, name: str) -> None:
        super().__init__(root, name)
        self.served: Mirror | IncomingDisk | None = None
        self.cut_off = False
        """Only this host has lost the disk's shared pool."""
        self.hydrated = False
        """It is known to need no copy from a backup."""
        self.departure = Departure()
        self.retry: Literal["open", "delete"] | None = None
        """What failed for lack of the store or of a writable drive."""
        self.checkpoint: tuple[Future[Version], Files] | None = None
        self.cargo_token = ""
        """See `actors.cargo.Begin`."""
        self.seal_progress = ""
        """A text for users while a seal is uploaded or restored."""
        self.awaited_by: tuple[str, int] | None = None
        """The VM whose start waits for this disk, and the bytes that were still on the migration source."""

    @property
    def chain(self) -> Chain:
        """A disk whose list of layers is damaged has no seal that can be read."""
        try:
            return read_chain(self.path) if self.exists else Chain()
        except OperationFailed:
            return Chain()

    @property
    def seals(self) -> dict[str, Seal]:
        """By id, oldest first."""
        return {seal.id: seal for seal in self.chain.seals}

    @property
    def is_linked(self) -> bool:
        """Such a disk stays open, as only its merges end the sharing."""
        with suppress(OSError):  # its pool has failed
            return self.chain.linked
        return False

    def knows_seal(self, seal: str) -> bool:
        """Whether the disk has the seal, or has evicted it."""
        return (chain := self.chain).position(seal) is not None or seal in chain.evicted

    @property
    def mirror(self) -> Mirror | None:
        return mirror_of(self.served)
