"""Shares one mirror among all clients that have a version open."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Lock

from lucos.common.errors import Refused, UnknownObject
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs

LOCKS = 64
"""Versions share locks, held while a mirror is opened or closed, which may take long."""


class SharedMirrors:
    """Mirrors in folders below `folder`, named after their initial version.

    `close` deletes the mirrors that were never opened for writing. The others stay until `discard`.
    """

    def __init__(self, blobs: Blobs, folder: Path) -> None:
        self._blobs = blobs
        self._folder = folder
        self._open: dict[Path, tuple[Mirror, int]] = {}
        self._passing: set[Path] = set()
        self._locks = [Lock() for _ in range(LOCKS)]

    def take(self, blob: str, number: int, *, writing: bool) -> Mirror:
        """The version's mirror, to be given back by `release`. Raises `LucError` or `OSError`."""
        folder = self._at(blob, number)
        with self._lock(folder):
            mirror, users = self._open.get(folder) or (self._begin(folder, blob, number), 0)
            self._open[folder] = mirror, users + 1
            if writing:
                self._passing.discard(folder)
            return mirror

    def release(self, blob: str, number: int) -> None:
        folder = self._at(blob, number)
        with self._lock(folder):
            mirror, users = self._open.pop(folder)
            if users > 1:
                self._open[folder] = mirror, users - 1
            else:
                mirror.close()

    def discard(self, blob: str, number: int) -> None:
        """Discard the local writes to a version. Raises `Refused` while it is open."""
        folder = self._at(blob, number)
        with self._lock(folder):
            if folder in self._open:
                raise Refused(f"version {number} of blob {blob} is in use")
            self._delete(folder)

    def close(self) -> None:
        """Close all mirrors, and delete the read-only ones."""
        with ExitStack() as all_of_them:
            while self._open:
                all_of_them.callback(self._open.popitem()[1][0].close)
        for folder in list(self._passing):
            self._delete(folder)

    def _at(self, blob: str, number: int) -> Path:
        return self._folder / f"{blob}-{number}"

    def _lock(self, folder: Path) -> Lock:
        return self._locks[hash(folder) % LOCKS]

    def _begin(self, folder: Path, blob: str, number: int) -> Mirror:
        with suppress(UnknownObject):  # there is none yet, or its making was cut short
            return Mirror.open(folder, self._blobs)
        mirror = Mirror.create(folder, self._blobs, self._blobs.open(blob, number))
        self._passing.add(folder)
        return mirror

    def _delete(self, folder: Path) -> None:
        with suppress(UnknownObject):
            Mirror.delete(folder, self._blobs)
        self._passing.discard(folder)
