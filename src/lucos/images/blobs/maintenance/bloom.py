"""A Bloom filter of chunks: a set of fixed size, which may have more than was added but never less."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable

from lucos.images.blobs.chunks import ID_BYTES, ChunkRef

WORDS_MIN = 4 << 20
"""32 MiB. With the chunks of 4 TiB in it, it takes one in 200 others for its own."""
CHUNKS_A_WORD = 8
"""Beyond 8 TiB it grows by a byte a chunk, and errs for one in 30."""

_TWO_BITS = [1 << (bits & 63) | 1 << (bits >> 6) for bits in range(4096)]


class ChunkFilter:
    """Each chunk sets up to four bits of one word. Each filter errs about other chunks than the last."""

    def __init__(self, chunks: int = 0) -> None:
        """It will get about so many `chunks`."""
        self.chunks = 0
        """How many different ones it has got, at least."""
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
