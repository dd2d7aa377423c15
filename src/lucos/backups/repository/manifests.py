"""What a backup consists of. Its manifest is written last, so a backup is whole or not there."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from lucos.backups.repository.target import Damaged, Objects
from lucos.images.blobs.tree import height
from lucos.model.ready import ready

BACKUPS = "backups/"
ID = re.compile(r"[0-9a-f]{12}")
"""The format of the ids of backups, sessions and notes."""


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes in chunks. `root` is the entry of its top page, and `data_bytes` leaves out chunks of zeros."""

    size_bytes: int
    chunk_bytes: int
    data_bytes: int
    root: bytes

    @property
    def level(self) -> int:
        return height(-(-self.size_bytes // self.chunk_bytes))


class Disk(Stream, frozen=True, kw_only=True):
    """`about`, `codec` and `parts` are those of its image. `nvram` has UEFI variables and the TPM."""

    codec: str = "none"
    about: dict[str, str] = {}
    parts: dict[str, Stream] = {}
    nvram: dict[str, Stream] = {}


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
        yield from self.documents.items()


def backup_ids(objects: Objects) -> list[str]:
    return [*filter(ID.fullmatch, objects.sizes(BACKUPS))]


def read_manifests(objects: Objects, ids: list[str] | None = None) -> dict[str, Backup | Damaged]:
    return objects.read_all(BACKUPS.__add__, backup_ids(objects) if ids is None else ids, Backup)
