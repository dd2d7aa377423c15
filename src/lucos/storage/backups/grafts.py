"""The tree of a restored image, of which only the top is written at once.

The top points into versions of a blob without a name, the *graft*: one for each branch of 128 leaves, with
the branch's own node first. The nodes follow from the backup's pages, so readers make those that the store
lacks. Like the source of a clone, the graft stays for as long as others refer to its nodes.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

from lucos.images.blobs import ChunkRef, Version
from lucos.images.blobs.chunks import digest
from lucos.images.blobs.headers import HEADER_BYTES
from lucos.images.blobs.tree import FANOUT, INNER_BYTES, LEAF_BYTES, NOTHING, SEAL_BYTES, pointer_to, seal
from lucos.storage.repository.manifests import Disk
from lucos.storage.repository.pages import Entry, Pages, entries_of, root_of, sound

_NO_CHUNK = bytes(LEAF_BYTES // FANOUT)


class Graft:
    """Builds an image's tree nodes from a backup's pages. Methods raise `Damaged` and `StoreAway`."""

    def __init__(self, blob: str, pages: Pages, disk: Disk) -> None:
        self._blob = blob
        self._pages = pages
        self._disk = disk
        self._level = min(disk.level, 1)

    def top(self, blob: str, note: str, intent: str) -> tuple[Version, bytes]:
        """Version 1 of the image's blob, and its nodes."""
        nodes = bytearray()

        def grow(entry: Entry | None, level: int, index: int) -> bytes:
            if entry is None:
                return NOTHING
            if level == self._level:
                return pointer_to(self._blob, index + 1, HEADER_BYTES)
            page = self._pages.page(entry)
            node = b"".join([grow(page.get(at), level - 1, index * FANOUT + at) for at in range(FANOUT)])
            pointer = pointer_to(blob, 1, HEADER_BYTES + len(nodes))
            nodes.extend(node + seal(node, pointer))
            return pointer

        root = grow(root_of(self._disk), self._disk.level, 0)
        return self._version(blob, 1, root, bytes(nodes), note=note, intent=intent), bytes(nodes)

    def numbers(self) -> Iterator[int]:
        """The graft's version numbers. All-zero branches have no version."""
        branches = -(-self._disk.size_bytes // (self._disk.chunk_bytes * FANOUT**2))
        return (index + 1 for index in range(branches) if self._pages.find(self._disk, index, self._level))

    def branch(self, number: int) -> tuple[Version, bytes]:
        """One version of the graft, and its nodes."""
        entry = self._pages.find(self._disk, number - 1, self._level)
        root = pointer_to(self._blob, number, HEADER_BYTES)
        page = self._pages.page(entry) if entry else {}
        if self._level == 0:
            nodes = [(_leaf(page), root)]
        else:
            first = HEADER_BYTES + INNER_BYTES + SEAL_BYTES
            offsets = {at: first + order * (LEAF_BYTES + SEAL_BYTES) for order, at in enumerate(page)}
            pointers = {at: pointer_to(self._blob, number, offset) for at, offset in offsets.items()}
            leaves = (_leaf(entries_of(sound(each))) for each in self._pages.read(page.values(), page=True))
            inner = b"".join(pointers.get(at, NOTHING) for at in range(FANOUT))
            nodes = [(inner, root), *zip(leaves, pointers.values(), strict=True)]
        data = b"".join(node + seal(node, pointer) for node, pointer in nodes)
        return self._version(self._blob, number, root, data, dropped=True), data

    def _version(
        self,
        blob: str,
        number: int,
        root: bytes,
        nodes: bytes,
        *,
        note: str = "",
        intent: str = "",
        dropped: bool = False,
    ) -> Version:
        disk = self._disk
        return Version(
            blob=blob,
            number=number,
            size_bytes=disk.size_bytes,
            chunk_bytes=disk.chunk_bytes,
            codec=disk.codec,
            root=root,
            nodes=digest(nodes),
            time_s=time.time(),
            note=note,
            intent=intent,
            dropped=dropped,
        )


def ref_of(entry: Entry) -> ChunkRef:
    """The ref of a restored chunk. Always uncompressed, as the ref is needed before the data."""
    return ChunkRef(entry.hash, 0)


def _leaf(page: dict[int, Entry]) -> bytes:
    return b"".join([ref_of(page[at]).pack() if at in page else _NO_CHUNK for at in range(FANOUT)])
