"""A store with disks, and a target for their backups."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Iterable
from pathlib import Path

import pytest

from lucos.images.blobs import Blobs, Snapshot
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.formats.qemu import Progress
from lucos.images.stores import FileStore
from lucos.storage.repository import Backup, Repository, Target, new_key
from lucos.storage.repository.contents import Content
from lucos.storage.repository.repository import Source

CHUNK = 4096
PIECE = CHUNK // 4
BRANCH = 128 * 128
"""Chunks below one page of level 1."""


def noise(seed: object, size_bytes: int = CHUNK) -> bytes:
    return random.Random(str(seed)).randbytes(size_bytes)


def content(snapshot: Snapshot) -> dict[int, bytes]:
    """All that is not zeros, by its offset."""
    return {offset: snapshot.read(offset, size_bytes) for offset, size_bytes in snapshot.extents()}


class Site:
    """The image `db` of `blobs`, whose disk has three levels of pages, and a new repository."""

    def __init__(self, folder: Path, blobs: Blobs, target: Target | None = None) -> None:
        self.folder, self.blobs = folder, blobs
        self.target = target or Target(str(folder / "nas"), new_key())
        self.nas = Path(self.target.address)
        Repository.create(self.target)
        with blobs.protecting():
            self.blob = blobs.create(3 * BRANCH * CHUNK, chunk_bytes=CHUNK)
            Catalogue(blobs).add("db", self.blob, about={"of": "vm", "firmware": "uefi"})

    def open(self, host: str = "h1") -> Repository:
        return Repository.open(self.target, self.folder / host)

    def write(self, seed: object, indexes: Iterable[int]) -> Snapshot:
        chunks = [(index, noise((seed, index))) for index in indexes]
        return self.blobs.snapshot(
            self.blobs.commit(self.blob, chunks, base=self.blobs.latest(self.blob).number)
        )

    def back_up(self, snapshot: Snapshot, host: str = "h1", progress: Progress | None = None) -> Backup:
        with self.open(host) as repository:
            return repository.write("shop", {"db": Source(snapshot)}, progress=progress)

    def back_up_pieces(
        self, disk: Snapshot | Content, parent: Backup | None = None, host: str = "h1"
    ) -> Backup:
        with self.open(host) as repository:
            return repository.write(
                "shop", {"db": Source(disk)}, piece_bytes=PIECE, parent=parent.id if parent else ""
            )

    def check(self, backup: Backup, snapshot: Snapshot) -> None:
        """With the target and the key alone, the backup gives this disk."""
        with Repository.open(self.target) as repository:
            pages = repository.pages
            disk = repository.backup(backup.id).disks["db"]
            found = {index: data for index, _, data in pages.fetch(pages.chunks(disk), disk)}
        indexes = (first + at for first, count in snapshot.tree.runs() for at in range(count))
        assert found == {index: snapshot.read(index * CHUNK, CHUNK) for index in indexes}

    def packs(self) -> list[Path]:
        """The largest first."""
        return sorted(self.nas.glob("data/*/*"), key=lambda path: -path.stat().st_size)


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def bad_sector(monkeypatch: pytest.MonkeyPatch, path: Path, offset: int) -> None:
    """Reads of this byte of a file fail with EIO."""
    pread, preadv = os.pread, os.preadv

    def check(fd: int, size_bytes: int, at: int) -> int:
        if at <= offset < at + size_bytes and os.readlink(f"/proc/self/fd/{fd}") == str(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return fd

    monkeypatch.setattr(os, "pread", lambda fd, size, at: pread(check(fd, size, at), size, at))
    monkeypatch.setattr(os, "preadv", lambda fd, into, at: preadv(check(fd, len(into[0]), at), into, at))


def packed_store(root: Path) -> FileStore:
    (root / "packs").mkdir(parents=True)
    return FileStore(root)


def locate(store: FileStore, data: bytes) -> tuple[Path, int]:
    """The pack of a store that has this data, and the offset in it."""
    packs = Path(store.root).glob("packs/*.pack")
    return next((pack, at) for pack in packs if (at := pack.read_bytes().find(data)) >= 0)
