"""A bitmap of the chunks that a host holds, which also reports recent changes."""

from __future__ import annotations

from collections.abc import Mapping

PAGE_BYTES = 64
"""Changes are reported in pages of this size: 512 chunks."""


class Held:
    """A set of chunk numbers below `chunks`. Not thread-safe."""

    def __init__(self, chunks: int) -> None:
        self.bits = bytearray(-(-chunks // 8))
        self.stamp = 0
        """Counts changes."""
        self._stamps = [0] * -(-len(self.bits) // PAGE_BYTES)

    def __contains__(self, chunk: int) -> bool:
        return bool(self.bits[chunk >> 3] >> (chunk & 7) & 1)

    def add(self, chunk: int) -> None:
        self._set(chunk, self.bits[chunk >> 3] | 1 << (chunk & 7))

    def discard(self, chunk: int) -> None:
        self._set(chunk, self.bits[chunk >> 3] & ~(1 << (chunk & 7)))

    def news(self, since: int) -> dict[int, bytes]:
        """Pages that changed after `stamp` was `since`, by number; 0 gives all that were ever touched."""
        return {
            page: bytes(self.bits[page * PAGE_BYTES : (page + 1) * PAGE_BYTES])
            for page, stamp in enumerate(self._stamps)
            if stamp > since
        }

    def learn(self, pages: Mapping[int, bytes]) -> None:
        """Take over pages from another's `news`; what does not fit is ignored."""
        for page, bits in pages.items():
            at = page * PAGE_BYTES
            if at >= 0 and at + len(bits) <= len(self.bits):
                self.bits[at : at + len(bits)] = bits

    def _set(self, chunk: int, bits: int) -> None:
        if self.bits[chunk >> 3] != bits:
            self.bits[chunk >> 3] = bits
            self.stamp += 1
            self._stamps[(chunk >> 3) // PAGE_BYTES] = self.stamp
