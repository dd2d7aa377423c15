"""A migration within a shared pool: the source closes the disk, and the destination hard-links its files.

One empty file in the source's folder says which host may open them. The server renames it atomically.

    kept <-> lent <-> borrowed -> taken

The source renames between the first two, and the destination between the others. Until the disk is its own,
the destination changes no data, so it can give the files back. Calls raise `OSError`.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from time import monotonic

from lucos.common.atomic_files import sync_folder
from lucos.common.errors import Refused
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.mirrors.base import note_stray_pins
from lucos.disks.mirrors.local.chain import CHAIN
from lucos.disks.pools.layout import is_shared
from lucos.disks.pools.shared import BORROWED, TAKEN, TOKEN, delete_data, has_moved, is_data
from lucos.images.plain_file import drop_cached

RESERVED_S = 30.0
"""For so long a reader, such as a backup, does not end a loan. The destination would then copy the disk."""
_KEPT, _LENT = f"{TOKEN}kept", f"{TOKEN}lent-"


def lend(folder: DiskFolder, replica: str) -> None:
    """Offer a cleanly closed disk to a diskless replica."""
    if (folder.path / CHAIN).exists():  # which tells of the seals' pins, and is deleted before them
        note_stray_pins(folder.path)
    (folder.path / _KEPT).touch()
    sync_folder(folder.path)
    folder.update(lent_to=replica)
    folder.reserved_until_s = monotonic() + RESERVED_S
    _advance(folder.path, _KEPT, _LENT + replica)


def reclaim(folder: DiskFolder) -> None:
    """End a loan, before the disk is opened or renamed. Raises `Refused` if the destination has the files."""
    if replica := folder.record.lent_to:
        reserved = monotonic() < folder.reserved_until_s
        if not reserved and _advance(folder.path, _LENT + replica, _KEPT):
            folder.update(lent_to="")
            return
    elif not (is_shared(folder.record.pool) and has_moved(os.listdir(folder.path))):
        return
    why = f"another host has taken over the files of the disk {folder.name}"
    raise Refused(why, hint="luc disk ls shows which host has it")


def free_if_taken(folder: DiskFolder) -> None:
    """Delete this host's links, so that the disk no longer claims to have seals."""
    if TAKEN in os.listdir(folder.path):
        delete_data(folder.path)


def borrow(source: Path, replica: Path) -> bool:
    """Link the files into the folder `replica`, which has no data. False unless they are lent to it."""
    if not _advance(source, _LENT + replica.name, BORROWED + replica.name):
        return False
    for name in filter(is_data, os.listdir(source)):
        os.link(source / name, replica / name)
        with (replica / name).open("rb") as file:
            drop_cached(file.fileno())  # this host may have had the file before
    return True


def give_back(source: Path, replica: Path) -> None:
    """Undo `borrow`, if it happened. The replica is closed."""
    if BORROWED + replica.name in os.listdir(source):
        delete_data(replica)
        sync_folder(replica)
        _advance(source, BORROWED + replica.name, _LENT + replica.name)


def keep(source: Path, replica: str) -> None:
    with suppress(OSError):  # `borrowed` bars the source as well
        _advance(source, BORROWED + replica, TAKEN)


def _advance(folder: Path, before: str, after: str) -> bool:
    """Idempotent, as NFS may repeat a rename whose answer got lost."""
    os.listdir(folder)  # revalidates the cached names
    with suppress(FileNotFoundError):
        (folder / before).rename(folder / after)
    sync_folder(folder)
    return after in os.listdir(folder)
