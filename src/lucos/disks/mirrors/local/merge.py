"""Frees the space of dropped seals, by merging each layer that no seal ends with the next higher one.

A merge overwrites only blocks that the higher layer hides durably. So it can stop anywhere, and start again.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from math import inf

from lucos.disks.mirrors.local.blocks import PAGE_SHIFT, WHOLE, Blocks
from lucos.disks.mirrors.local.chain import Chain
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.mirrors.local.merge_pace import MergePace, is_nearly_full
from lucos.disks.mirrors.local.ranges import joined
from lucos.disks.mirrors.local.unflushed import Unflushed
from lucos.images.disk import Range
from lucos.images.drive import unreserved_bytes
from lucos.images.plain_file import drop_cached, make_hole, write_all, zero_range

PAUSED_BYTES = 2 << 20
"""A top layer up to this size is merged while the guest's writes wait."""
_RESERVED = "the rest of its drive is reserved for guests"


@contextmanager
def next_layer(local: LocalCopy, unflushed: Unflushed) -> Iterator[Layer]:
    """Yield an empty layer for `Layers.push`, while the disk is quiesced."""
    layers = local.layers
    with layers.lock:
        layer = layers.create()
        try:
            with unflushed.quiesced():
                yield layer
        finally:
            if layer is not layers.top:
                layer.close()
        layers.sync()


