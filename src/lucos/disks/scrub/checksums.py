"""The checksums of a mirror's seals: a file for each seal, with 8 bytes for each chunk.

A checksum covers the local blocks that the seal shows, in whichever layers. So a merge changes none.
A missing checksum is 0, and the next scrub adds it. The files therefore need no sync.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from lucos.disks.mirrors.local.chain import CHECKSUMS, layer_file
from lucos.disks.mirrors.local.damage import HEAD
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.mirrors.local.layers import Layers
from lucos.images.plain_file import reserved


class Span(NamedTuple):
    """The `layers` after one lasting seal, up to the next `seal`. `number` names that one's files."""

    seal: str
    number: int
    layers: Sequence[Layer]


class Checksums:
    """Valid while `is_current`. `spans` ends with that of `HEAD`."""

    def __init__(self, layers: Layers) -> None:
        self._layers, self._view = layers, layers.view
        (chain, stack), first = self._view, 0
        self.spans: list[Span] = []
        for end, entry in enumerate(chain.entries, 1):
            if entry.seal and entry.bitmap and not entry.seal.temporary:
                self.spans.append(Span(entry.seal.id, entry.bitmap, stack[first:end]))
                first = end
        self.spans.append(Span(HEAD, 0, stack[first:]))

    @property
    def is_current(self) -> bool:
        return self._layers.view is self._view

    def read(self, span: Span, first: int, count: int = 1) -> array[int]:
        data = b""
        if span.seal:
            with (
                suppress(OSError),
                layer_file(self._layers.folder, CHECKSUMS, span.number).open("rb") as file,
            ):
                data = os.pread(file.fileno(), 8 * count, 8 * first)
        return array("Q", data.ljust(8 * count, b"\0"))

    def write(self, span: Span, first: int, checksums: Sequence[int]) -> None:
        with self._layers.lock, suppress(OSError):  # a full drive is still scrubbed
            if self.is_current:
                fd = reserved(layer_file(self._layers.folder, CHECKSUMS, span.number), 0)
                try:
                    os.pwrite(fd, array("Q", checksums).tobytes(), 8 * first)
                finally:
                    os.close(fd)

    def forget(self, seal: str, chunk: int) -> None:
        for span in self.spans[:-1]:
            if span.seal == seal:
                self.write(span, chunk, [0])

    def inherit(self, first: int, end: int) -> list[int]:
        """Copy the checksums of unchanged chunks from seal to seal. Returns the chunks that lack one."""
        missing: set[int] = set()
        before = [0] * (end - first)
        for span in self.spans[:-1]:
            bits = 0
            for layer in reversed(span.layers):  # top first, as a merge moves blocks down
                bits |= int.from_bytes(layer.blocks.flags(first, end))
            before, older = self.read(span, first, end - first).tolist(), before
            if all(before) or not (bits or any(older)):
                continue
            stored, changed = before, bits.to_bytes(end - first)
            before = [
                own or (0 if new else old) for own, new, old in zip(stored, changed, older, strict=True)
            ]
            missing.update(first + at for at, new in enumerate(changed) if new and not stored[at])
            if before != stored:
                self.write(span, first, before)
        return sorted(missing)
