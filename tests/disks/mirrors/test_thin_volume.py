"""A mirror on a real file system on an overcommitted thin volume."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from subprocess import check_call
from typing import NamedTuple

import pytest

from lucos.disks.mirrors import Mirror
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.blobs import Blobs
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read
from support.images.nbd_client import Client
from support.storage.mounts import mounted, tmpfs

MIB = 1 << 20


class Thin(NamedTuple):
    folder: Path
    grow: Callable[[], None]


@pytest.fixture
def thin(tmp_path: Path) -> Iterator[Thin]:
    """A 200 MiB ext4 file system backed by 48 MiB."""
    with tmpfs(tmp_path / "pool", 48 * MIB) as pool:
        (pool / "medium").touch()
        os.truncate(pool / "medium", 200 * MIB)
        # With a journal for which there is no room it would take no more changes at all.
        check_call(["mkfs.ext4", "-q", "-F", "-O", "^has_journal", "-E", "nodiscard", pool / "medium"])
        with mounted(tmp_path / "volume", "-o", "loop", pool / "medium") as volume:
            yield Thin(volume, lambda: check_call(["mount", "-o", "remount,size=300M", pool]))


def fill(folder: Path) -> None:
    with (folder / "others").open("wb", buffering=0) as file, suppress(OSError):
        for _ in range(150):
            file.write(os.urandom(MIB))
            os.fsync(file.fileno())


def test_a_guest_survives_that_its_volume_is_full_for_a_while(thin: Thin) -> None:
    blobs = Blobs([MemoryStore()])
    blob = blobs.create(32 * MIB)
    blobs.write(blob, 0, b"b" * MIB)
    disk = Mirror.create(thin.folder / "mirror", blobs, blobs.open(blob), QUIET)
    try:
        disk.write(0, memoryview(b"f" * 300_000))
        disk.flush()
        fill(thin.folder)
        disk.write(0, memoryview(b"n" * 8192))
        disk.write(20 * MIB, memoryview(b"n" * 300_000))
        for _ in range(2):
            with pytest.raises(OSError, match="No space"):
                disk.flush()
        thin.grow()
        disk.flush()
        os.posix_fadvise(disk.fd, 0, 0, os.POSIX_FADV_DONTNEED)  # what follows comes from the medium
        assert read(disk, 0, MIB) == b"n" * 8192 + b"f" * (300_000 - 8192) + b"b" * (MIB - 300_000)
        assert read(disk, 20 * MIB, 300_001) == b"n" * 300_000 + b"\0"
        version = disk.commit()
        assert blobs.read(version.blob, version.number, 20 * MIB, 300_000) == b"n" * 300_000
    finally:
        thin.grow()
        disk.close()
        blobs.close()


def test_overwrites_by_nbd_survive_a_full_volume_and_a_full_file_system(thin: Thin, tmp_path: Path) -> None:
    def write(offset: int) -> int:
        return client.ask(wire.WRITE, offset, len(data), data).error

    data = os.urandom(32 << 10)
    with (
        closing(Blobs([MemoryStore()])) as blobs,
        closing(Mirror.create(thin.folder / "mirror", blobs, blobs.open(blobs.create(MIB)), QUIET)) as disk,
        closing(NbdServer([Export("", disk)], f"unix:{tmp_path}/s")) as server,
        Client(f"{tmp_path}/s") as client,
    ):
        client.sock.settimeout(600)
        client.choose()
        disk.clear(0, MIB, punch=True)  # present blocks that have no space yet
        disk.flush()
        fill(thin.folder)
        assert write(0) == 0
        assert client.ask(wire.FLUSH).error == errno.ENOSPC
        thin.grow()
        assert client.ask(wire.FLUSH).error == 0
        with (thin.folder / "rest").open("wb") as rest, pytest.raises(OSError, match="No space"):
            os.posix_fallocate(rest.fileno(), 0, 200 * MIB)
        assert write(MIB // 2) == server.health()[""].fault.errno == errno.ENOSPC
        (thin.folder / "rest").unlink()
        assert write(MIB // 2) == client.ask(wire.FLUSH).error == 0
        os.posix_fadvise(disk.fd, 0, 0, os.POSIX_FADV_DONTNEED)
        assert client.ask(wire.READ, 0, MIB).data == 2 * data.ljust(MIB // 2, b"\0")
