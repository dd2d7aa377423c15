"""Runs tests of the NBD server with the Python loop, and with the compiled core."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest

from lucos.disks.mirrors.local.blocks import WHOLE
from lucos.disks.nbd.core import library
from lucos.disks.nbd.core.block_map import BlockMap
from lucos.images import file_systems
from lucos.images.plain_file import PlainFile

CHUNK_BYTES = 256 << 10


def choose_loop(name: str, patch: pytest.MonkeyPatch) -> None:
    if name == "python":
        patch.setattr(library, "unavailable", lambda: library.Unavailable("a test", ""))
    elif missing := library.unavailable():
        # Containers often forbid io_uring. A missing build is a fault of `make setup`.
        (pytest.skip if "io_uring" in missing.reason else pytest.fail)(f"{missing.reason}: {missing.hint}")


class MappedFile(PlainFile):
    """A plain file that the core may serve."""

    is_replicated = False

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.file_system = file_systems.at(path)
        self.block_map = BlockMap(self, CHUNK_BYTES)

    def places(self, chunk: int) -> Iterable[tuple[int, int]]:
        return [(self.fd, WHOLE)]

    def group_places(self, first: int, count: int) -> Iterable[tuple[int, bytes]]:
        return [(self.fd, WHOLE.to_bytes(8) * count)]

    def overwritable(self, chunk: int, begin: int, end: int) -> bool:
        return True

    def group_overwritable(self, first: int, count: int) -> bool:
        return True

    def access_times(self) -> memoryview:
        return memoryview(bytearray(8 * (self.size_bytes // CHUNK_BYTES + 1)))

    def note_writes(self, *_) -> None:
        pass

    def shorten_notes(self) -> None:
        pass

    def close(self) -> None:
        self.block_map.close()
        super().close()
