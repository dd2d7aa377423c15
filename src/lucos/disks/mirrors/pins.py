"""The pins of a host's mirrors, whether these are open or not."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from lucos.common.errors import OperationFailed, UnknownObject
from lucos.disks.mirrors.base import FILE, STRAY_PINS, Base, MirrorState
from lucos.disks.mirrors.local.chain import CHAIN, Chain
from lucos.disks.pools.layout import in_all_pools
from lucos.disks.pools.watchdog import bounded
from lucos.images.blobs import Blobs
from lucos.images.blobs.blobs import pin_key
from lucos.images.blobs.pins import REMOVED, all_named, release_removed
from lucos.images.stores.base import NoObject, keys_in

_HOLDER = "holder-"
"""Prefix of an empty file named after the mirror's id. Identifies its pins if the state is damaged."""

log = logging.getLogger(__name__)


def note_holder(folder: Path, holder: str) -> None:
    with suppress(OSError):  # a disk opens on a full drive, too
        (folder / f"{_HOLDER}{holder}").touch()


def pins_held(folder: Path, blobs: Blobs) -> list[str]:
    """The keys of a mirror's pins. Raises `UnknownObject` if there is no mirror."""
    try:
        state = Base(folder, blobs).state
    except OperationFailed as error:
        holders = {path.name.removeprefix(_HOLDER) for path in folder.glob(f"{_HOLDER}*")}
        if not holders:
            log.warning("this disk's pinned version is unknown, so the pin stays: %s", error)
        return _pins_by(holders, blobs)
    found = [pin_key(state.id, state.blob, state.number)] if state.own else []
    if found and (state.boot or (folder / STRAY_PINS).exists() or (folder / CHAIN).exists()):
        return sorted({*found, *_pins_by({state.id}, blobs)})
    return found


def _pins_by(holders: set[str], blobs: Blobs) -> list[str]:
    keys = keys_in(blobs.records.home, "pins/") if holders else []
    return [key for key in keys if key.rpartition("/")[2] in holders]


def renew_pins(blobs: Blobs, roots: Sequence[Path]) -> None:
    """Renew the pins of all mirrors below `roots`. Idempotent. Raises `LucError` or `OSError`.

    A pin lacks its host's name after an upgrade, and is marked or deleted after its host was removed.
    The first root is that of the guests' disks, which pools extend.
    """
    seen: set[Path] = set()
    pooled = in_all_pools(roots[0])[1:] if roots else []
    readable = [*filter(_is_readable, pooled)]
    roots, whole, pinned = [*roots, *readable], readable == pooled, True
    # Twice: a folder that is renamed meanwhile may be missed once.
    for _ in range(2):
        found = {Path(folder) for root in roots for folder, _, files in os.walk(root) if FILE in files}
        for folder in found - seen:
            try:
                _renew(blobs, folder)
            except UnknownObject as error:
                log.warning("the disk in %s has lost the version that it is based on: %s", folder, error)
                pinned = False
            except (msgspec.MsgspecError, UnicodeError) as error:
                log.error("%s is damaged, so its pin gets no name: %s", folder / FILE, error)
                whole = False
        seen |= found
    if whole := whole and all(map(_is_readable, pooled)):
        all_named(blobs)
    if whole and pinned:
        release_removed(blobs, blobs.node)  # of mirrors that have gone, or went on from another version


def _is_readable(root: Path) -> bool:
    try:
        bounded(root.parent, partial(os.listdir, root))
    except OSError:
        return False
    return True


def _renew(blobs: Blobs, folder: Path) -> None:
    try:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)  # it stays the same folder under another name
    except FileNotFoundError:
        return
    try:
        for pin in _pins_in(fd):
            try:
                if blobs.records.home.get(pin_key(*pin)).decode() == blobs.node:
                    continue
            except NoObject:
                blobs.pin(*pin)
                blobs.records.delete([pin_key(*pin) + REMOVED])
            else:  # `pin` would give it up if somebody tried to drop the version just now
                blobs.records.put(pin_key(*pin), blobs.node.encode())
            if pin not in _pins_in(fd):  # it was committed or deleted meanwhile
                blobs.unpin(*pin)
    finally:
        os.close(fd)


def _pins_in(folder_fd: int) -> list[tuple[str, str, int]]:
    """Holder, blob and number of the pins that a mirror needs: for its base, then for its seals."""

    def read(name: str) -> bytes:
        with open(name, "rb", opener=partial(os.open, dir_fd=folder_fd)) as file:
            return file.read()

    try:
        state = msgspec.json.decode(read(FILE), type=MirrorState)
    except FileNotFoundError:
        return []
    bases = [(state.blob, state.number)]
    with suppress(FileNotFoundError):
        bases += msgspec.json.decode(read(CHAIN), type=Chain).bases - {*bases}
    return [(state.id, *base) for base in bases] if state.own else []
