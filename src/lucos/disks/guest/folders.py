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
"""Its VM has ended. Names the VM and the image that it began with, if they were known."""
BEGUN = ".begun"
"""Names its VM until the store knows that this disk began. `FRESH` may follow."""
SOURCE = ".source"
"""It came from another host. Says where the rest of it is."""
REPLICATED = ".replicated"
"""It is replicated. Two lines name its volume and the image that it began with: its *owner*."""
POLICY = ".policy"
"""Holds the `Policy` by which it chooses the host of its replica."""
WITHDRAWN = ".withdrawn"
"""Its last migration was given up. The destination may not have heard, and has older memory."""
OFFERED = ".offered"
"""A migration has begun. Holds a token; see `migration.handovers`."""
MARKS = (OFFERED, BEGUN, SOURCE, ENDED, LABEL, REPLICATED, POLICY, WITHDRAWN)
FRESH = " fresh"
LEFT = "left"
"""A file in the folder of a disk that another host took over: it takes no writes, and goes once copied."""


@ready
class Label(msgspec.Struct, frozen=True):
    """A disk is of `volume`, and began as the image `origin`. Nothing is kept of a `fresh` one."""

    volume: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.+-]*\Z", max_length=255)]
    origin: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    fresh: bool = False


class DiskFolder:
    """The disk called `name` among those in `root`. It need not exist.

    The disks in `handed_over` are left, although they lack the file `LEFT`.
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
        """What a file beside the disk says; "" if there is none."""
        try:
            return self.beside(suffix).read_text()
        except FileNotFoundError:
            return ""

    def write(self, suffix: str, text: str) -> None:
        write_durably(self.beside(suffix), text.encode())

    def unmark(self, *suffixes: str) -> None:
        for suffix in suffixes:
            self.beside(suffix).unlink(missing_ok=True)
