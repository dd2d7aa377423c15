"""Reads a disk as it was at a seal."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import compress, count

from lucos.common.errors import LucError, OperationFailed
from lucos.disks.mirrors.local.blocks import WHOLE, Blocks
from lucos.disks.mirrors.local.chain import Entry
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.damage import ANY_CHUNK, Marks, refusal
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.mirrors.write_gate import Gate
from lucos.images.blobs import Snapshot
from lucos.images.blobs.chunks import zeros_digest
from lucos.images.stores.base import Data


class SealedDisk:
    """`modified` has a 1 for each chunk that may differ from `base`.

    Reads raise `LucError`, also once the seal is dropped or the mirror is closed. They store nothing.
    A chunk that is marked as damaged is `Refused`, except with `accept_damage`.
    """

    def __init__(
        self,
        local: LocalCopy,
        visitors: Gate,
        entry: Entry,
        base: Snapshot,
        modified: bytes,
        *,
        accept_damage: bool,
    ) -> None:
        assert entry.seal is not None
        self._id, self._accept_damage = entry.seal.id, accept_damage
        self._local, self._visitors, self._bitmap, self.snapshot = local, visitors, entry.bitmap, base
        self.base, self.modified = base.version, modified
        self.size_bytes, self.chunk_bytes = base.size_bytes, base.chunk_bytes

    @property
    def marks(self) -> Marks:
        return self._local.layers.chain.damage.get(self._id, {})

    def read_chunk(self, index: int, into: memoryview, *, salvage: bool = False) -> int:
        """Read a whole chunk into the beginning of `into`, and return its size.

        With `salvage`, the unreadable blocks of a marked chunk are zeros, unless the disk still uses them.
        """
        is_marked = index in self.marks or ANY_CHUNK in self.marks
        if is_marked and not self._accept_damage:
            raise refusal()
        gather = self._salvage if is_marked and salvage else self._local.layers.gather
        into = into[: self._size(index)]
        if index >= self._local.chunks:  # the blob has grown since the disk was opened
            return self.snapshot.read_chunk(index, into)
        layers = self._local.layers
        local_blocks = sum(mask for _, mask in layers.locate(index, self.stack()))
        if local_blocks != WHOLE or self._local.size(index) < len(into):
            self.snapshot.read_chunk(index, into)
        while True:
            moves = layers.moves
            try:
                with self._visitors.writing():
                    read = partial(gather, stack := self.stack(), into, index * self.chunk_bytes)
                    self._local.repairing(index, read, stack)
            except OSError as error:
                if moves == layers.moves:
                    why = "it was closed" if self._visitors.shut else error.strerror
                    raise OperationFailed(f"cannot read the disk: {why}", hint="try again") from error
            self.stack()  # a merge may overwrite the layer as soon as its seal is dropped
            if moves == layers.moves:
                return len(into)

    def _salvage(self, stack: Sequence[Layer], buffer: memoryview, offset: int) -> int:
        layers, chunk = self._local.layers, offset // self.chunk_bytes
        for block, at, size_bytes in self._local.block_ranges(chunk, WHOLE):
            part = buffer[at - offset :][:size_bytes]
            try:
                layers.gather(stack, part, at)
            except OSError as error:
                overwritten = any(it.blocks[chunk] >> block & 1 for it in layers.stack[len(stack) :])
                if error.errno != errno.EIO or not overwritten:
                    raise
                part[:] = bytes(len(part))
        return len(buffer)

    def known_hashes(self, first: int, count_max: int) -> list[bytes | None]:
        """The hashes of the chunks from `first` on, without reading them; None where unknown."""
        flags = self.modified[first : first + count_max]
        try:
            refs = self.snapshot.refs(first, len(flags))
        except LucError:  # local chunks are readable without the base's tree; reads of others fail
            return [None] * len(flags)
        return [
            None if modified else ref.hash if ref else zeros_digest(self._size(chunk))
            for chunk, modified, ref in zip(count(first), flags, refs)
        ]

    def changes(self) -> Iterator[tuple[int, Data]]:
        """The whole chunks to write over `base` to get this disk."""
        for chunk in compress(count(), self.modified):
            self.read_chunk(chunk, data := memoryview(bytearray(self._size(chunk))))
            yield chunk, data

    def is_hole(self, chunk: int) -> bool:
        """Whether a chunk is known to be zeros without reading it."""
        return chunk >= self.base.chunks or not (self.modified[chunk] or self.snapshot.refs(chunk, 1)[0])

    def local_chunks(self) -> Iterator[int]:
        """The chunks that are readable without `base`."""
        with self._local.layers.lock:
            blocks = self._local.layers.union(self.stack())
        return (chunk for chunk, mask in blocks.present() if mask == WHOLE)

    def written_since(self) -> Blocks:
        """The blocks that were written, discarded or fetched after the seal."""
        layers = self._local.layers
        with layers.lock:
            return layers.union(layers.stack[len(self.stack()) :])

    def _size(self, chunk: int) -> int:
        return min(self.chunk_bytes, self.size_bytes - chunk * self.chunk_bytes)

    def stack(self) -> tuple[Layer, ...]:
        chain, stack = self._local.layers.view
        for at, entry in enumerate(chain.entries):
            if entry.bitmap == self._bitmap:
                return stack[: at + 1]
        raise OperationFailed("the disk's checkpoint was deleted meanwhile")
