"""A diskless replica stands for a disk in a shared pool, and clones that disk when it is promoted.

It acknowledges each flush after the share has. So ending its session fences the disk's host, and a later
clone has every acknowledged write. It never becomes an ordinary replica, as nobody tracks what it lacks.
"""

from __future__ import annotations

import errno
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import write_durably
from lucos.disks.mirrors.base import UNSURE, Base, write_state
from lucos.disks.pools.shared import Location, clone_mirror, delete_data
from lucos.images.blobs import Version

DISKLESS = "diskless"
"""A file in a diskless replica's folder, with the disk's `Location`."""
_OTHER_BOOT = "another host"


def is_diskless(folder: Path) -> bool:
    return (folder / DISKLESS).exists()


def make_diskless(replica: Base, location: Location, version: Version) -> None:
    """Turn a closed replica into a diskless replica, and free its data."""
    write_durably(replica.folder / DISKLESS, msgspec.json.encode(location))
    delete_data(replica.folder)
    replica.state = replace(replica.state, boot="", logged=True, elsewhere=[], elsewhere_bitmap=b"")
    replica.follow(version)


def find_disk(folder: Path, own_disks: Path) -> Path:
    """The folder of the disk that the replica in `folder` stands for. Raises `OSError`."""
    try:
        return msgspec.json.decode((folder / DISKLESS).read_bytes(), type=Location).find(own_disks)
    except msgspec.MsgspecError:
        raise OSError(errno.EIO, f"{folder / DISKLESS} is damaged") from None


def fill_diskless(replica: Base, own_disks: Path) -> None:
    """Give a closed replica the disk's flushed data. It stays diskless, so a retry clones again."""
    state = clone_mirror(find_disk(replica.folder, own_disks), replica.folder)
    boot = state.boot if state.boot in ("", UNSURE) else _OTHER_BOOT
    write_state(replica.folder, replace(state, id=replica.state.id, own=False, boot=boot))
