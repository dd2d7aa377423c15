"""A mirror that takes the writes of a mirror on another host, and can take its place.

It gets whole blocks only, so it never reads its base, and pins none. The blocks that it has, over any version
that the other mirror has had as its base since, are that mirror's disk.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import compress, count
from pathlib import Path
from threading import Thread

from lucos.common.atomic_files import rename_durably
from lucos.disks.mirrors.fetcher import Plan
from lucos.disks.mirrors.handover import Handover, Source, pack
from lucos.disks.mirrors.local.chain import Seal
from lucos.disks.mirrors.local.masks import CLEAN, ELSEWHERE, WHOLE
from lucos.disks.mirrors.mirror import Mirror
from lucos.images.blobs import Snapshot, Version
from lucos.images.blobs.chunks import digest
from lucos.images.drive import measure_drive
from lucos.images.peers import Peers
from lucos.images.stores.base import Data, StoreAway, StoreFailed


class Secondary(Mirror):
    """A replica's mirror. Its base only defines its clean chunks. No writes may run during these calls."""

    def is_based_on(self, version: Version) -> bool:
        return self.known_base is not None and self.known_base.root == version.root

    def follow(self, version: Version, modified: bytes) -> None:
        """Adopt the primary's new base version. `modified` has a 1 for each chunk that differs from it."""
        self._base.follow(version)
        self._masks.set_modified(modified)
        with suppress(OSError):  # the file then merely overstates the dirty chunks
            self._masks.save_states()

    def check_space(self, size_bytes: int) -> None:
        if measure_drive(self._local.folder).available_bytes < size_bytes:
            raise OSError(errno.ENOSPC, "the rest of its space is reserved for guests")

    def seal_locally(self, seal: str) -> None:
        """Add a temporary seal that the primary does not have."""
        base = self.base
        self.seals.add(
            Seal(seal, base, True), lambda: pack(self._states[: base.chunks].ljust(base.chunks, b"\0"))
        )

    def read_blocks(self, chunk: int, blocks: int, seal: str) -> dict[int, bytes]:
        """Those of a chunk's `blocks` that it has, now or at a `seal`, by number. Raises `OSError`."""
        local, layers, check = self._local, self._layers, self.reading()
        while True:
            with layers.lock:  # keeps the files open, but a merge may still move blocks
                moves, (chain, stack) = layers.moves, layers.view
                if (last := chain.position(seal) if seal else len(stack)) is None:
                    raise OSError(errno.ENOENT, "it lacks the checkpoint")
                found = {
                    block: os.pread(fd, size_bytes, offset)
                    for fd, mask in layers.locate(chunk, stack[: last + 1])
                    for block, offset, size_bytes in local.block_ranges(chunk, mask & blocks)
                }
            check()
            if local.lost or not self.whole:
                raise OSError(errno.EIO, "it is incomplete")
            if moves == layers.moves:
                return found

    def verify(self, seal: Seal | None) -> None:
        """Read the whole disk, as it is now or was at a `seal`. Raises `OSError` or `LucError`."""
        base = self._readable_base(seal.base if seal else None)
        local, buffer = self._local, memoryview(bytearray(base.chunk_bytes))
        blocks = self._layers.union(self.seals.open(seal.id).stack()) if seal else self._blocks
        for chunk, mask in blocks.present():
            self.read_blocks(chunk, mask, seal.id if seal else "")
        for chunk in range(base.version.chunks):
            if (chunk >= local.chunks or blocks[chunk] != WHOLE) and base.refs(chunk, 1)[0]:
                base.read_chunk(chunk, buffer)

    def verify_version(self, version: Version) -> None:
        """Like `verify`, for the disk that a `reset` would give."""
        snapshot, buffer = self._readable_base(version), memoryview(bytearray(version.chunk_bytes))
        for chunk in range(version.chunks):
            if snapshot.refs(chunk, 1)[0] and not self._equals(snapshot, chunk):
                snapshot.read_chunk(chunk, buffer)

    def undo(self, seal: Seal, over: Version) -> None:
        """Revert to a seal, for use on top of `over`. The store may have lost the tree of a later base."""
        try:
            self.revert(seal.id)
        except StoreFailed as error:
            needs_later_base = over.root != seal.base.root and over.seal in self.seals.lasting
            if needs_later_base or isinstance(error, StoreAway):
                raise
            self._suspect_all()
            self._base.follow(seal.base)
            self.revert(seal.id)

    def _suspect_all(self) -> None:
        self._masks.suspect([range(self._local.chunks)])
        self._masks.save_states()
        if not self._masks.sync():
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def reset(self, version: Version) -> None:
        """Get the data of `version`. Its seals stay.

        A copy of the disk takes its changes since a seal from the layers, so these must have them all.
        """
        local, snapshot = self._local, self._readable_base(version)
        seals = (seal for seal in local.layers.chain.seals if seal.id in self.seals.lasting)
        for base in {seal.base.root: seal.base for seal in seals}.values():
            for first, length in snapshot.tree.differences(self._blobs.snapshot(base).tree):
                for chunk in range(first, min(first + length, local.chunks)):
                    self._take(snapshot, chunk, WHOLE & ~self._blocks[chunk])
        for chunk, mask in [*self._blocks.present()]:
            if not self._equals(snapshot, chunk):
                self._take(snapshot, chunk, mask, compare=True)

    def _equals(self, snapshot: Snapshot, chunk: int) -> bool:
        """Compares hashes, as this may be the chunk's last copy."""
        if chunk >= self._local.chunks or self._blocks[chunk] != WHOLE:
            return False
        ref = snapshot.refs(chunk, 1)[0] if chunk < snapshot.version.chunks else None
        data = self.read_surely(chunk * self._local.chunk_bytes, self._local.size(chunk))
        return bool(ref and digest(data) == ref.hash)

    def _take(self, snapshot: Snapshot, chunk: int, mask: int, *, compare: bool = False) -> None:
        local = self._local
        start, data = chunk * local.chunk_bytes, memoryview(bytearray(local.size(chunk)))
        if mask and start < snapshot.size_bytes:
            snapshot.read_chunk(chunk, data)
        for begin, end in local.runs(chunk, mask):
            present = bytearray(end - begin)
            if compare:
                self.read_into(memoryview(present), start + begin)
            if not compare or present != data[begin:end]:
                self.check_space(end - begin)
                self.write(start + begin, data[begin:end])

    def promote(
        self, folder: Path, version: Version, epoch: int, *, own: bool = True, lacking: Handover | None = None
    ) -> None:
        """Become an ordinary mirror of `version` in `folder`, which is empty or missing; see `Mirror.create`.

        The chunks in `lacking` are fetched from the other host. Raises `OSError` or `LucError`, and can be
        retried.
        """
        self.seals.pause()
        try:
            self._promote(folder, version, epoch, own, lacking)
        finally:
            self.seals.resume()

    def _promote(
        self, folder: Path, version: Version, epoch: int, own: bool, lacking: Handover | None
    ) -> None:
        state = self._base.state
        if lacking and lacking.modified:
            state.elsewhere, state.elsewhere_bitmap = lacking.modified, lacking.bitmap
            self._base.save()
        elsewhere = [*compress(count(), state.elsewhere_flags())]
        for chunk in elsewhere:
            self._masks.remove(chunk)
            self._local.lost.pop(chunk, None)
        self.flush()
        if not self.is_based_on(version):
            self._suspect_all()
        for chunk in elsewhere:
            self._masks.mark(chunk, ELSEWHERE)
        if own:
            self._base.move(version, epoch)
        else:
            self._base.follow(version, epoch)
        rename_durably(self._folder, folder)
        self._folder = self._layers.folder = self._base.folder = folder

    def join(self, peers: Peers | None, source: Source, used: Sequence[int]) -> None:
        """Start serving a guest migrated from `source`, and prefetch its recently `used` chunks."""
        self._peers, self._source = peers, source
        self._puller = Thread(target=self._pull, args=(source,), name="pull", daemon=True)
        self._puller.start()
        self._fetcher.plan(Plan(chunk for chunk in used if 0 <= chunk < self._local.chunks))

    def changes(self, snapshot: Snapshot) -> Iterator[tuple[int, Data]]:
        """The whole chunks to write over `snapshot` to get this disk. Raises `OSError` or `LucError`."""
        local, known = self._local, self.is_based_on(snapshot.version)
        for chunk, mask in self._blocks.present():
            if known and self._states[chunk] == CLEAN:
                continue
            start = chunk * local.chunk_bytes
            data = memoryview(bytearray(min(local.chunk_bytes, snapshot.size_bytes - start)))
            if mask != WHOLE:
                snapshot.read_chunk(chunk, data)
            for begin, end in local.runs(chunk, mask):
                self.read_into(data[begin:end], start + begin)
            yield chunk, data