class Merge:
    """One pass over a mirror's layers. Calls raise `OSError`."""

    def __init__(self, local: LocalCopy, unflushed: Unflushed, pace: MergePace) -> None:
        self._local, self._layers = local, local.layers
        self._unflushed = unflushed
        self._pace, self._check = pace, pace.check
        self._freed: Chain | None = None
        self._buffer = bytearray(local.chunk_bytes)

    def run(self) -> None:
        try:
            self._merge_all()
        finally:
            self._check()
            self._free_hidden()

    def _merge_all(self) -> None:
        """Merge all that can be merged.

        A large top layer is covered with a new one first, in rounds as in a live migration. It stays if the
        guest writes too fast for the rounds to converge, or if the drive lacks the space to write it again.
        """
        layers, last_bytes = self._layers, inf
        while pair := self._next_pair():
            lower, upper = pair
            self._pace.wait_for_copy()
            layers.sync()
            lower.trimmed.clear()
            drop_cached(lower.fd)  # an earlier merge may have failed to write
            if upper is not layers.top:
                self._merge_sealed(lower, upper)
            elif not self._merge_top(lower, upper):
                size_bytes = self._size_bytes(upper)
                if size_bytes > min(last_bytes / 2, unreserved_bytes(layers.folder)):
                    return
                last_bytes = size_bytes
                with next_layer(self._local, self._unflushed) as layer:
                    layers.push(layer, layers.chain.entries[-1])
            layers.sweep()

    def _free_hidden(self) -> None:
        """Free the blocks that neither the guest nor a seal can read. Needs no free space."""
        (chain, stack), failures = self._layers.view, self._unflushed.failures
        self._freed = chain
        if all(entry.bitmap for entry in chain.entries[:-1]):
            return
        hidden = stack[-1].blocks.copy()
        self._unflushed.flush()
        self._unflushed.check(failures)
        self._layers.moved()
        for entry, layer in zip(chain.entries[-2::-1], stack[-2::-1], strict=True):
            if entry.bitmap:
                hidden.clear()
            elif not self._layers.is_shared(layer):
                self._trim(layer, hidden)
            hidden.update(layer.blocks)

    def _trim(self, layer: Layer, hidden: Blocks) -> None:
        local = self._local
        # A file server syncs for each hole, so scattered blocks wait until their space is needed.
        scattered_too = local.file_system.local or is_nearly_full(local.folder)
        for number, page in hidden.filled():
            if page != layer.trimmed.pages[number]:
                self._pace.rest_if_due()
                masks = enumerate(page, number << PAGE_SHIFT)
                due = [(chunk, mask) for chunk, mask in masks if mask == WHOLE or (mask and scattered_too)]
                new = ((chunk, mask & layer.blocks[chunk] & ~layer.trimmed[chunk]) for chunk, mask in due)
                ranges = (it for chunk, mask in new for it in local.ranges(chunk, mask))
                for begin, end in joined(ranges, partial(self._is_hidden, hidden)):
                    self._free(layer, begin, end)
                for chunk, mask in due:
                    layer.trimmed[chunk] = mask

    def _is_hidden(self, hidden: Blocks, begin: int, end: int) -> bool:
        return hidden.whole(begin // self._local.chunk_bytes, (end - 1) // self._local.chunk_bytes)

    def _next_pair(self) -> tuple[Layer, Layer] | None:
        with self._layers.lock:
            chain, stack = self._layers.view
        pairs = zip(chain.entries, stack, stack[1:], strict=False)
        due = ((lower, upper) for entry, lower, upper in pairs if not entry.is_boundary)
        return next((pair for pair in due if not self._layers.is_shared(pair[0])), None)

    def _merge_sealed(self, lower: Layer, upper: Layer) -> None:
        for step in self._steps(upper):
            self._pace.wait_for_copy()
            if self._freed != self._layers.chain and is_nearly_full(self._layers.folder):
                self._free_hidden()  # the merge may take hours
                lower.trimmed.clear()
            is_shared = self._layers.is_shared(upper)
            if is_shared and unreserved_bytes(self._layers.folder) < self._pace.step_bytes():
                raise OSError(errno.ENOSPC, _RESERVED)
            self._copy(lower, upper, step)
            drop_cached(lower.fd)  # or a large merge would fill the page cache
            for chunk, _ in step:
                upper.remove(chunk)
            upper.record(upper.unrecorded())
            self._layers.moved()
            if not is_shared:  # it has no other chunks between those of the step
                chunk_bytes = self._local.chunk_bytes
                self._free(upper, step[0][0] * chunk_bytes, (step[-1][0] + 1) * chunk_bytes)
        with self._layers.lock:
            self._layers.pop(upper)

    def _merge_top(self, lower: Layer, top: Layer) -> bool:
        """Returns False if the layer is too large."""
        if self._size_bytes(top) > min(PAUSED_BYTES, self._pace.space_bytes()):
            return False
        if not lower.saved:
            lower.save()
        for chunk, _ in [*top.blocks.present()]:  # no repair is possible while the disk is quiesced
            self._read(top, chunk, repair=True)
        with self._layers.lock, self._unflushed.quiesced():
            if self._size_bytes(top) > 2 * PAUSED_BYTES:
                return False
            self._copy(lower, top, [*top.blocks.present()])
            self._layers.pop(top)
        return True

    def _size_bytes(self, layer: Layer) -> int:
        return layer.blocks.count() * self._local.block_bytes

    def _steps(self, layer: Layer) -> Iterator[list[tuple[int, int]]]:
        step: list[tuple[int, int]] = []
        left_bytes = 0
        for chunk, mask in layer.blocks.present():
            if (size_bytes := mask.bit_count() * self._local.block_bytes) > left_bytes:
                if step:
                    yield step
                    self._pace.next_step()
                if size_bytes > self._pace.space_bytes():
                    raise OSError(errno.ENOSPC, _RESERVED)
                step, left_bytes = [], self._pace.step_bytes()
            step.append((chunk, mask))
            left_bytes -= size_bytes
        if step:
            yield step

    def _copy(self, lower: Layer, upper: Layer, masks: list[tuple[int, int]]) -> None:
        """Durably copy blocks. Zeros become holes, so that a discard frees space in the end."""
        local, buffer = self._local, memoryview(self._buffer)
        holes: list[Range] = []
        for chunk, mask in masks:
            start = chunk * local.chunk_bytes
            self._read(upper, chunk, repair=upper is not self._layers.top)
            zeros = local.zero_blocks(chunk, mask, self._buffer)
            holes += local.ranges(chunk, zeros)
            for begin, end in local.runs(chunk, mask & ~zeros):
                write_all(lower.fd, start + begin, buffer[begin:end])
        for begin, end in joined(holes):
            make_hole(lower.fd, begin, end - begin, local.file_system)
        for chunk, mask in masks:
            local.note_filled(chunk)
            lower.add(chunk, mask)  # even if it has them: a killed merge may not have synced its masks
        os.fdatasync(lower.fd)
        lower.record(lower.unrecorded())

    def _read(self, layer: Layer, chunk: int, *, repair: bool) -> int:
        local, stack = self._local, (layer,)
        read = partial(self._layers.gather, stack, memoryview(self._buffer), chunk * local.chunk_bytes)
        return local.repairing(chunk, read, stack) if repair else read()

    def _free(self, layer: Layer, begin: int, end: int) -> None:
        """Free a range that nobody reads any more."""
        if self._local.can_punch:
            zero_range(layer.fd, begin, min(end, self._local.size_bytes) - begin, punch=True)
