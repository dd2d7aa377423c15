"""What a backup reads: a version of the image store, a document, or a sealed disk."""

from __future__ import annotations

from typing import Protocol

from lucos.images.blobs import CHUNK_BYTES, Snapshot
from lucos.images.blobs.tree import FANOUT, NOTHING
from lucos.images.stores.base import Data


class Content(Protocol):
    """Immutable data in chunks. `seal` identifies a disk's state for `changed`, or is empty."""

    size_bytes: int
    chunk_bytes: int
    codec: str
    seal: str

    def changed(self, since: str, /) -> bytes | None:
        """A byte for each chunk: 0 if it is as at the seal `since`. None in any doubt, or without a seal."""

    def hashes(self, leaf: int) -> dict[int, bytes | None]:
        """The hashes of a leaf's chunks by position. Omits known zeros, and has None where it would read."""

    def read(self, index: int) -> Data:
        """Read a chunk, from any thread."""


class StoredContent:
    seal = ""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self.size_bytes, self.chunk_bytes = snapshot.size_bytes, snapshot.chunk_bytes
        self.codec = snapshot.codec

    def changed(self, _since: str) -> None:
        return None

    def hashes(self, leaf: int) -> dict[int, bytes | None]:
        if self._snapshot.tree.leaf_pointer(leaf * FANOUT) == NOTHING:
            return {}
        return {at: ref.hash for at, ref in enumerate(self._snapshot.refs(leaf * FANOUT, FANOUT)) if ref}

    def read(self, index: int) -> Data:
        (ref,), buffer = self._snapshot.refs(index, 1), memoryview(bytearray(self.chunk_bytes))
        return buffer[: self._snapshot.read_ref(index, ref, buffer) if ref else 0]


class Document:
    chunk_bytes, codec, seal = CHUNK_BYTES, "none", ""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.size_bytes = len(data)

    def changed(self, _since: str) -> None:
        return None

    def hashes(self, leaf: int) -> dict[int, bytes | None]:
        return dict.fromkeys(range(min(FANOUT, -(-self.size_bytes // CHUNK_BYTES) - leaf * FANOUT)))

    def read(self, index: int) -> Data:
        return self._data[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES]
