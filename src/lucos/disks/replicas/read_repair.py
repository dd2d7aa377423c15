"""Rewrites the blocks that a disk's drive cannot read, from a replica that is in sync.

1. Each block of the failed range is read alone, so that no readable data is replaced.
2. Seals and writes wait, and the replica confirms that it has applied all earlier writes.
3. The replica's layers differ from the disk's. So it is read at the first common seal that includes the bad
   layer, or else at its present state. Blocks that a layer in between hides are left out.
4. Blocks that the replica lacks come from the base version. Writes do not wait for the store.
5. The blocks are rewritten in place. No content or mask changes, so a crash at any point is harmless.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import msgspec

from lucos.common.errors import OperationFailed
from lucos.disks.mirrors.local.chain import Seal
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.mirrors.local.masks import ELSEWHERE, LOST
from lucos.disks.replicas.follower import FAILURES
from lucos.disks.replicas.primary import Primary
from lucos.disks.replicas.protocol import After, BlockRead
from lucos.images.blobs import Version

BASES_MAX = 3
"""A commit or a seal may change the base version while it is read."""
_NO_REPLICA = "no replica is in sync"

log = logging.getLogger(__name__)


class ReadRepair:
    """`report` gets the disk's folder after each repair."""

    def __init__(self, primary: Primary, report: Callable[[Path], None]) -> None:
        self._source, self._report = primary.repair_source, report
        self._mirror, self._local = primary.mirror, primary.mirror.local
        self._layers = self._local.layers

    def run(self, offset: int, size_bytes: int, stack: Sequence[Layer]) -> bool:
        """See `LocalCopy.repaired`."""
        local, end = self._local, min(offset + size_bytes, self._local.size_bytes)
        try:
            if not self._source():  # each read of a bad sector may take many seconds
                raise OperationFailed(_NO_REPLICA)
            for chunk in range(offset // local.chunk_bytes, -(-end // local.chunk_bytes)):
                wanted = local.touched(chunk, offset, end)
                for layer in reversed(stack or self._layers.stack):
                    mask = wanted & layer.blocks[chunk]
                    wanted &= ~mask
                    if bad := self._unreadable(layer, chunk, mask):
                        self._repair(layer, chunk, bad)
        except (*FAILURES, msgspec.MsgspecError) as error:
            log.error(
                "%s: cannot repair an I/O error in bytes %d to %d: %s", local.folder, offset, end, error
            )
            return False
        return True

    def _unreadable(self, layer: Layer, chunk: int, mask: int) -> int:
        bad = 0
        for block, offset, size_bytes in self._local.block_ranges(chunk, mask):
            try:
                os.pread(layer.fd, size_bytes, offset)
            except OSError as error:
                if error.errno == errno.EIO:  # else a merge may have closed the file
                    bad |= 1 << block
        return bad

    def _repair(self, layer: Layer, chunk: int, bad: int) -> None:
        bases: dict[bytes, bytearray] = {}
        while True:
            with self._layers.lock, self._mirror.writes_paused():
                if layer not in self._layers.stack or not (base := self._try(layer, chunk, bad, bases)):
                    return
            if len(bases) == BASES_MAX:
                raise OperationFailed("its base version keeps changing")
            bases[base.root] = self._mirror.read_base(base, chunk)

    def _try(self, layer: Layer, chunk: int, bad: int, bases: dict[bytes, bytearray]) -> Version | None:
        """`bases` has the chunk by the root of its version. Returns the version to add there, if any."""
        if not (source := self._source()):
            raise OperationFailed(_NO_REPLICA)
        local, (follower, link) = self._local, source
        seal, hidden = self._view(layer, chunk, follower.seals)
        if bad & hidden:
            log.warning("%s: the replica has only newer data of chunk %d", local.folder, chunk)
        if not (bad := bad & ~hidden):
            return None
        if not follower.request(link, After.ANSWER)():
            raise OperationFailed(_NO_REPLICA)
        base = seal.base if seal else self._mirror.base
        found, pieces = link.read_blocks(BlockRead(chunk, bad, seal.id if seal else "")), {}
        for block, offset, size_bytes in local.block_ranges(chunk, bad):
            if block not in found:
                if base.root not in bases:
                    return base
                found[block] = bytes(bases[base.root][offset % local.chunk_bytes :][:size_bytes])
            if len(found[block]) < size_bytes:
                raise OperationFailed("the replica is shorter than its disk")
            pieces[offset] = found[block][:size_bytes]
        local.rewrite(layer, pieces)
        self._report(local.folder)
        return None

    def _view(self, layer: Layer, chunk: int, seals: Collection[str]) -> tuple[Seal | None, int]:
        """The first of `seals` that includes a layer, if any, and the blocks overwritten until then."""
        chain, stack = self._layers.view
        first = stack.index(layer)
        sealed = (at for at in map(chain.position, seals) if at is not None and at >= first)
        last = min(sealed, default=len(stack) - 1)
        seal = chain.entries[last].seal
        if not seal and self._local.masks.states_map[chunk] in (ELSEWHERE, LOST):
            raise OperationFailed("this host lacks the newest writes")  # so no mask tells of them
        hidden = 0
        for higher in stack[last:first:-1]:  # top first, as a merge moves blocks down
            hidden |= higher.blocks[chunk]
        return seal, hidden
