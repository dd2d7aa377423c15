"""The files of one disk on this host: its mirror's folder, and the marks in and beside that."""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path
from typing import Annotated

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.disks.mirrors.base import FILE as MIRROR_STATE
from lucos.model.ready import ready

LABEL = ".volume"
"""Holds the disk's `Label`. Disks of earlier releases get one when they are first listed."""
ENDED = ".ended"
"""Marker: the disk's VM has stopped. Names the VM and its origin image, if known."""
BEGUN = ".begun"
"""Marker: the store has not recorded this disk as the writer yet. Names the VM; `FRESH` may follow."""
SOURCE = ".source"
"""Marker: the disk was migrated here. Holds the address of the source host."""
SOURCE_HOST = ".source-host"
"""Holds the name of that host, whose address may change."""
REPLICATED = ".replicated"
"""Marker: the disk is replicated. Two lines, its *owner*, name its volume and its origin image."""
POLICY = ".policy"
"""Holds the `Policy` by which it chooses the host of its replica."""
WITHDRAWN = ".withdrawn"
"""Marker: the last migration was cancelled. The destination may not know, and has stale memory."""
OFFERED = ".offered"
"""A migration has begun. Holds a token; see `migration.handovers`."""
MARKS = (OFFERED, BEGUN, SOURCE, SOURCE_HOST, ENDED, LABEL, REPLICATED, POLICY, WITHDRAWN)
FRESH = " fresh"
LEFT = "left"
"""Marker in a disk's folder: another host took the disk over. It is read-only, and deleted once copied."""


@ready
class Label(msgspec.Struct, frozen=True):
    """A disk's `volume` and `origin` image. A `fresh` disk is discarded when its VM stops."""

    volume: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.+-]*\Z", max_length=255)]
    origin: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    fresh: bool = False


class DiskFolder:
    """The folder of the disk `name` in `root`. The folder need not exist.

    The disks in `handed_over` count as taken over by another host, even without the file `LEFT`.
    """

    def __init__(self, root: Path, name: str, handed_over: Container[str] = ()) -> None:
        self._handed_over = handed_over
        self.name = name
        self.path = root / name
        self._root = root

    @property
    def exists(self) -> bool:
        return (self.path / MIRROR_STATE).exists()

    @property
    def ended(self) -> bool:
        return self.beside(ENDED).exists()

    @property
    def left(self) -> bool:
        return self.name in self._handed_over or (self.path / LEFT).exists()

    @property
    def untold(self) -> bool:
        return self.beside(BEGUN).exists()

    @property
    def label(self) -> Label | None:
        try:
            return msgspec.json.decode(self.read(LABEL), type=Label)
        except msgspec.MsgspecError:
            return None

    @property
    def fresh(self) -> bool:
        label = self.label
        return label is not None and label.fresh

    def write_label(self, label: Label) -> None:
        write_durably(self.beside(LABEL), msgspec.json.encode(label))

    def mark_untold(self, label: Label) -> None:
        self.write(BEGUN, f"{label.volume}{FRESH if label.fresh else ''}")

    def beside(self, suffix: str) -> Path:
        return self._root / f"{self.name}{suffix}"

    def read(self, suffix: str) -> str:
        """The content of a marker file; "" if it does not exist."""
        try:
            return self.beside(suffix).read_text()
        except FileNotFoundError:
            return ""

    def write(self, suffix: str, text: str) -> None:
        write_durably(self.beside(suffix), text.encode())

    def unmark(self, *suffixes: str) -> None:
        for suffix in suffixes:
            self.beside(suffix).unlink(missing_ok=True)
