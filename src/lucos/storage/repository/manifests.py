"""What a backup consists of. Its manifest is written last, so a backup is whole or not there."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from lucos.images.blobs.tree import height
from lucos.model.ready import ready
from lucos.storage.repository.target import Damaged, Objects

BACKUPS = "backups/"
ID = re.compile(r"[0-9a-f]{12}")
"""The format of the ids of backups, sessions and notes."""


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes in chunks. `root` is the entry of its top page, and `data_bytes` leaves out chunks of zeros.

    `pieces` has the same size and smaller chunks. It holds the data of the chunks whose entries are split.
    """

    size_bytes: int
    chunk_bytes: int
    data_bytes: int
    root: bytes
    pieces: Stream | None = None

    @property
    def split_in(self) -> int:
        """The number of pieces in a chunk."""
        return self.chunk_bytes // self.pieces.chunk_bytes if self.pieces else 1

    @property
    def level(self) -> int:
        return height(-(-self.size_bytes // self.chunk_bytes))


class Disk(Stream, frozen=True, kw_only=True):
    """`about`, `codec` and `parts` are those of its image. `nvram` has UEFI variables and the TPM.

    `seal` identifies the state that was read, so that the next backup can ask for the changes since.
    """

    codec: str = "none"
    about: dict[str, str] = {}
    parts: dict[str, Stream] = {}
    nvram: dict[str, Stream] = {}
    seal: str = ""


@ready
class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup's manifest. `read_bytes` is the data that the target lacked, `sent_bytes` its stored size."""

    id: str
    name: str
    time_s: float
    labels: dict[str, str] = {}
    disks: dict[str, Disk] = {}
    documents: dict[str, Stream] = {}
    read_bytes: int = 0
    sent_bytes: int = 0

    def streams(self) -> Iterator[tuple[str, Stream]]:
        """All streams of the backup, each with the name of its disk or document."""
        for name, disk in self.disks.items():
            yield from ((name, each) for each in (disk, *disk.parts.values(), *disk.nvram.values()))
            if disk.pieces:
                yield name, disk.pieces
        yield from self.documents.items()

    @property
    def data_bytes(self) -> int:
        return sum(it.data_bytes - (it.pieces.data_bytes if it.pieces else 0) for _, it in self.streams())


@ready
class _Envelope(Backup, frozen=True, kw_only=True):
    """Hides a backup with pieces from 0.3.0, which would read split chunks as zeros.

    That release sees no disks, and all streams as numbered documents. So it can list, verify and prune.
    """

    backup: Backup | None = None

    def opened(self) -> Backup:
        return self.backup or Backup(**{name: getattr(self, name) for name in Backup.__struct_fields__})


def write_manifest(objects: Objects, backup: Backup) -> None:
    if any(disk.pieces for disk in backup.disks.values()):
        streams = {str(number): stream for number, (_, stream) in enumerate(backup.streams())}
        shown = msgspec.structs.replace(backup, disks={}, documents=streams)
        backup = _Envelope(**msgspec.structs.asdict(shown), backup=backup)
    objects.write(BACKUPS + backup.id, backup)


def read_manifest(objects: Objects, backup_id: str) -> Backup:
    return objects.read(BACKUPS + backup_id, _Envelope).opened()


def backup_ids(objects: Objects) -> list[str]:
    return [*filter(ID.fullmatch, objects.sizes(BACKUPS))]


def read_manifests(objects: Objects, ids: list[str] | None = None) -> dict[str, Backup | Damaged]:
    found = objects.read_all(BACKUPS.__add__, backup_ids(objects) if ids is None else ids, _Envelope)
    return {name: each if isinstance(each, Damaged) else each.opened() for name, each in found.items()}
