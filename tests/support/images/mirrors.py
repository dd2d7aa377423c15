"""What tests of mirrors share."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest

from lucos.common.errors import LucError
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.images.blobs.chunks import digest
from lucos.images.stores import StoreFailed
from lucos.images.stores.base import Data
from support.images.memory_store import MemoryStore

QUIET = MirrorSettings(learn=False)


def read(mirror: Mirror, offset: int = 0, size_bytes: int | None = None) -> bytes:
    """As a guest reads; to the end without `size_bytes`."""
    size_bytes = mirror.size_bytes - offset if size_bytes is None else size_bytes
    mirror.ready(offset, size_bytes)
    data = memoryview(bytearray(size_bytes))
    return bytes(data[: mirror.read_into(data, offset)])


def run(*functions: Callable[[], object]) -> None:
    """Call each in a thread; the first failure is raised here."""
    failures: list[BaseException] = []

    def call(function: Callable[[], object]) -> None:
        try:
            function()
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=call, args=(function,)) for function in functions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]


class LosingStore(MemoryStore):
    """When `losing`, creates one more object but loses the reply. From then on the store is `away`."""

    losing = away = False

    def create(self, key: str, data: Data) -> bool:
        created = super().create(key, data)
        self.away = self.losing
        self._answer()
        return created

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        self._answer()
        return super().get(key, offset, size_bytes)

    def back(self) -> None:
        self.losing = self.away = False

    def _answer(self) -> None:
        if self.away:
            raise StoreFailed("the store is away")


def read_seal(mirror: Mirror, seal: str) -> bytes:
    """A seal's data. Checks that its chunks, its changes and its hashes agree."""
    disk = mirror.seals.open(seal)
    buffer, changes = memoryview(bytearray(b"?" * disk.chunk_bytes)), dict(disk.changes())
    chunks = [bytes(buffer[: disk.read_chunk(index, buffer)]) for index in range(disk.base.chunks)]
    for index, (data, known) in enumerate(zip(chunks, disk.known_hashes(0, len(chunks)), strict=True)):
        assert known in (None, digest(data))
        assert changes.get(index, data) == data
        if known is None and index not in changes:
            with pytest.raises(LucError):
                disk.snapshot.refs(0, len(chunks))
    return b"".join(chunks)
