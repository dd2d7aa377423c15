"""A diskless replica stands for a disk in a shared pool, and links or copies its files when it is promoted.

It acknowledges each flush after the share has. So ending its session fences the disk's host, and a later
copy has every acknowledged write. It never becomes an ordinary replica, as nobody tracks what it lacks.
Nor does it become asynchronous, as it keeps no earlier state: its disk stays replicated instead.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import write_durably
from lucos.disks.mirrors.base import UNSURE, Base, write_state
from lucos.disks.pools.loan import borrow, give_back
from lucos.disks.pools.shared import TOKEN, Location, delete_data, read_state
from lucos.disks.pools.snapshot import Progress, snapshot
from lucos.images.blobs import Version

DISKLESS = "diskless"
"""A file in a diskless replica's folder, with the disk's `Location`."""
NOWHERE = Location("none", "none", "", "none")
_OTHER_BOOT = "another host"


def is_diskless(folder: Path) -> bool:
    return (folder / DISKLESS).exists()


def make_diskless(replica: Base, location: Location, version: Version) -> None:
    """Turn a closed replica into a diskless replica, and free its data."""
    write_durably(replica.folder / DISKLESS, msgspec.json.encode(location))
    for token in replica.folder.glob(f"{TOKEN}*"):
        token.unlink(missing_ok=True)
    delete_data(replica.folder)
    replica.state = replace(replica.state, boot="", logged=True, elsewhere=[], elsewhere_bitmap=b"")
    replica.follow(version)


def find_disk(folder: Path, own_disks: Path) -> Path:
    """The folder of the disk that the replica in `folder` stands for. Raises `OSError`."""
    try:
        return msgspec.json.decode((folder / DISKLESS).read_bytes(), type=Location).find(own_disks)
    except msgspec.MsgspecError:
        raise OSError(errno.EIO, f"{folder / DISKLESS} is damaged") from None


def empty_diskless(folder: Path, own_disks: Path) -> None:
    """Undo what an unfinished promotion of a closed replica has done."""
    with suppress(FileNotFoundError):
        give_back(find_disk(folder, own_disks), folder)
    delete_data(folder)


def fill_diskless(replica: Base, own_disks: Path, progress: Progress) -> Path | None:
    """Give a closed replica the disk's flushed data. Returns the disk's folder if the files are borrowed.

    The replica stays diskless, so a retry starts over.
    """
    find = partial(find_disk, replica.folder, own_disks)
    source = find()
    delete_data(replica.folder)
    borrowed = borrow(source, replica.folder)
    state = read_state(source) if borrowed else snapshot(find, replica.folder, progress)
    boot = state.boot if state.boot in ("", UNSURE) else _OTHER_BOOT
    write_state(replica.folder, replace(state, id=replica.state.id, own=False, boot=boot))
    return source if borrowed else None
