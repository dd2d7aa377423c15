"""Brings a disk's seals from its former host, while its guest already runs here.

1. The new mirror gets an empty layer for each seal and one for the later changes, below its guest's layer.
2. Each chunk that these need is `ELSEWHERE`, which hides them, until all its layers are durable here.
3. The layers become seals when the mirror becomes whole. Only then is the former host released.

The seals' bitmaps are copied first, so that nothing is needed of the former host after the last chunk.
A seal that it drops meanwhile has incomplete layers here, and loses its bitmap.

If the seals do not fit or cannot be read, they stay behind, and `Transfer` copies the rest of the disk.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import compress, count, islice
from pathlib import Path
from time import monotonic, sleep
from typing import Protocol, runtime_checkable

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import sync_folder, write_durably
from lucos.disks.mirrors.handover import Source, pack, unpack
from lucos.disks.mirrors.local.chain import DISK, MODIFIED, Chain, Entry, Seal, layer_file, write_chain
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.damage import Damage, copied
from lucos.disks.mirrors.local.layer import Layer
from lucos.disks.mirrors.local.masks import DIRTY, ELSEWHERE
from lucos.disks.mirrors.transfer import PAUSE_S, STREAMS_MAX, Throttle
from lucos.images.blobs import Version
from lucos.images.drive import unreserved_bytes
from lucos.images.plain_file import write_sparse

BATCH_BYTES = 64 << 20
"""An interrupted copy resumes after its last complete batch."""

ChunkLayers = dict[str, tuple[int, bytes]]
"""The mask and the data of a chunk's blocks, by the seal that ends their layer; "" after the last seal.

