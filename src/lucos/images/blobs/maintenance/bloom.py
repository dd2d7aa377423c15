"""A Bloom filter of chunks: a set of fixed size, with false positives but no false negatives."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable

from lucos.images.blobs.chunks import ID_BYTES, ChunkRef

WORDS_MIN = 4 << 20
"""32 MiB. With the chunks of 4 TiB, the false-positive rate is 1 in 200."""
CHUNKS_A_WORD = 8
"""Beyond 8 TiB the filter grows by a byte per chunk, with a false-positive rate of 1 in 30."""

_TWO_BITS = [1 << (bits & 63) | 1 << (bits >> 6) for bits in range(4096)]


class ChunkFilter:
    """Each chunk sets up to four bits of one word. A random salt varies the false positives per filter."""

    def __init__(self, chunks: int = 0) -> None:
        """`chunks` is the expected number of entries."""
        self.chunks = 0
        """A lower bound on the number of distinct chunks added."""
        self._salt = os.urandom(8)
        # Pages count as memory only once they are used.
        self._words = memoryview(mmap.mmap(-1, 8 * max(WORDS_MIN, chunks // CHUNKS_A_WORD))).cast("Q")

    def add(self, entries: Iterable[bytes]) -> None:
        """Add packed `ChunkRef`s."""
        words = self._words
        for entry in entries:
            at, bits = self._place(entry)
            if words[at] & bits != bits:
                words[at] |= bits
                self.chunks += 1

    def __contains__(self, key: str) -> bool:
        """False only if the chunk with this key was not added, or it is no chunk's key."""
        if not key.startswith("chunks/"):
            return False
        try:
            at, bits = self._place(ChunkRef.of(key).pack())
        except ValueError:
            return False
        return self._words[at] & bits == bits

    def _place(self, entry: bytes) -> tuple[int, int]:
        mixed = hash(self._salt + entry[:ID_BYTES])
        return (mixed >> 24) % len(self._words), _TWO_BITS[mixed & 4095] | _TWO_BITS[mixed >> 12 & 4095]