Each seal that still exists has an entry, even without blocks.
"""

log = logging.getLogger(__name__)


class SealOffer(msgspec.Struct, frozen=True):
    """The lasting seals of a frozen disk, and a bitmap of the `chunks` that they and the disk need."""

    seals: tuple[Seal, ...]
    chunks: bytes
    size_bytes: int
    damage: Damage = {}


@runtime_checkable
class SealSource(Source, Protocol):
    """Calls the functions of these names on the former host."""

    def read_layers(self, chunk: int) -> ChunkLayers | None: ...
    def read_bitmaps(self) -> dict[str, bytes]: ...


def offer_seals(local: LocalCopy, base: Version) -> SealOffer:
    """Raises `OSError` or `ValueError`."""
    bitmaps, flags = read_bitmaps(local), int.from_bytes(local.masks.flags(DIRTY), "little")
    seals = tuple(it for it in local.layers.chain.seals if it.id in bitmaps)
    for seal in seals:
        flags |= int.from_bytes(unpack(bitmaps[seal.id], seal.base.chunks)[: local.chunks], "little")
    if any(seal.base.root != base.root for seal in seals):  # layers must list committed changes, too
        flags |= int.from_bytes(local.masks.blocks.flags(0, local.chunks), "little")
    damage = {seal: copied(marks) for seal, marks in local.layers.chain.damage.items()}
    # Without any chunk, the new mirror would be whole before it has the seals.
    return SealOffer(
        seals, pack((flags or 1).to_bytes(base.chunks, "little")), local.allocated_bytes(), damage
    )


def read_bitmaps(local: LocalCopy) -> dict[str, bytes]:
    """The modified chunks of each lasting seal."""
    with local.layers.lock:
        return {
            it.seal.id: layer_file(local.folder, MODIFIED, it.bitmap).read_bytes()
            for it in local.layers.chain.entries
            if it.seal and it.bitmap and not it.seal.temporary
        }


def read_layers(local: LocalCopy, chunk: int) -> ChunkLayers | None:
    """None if the chunk is damaged. The blocks of a seal that was dropped meanwhile go to the next one."""
    layers, data = local.layers, memoryview(bytearray(local.chunk_bytes))
    with layers.lock:  # keeps the files open, but a merge may still move blocks
        (chain, stack), lasting = layers.view, layers.chain.lasting
        ends = {
            it.seal.id: end for end, it in enumerate(chain.entries, 1) if it.seal and it.seal.id in lasting
        }
        while chunk not in local.lost:
            moves, first, found = layers.moves, 0, dict.fromkeys(ends, (0, b""))
            for seal, end in (ends | {"": len(stack)}).items():
                if mask := sum(mask for _, mask in layers.locate(chunk, stack[first:end])):
                    try:
                        layers.gather(stack[first:end], data, chunk * local.chunk_bytes)
                    except OSError:
                        return None
                    found[seal] = mask, b"".join(data[at:to] for at, to in local.runs(chunk, mask))
                first = end
            if moves == layers.moves:
                return found
    return None


def create_layers(offer: SealOffer, base: Version, folder: Path) -> None:
    (folder / DISK).unlink(missing_ok=True)
    entries = tuple(Entry(number, seal) for number, seal in enumerate((*offer.seals, None, None)))
    for entry in entries:
        with closing(Layer(folder, entry.number, base.size_bytes, base.chunks)) as layer:
            os.fsync(layer.fd)
    (folder / "states").write_bytes(bytes(base.chunks))
    write_chain(folder, Chain(entries, entries[-1].number, next_chunk=0).with_damage(offer.damage))


class SealTransfer:
    """Fills the layers of `create_layers`. `check` raises to cancel it."""

    def __init__(
        self, local: LocalCopy, source: SealSource, rate_bytes_s: float, check: Callable[[], None]
    ) -> None:
        self._local, self._source, self._check = local, source, check
        self._throttle = Throttle(rate_bytes_s)
        chain, stack = local.layers.view
        pairs = zip(chain.entries[:-1], stack, strict=False)
        self._targets = {entry.seal.id if entry.seal else "": layer for entry, layer in pairs}
        self._bitmaps = {
            seal: layer_file(local.folder, MODIFIED, number)
            for seal, number in chain.incoming_bitmaps.items()
        }

    def run(self, flags: bytes) -> None:
        """Raises `OSError` or `LucError`."""
        local, first = self._local, self._local.layers.chain.next_chunk or 0
        for chunk in compress(range(first), flags):
            self._reveal(chunk)
        if first == 0 and unreserved_bytes(local.folder) > 0:
            self._copy_bitmaps()
        chunks = compress(count(first), flags[first:])
        with ThreadPoolExecutor(STREAMS_MAX, "transfer") as threads:
            while batch := [*islice(chunks, max(BATCH_BYTES // local.chunk_bytes, 1))]:
                if unreserved_bytes(local.folder) <= 0 or not all([*threads.map(self._copy, batch)]):
                    log.warning(
                        "%s: its checkpoints are damaged or do not fit, and stay behind", local.folder
                    )
                    self._save(None)
                    return
                for layer in self._targets.values():
                    os.fdatasync(layer.fd)
                    layer.record(layer.unrecorded())
                sync_folder(local.folder)  # the deleted bitmaps
                self._save(batch[-1] + 1)
                for chunk in batch:
                    self._reveal(chunk)

    def _copy_bitmaps(self) -> None:
        for seal, bitmap in self._source.read_bitmaps().items():
            if path := self._bitmaps.get(seal):
                with self._local.layers.lock:  # a sweep deletes temporary files
                    write_durably(path, bitmap)

    def _copy(self, chunk: int) -> bool:
        local = self._local
        if (found := self._source.read_layers(chunk)) is None:
            return False
        for seal in self._bitmaps.keys() - found.keys():
            self._bitmaps[seal].unlink(missing_ok=True)
        for seal, (mask, data) in reversed(found.items()):
            if not mask:
                continue
            layer, at = self._targets[seal], 0
            for begin, end in local.runs(chunk, mask):
                write_sparse(layer.fd, chunk * local.chunk_bytes + begin, data[at : at + end - begin])
                at += end - begin
            layer.add(chunk, mask)
        due_s = self._throttle.due_s(sum(len(data) for _, data in found.values()))
        self._check()
        while (rest_s := due_s - monotonic()) > 0:
            sleep(min(rest_s, PAUSE_S))
            self._check()
        return True

    def _reveal(self, chunk: int) -> None:
        masks = self._local.masks
        with self._local.lock(chunk):
            if masks.states_map[chunk] == ELSEWHERE:  # else its guest's layer has all of it
                masks.blocks[chunk] = sum(mask for _, mask in self._local.layers.locate(chunk))
                masks.mark(chunk, DIRTY)

    def _save(self, next_chunk: int | None) -> None:
        with (layers := self._local.layers).lock:
            layers.save(replace(layers.chain, next_chunk=next_chunk))
