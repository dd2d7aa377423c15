"""Gives a replica the seals that it lacks, before its resync.

The replica is brought to the state of each seal in turn, and is sealed there. Meanwhile the guest's changes
are only marked in `behind`, which always covers the chunks in which the replica differs from the disk.
"""

from __future__ import annotations

from itertools import takewhile

from lucos.common.errors import OperationFailed
from lucos.disks.mirrors.handover import pack
from lucos.disks.mirrors.local.chain import Seal
from lucos.disks.mirrors.local.copy import ABSENT, LocalCopy, blocks_digest
from lucos.disks.mirrors.local.masks import ELSEWHERE, LOST, WHOLE
from lucos.disks.replicas.bitmap import SUSPECT, Bitmap
from lucos.disks.replicas.chunk_copy import ChunkCopy
from lucos.disks.replicas.follower import FAILURES, Follower
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.protocol import CHANGE, After
from lucos.images.stores.wire import Connection
from lucos.model.vm.volume import SEALS_MAX


def begin_replay(follower: Follower, link: Link) -> bool:
    """Returns whether seals are missing. If so, save `behind` before `replay_seals`. Raises `LucError`."""
    if (seal := _next_seal(follower)) is None:
        return False
    local = follower.mirror.local
    with follower.lock:
        _mark_since(local, seal, follower.behind)
        link.replay_bytes = max(follower.left_bytes, local.chunk_bytes)
    return True


def replay_seals(follower: Follower, link: Link, rate_bytes_s: float) -> None:
    """A failure, or the drop of the seal that is being copied, ends the session."""
    copy = None
    try:
        for _ in range(SEALS_MAX):  # new seals must not put off the resync for ever
            if link.broken or (seal := _next_seal(follower)) is None:
                break
            (copy := SealCopy(follower, link, rate_bytes_s, seal, copy)).run()
    except FAILURES as error:
        follower.lose(link, error)
    with follower.lock:
        link.replay_bytes = 0


def _next_seal(follower: Follower) -> Seal | None:
    """The seal after the newest one that the replica has."""
    lasting = [seal for seal in follower.mirror.local.layers.chain.seals if not seal.temporary]
    missing = [*takewhile(lambda seal: seal.id not in follower.seals, reversed(lasting))]
    return missing[-1] if missing else None


def _mark_since(local: LocalCopy, seal: Seal, chunks: Bitmap) -> None:
    """Mark the chunks in which the disk may differ from a seal. The caller holds the follower's lock."""
    chain, stack = local.layers.view
    chunks.load(local.masks.flags(ELSEWHERE))  # before the masks, which get a chunk before its state changes
    if (at := chain.position(seal.id)) is not None:
        chunks.load(local.layers.union(stack[at + 1 :]).flags(0, local.chunks), SUSPECT)
    chunks.load(local.masks.flags(ELSEWHERE, LOST))
    if local.layers.chain.position(seal.id) is None:
        raise OperationFailed("a checkpoint was deleted during its copy")


class SealCopy(ChunkCopy):
    """Copies one seal: the blocks changed since the copy `before`, or else whole chunks by comparison."""

    def __init__(
        self, follower: Follower, link: Link, rate_bytes_s: float, seal: Seal, before: SealCopy | None
    ) -> None:
        super().__init__(follower, link, rate_bytes_s)
        self.seal, self.disk = seal, self._mirror.seals.open(seal.id, accept_damage=True)
        self._changed = self._mirror.seals.changed(before.seal.id, seal.id) if before else None
        self._modified = self.disk.modified[: self._local.chunks].ljust(self._local.chunks, b"\0")
        self._modified_before = before.disk.modified if before and before.seal.base == seal.base else None

    def run(self) -> None:
        follower, link, local = self._follower, self._link, self._local
        if not self._flush(After.FLUSH):  # the guest's changes that this session took before
            return
        chunks = self._candidates()
        chain, stack = local.layers.view
        later = stack[(chain.position(self.seal.id) or 0) + 1 :]
        later_chunks = sum(layer.blocks.flags(0, local.chunks).count(1) for layer in later)
        link.replay_bytes = (chunks.count + later_chunks + 1) * local.chunk_bytes
        self._copy(chunks)
        if self._flush(After.FLUSH) and follower.send_seals(link, self.seal, pack(self.disk.modified))():
            with follower.lock:
                self._check()
                _mark_since(local, self.seal, behind := Bitmap(local.chunks))
                follower.behind = behind

    def _candidates(self) -> Bitmap:
        if self._changed:
            (chunks := Bitmap(self._local.chunks)).load(self._changed.flags(0, self._local.chunks))
            return chunks
        with self._follower.lock:
            chunks = self._follower.behind.copy()
        if self.seal.base.root != self._mirror.base.root:  # a replica need not have what was committed
            chunks.load(self._modified)
        return chunks

    def _differing(self, connection: Connection, turn: dict[int, int]) -> list[int]:
        with self._follower.lock:
            self._link.replay_bytes -= len(turn) * self._local.chunk_bytes
        if self._changed:  # which includes chunks that were only fetched
            before = self._modified_before
            return [chunk for chunk in turn if before is None or before[chunk] or self._modified[chunk]]
        return [chunk for chunk, digest in self._digests(connection, [*turn]) if self._differs(chunk, digest)]

    def _differs(self, chunk: int, digest: bytearray) -> bool:
        if digest == ABSENT:
            return bool(self._modified[chunk]) or self._needs_record(chunk)
        return digest != blocks_digest(WHOLE, [self._read(chunk)])

    def _send(self, connection: Connection, chunks: list[int], buffer: memoryview) -> int:
        local, used = self._local, 0
        for chunk in chunks:
            data = self._read(chunk)
            for begin, end in local.runs(chunk, self._changed[chunk] if self._changed else WHOLE):
                buffer[used + CHANGE.size :][: end - begin] = data[begin:end]
                used += self._frame(buffer[used:], chunk * local.chunk_bytes + begin, end - begin)
        with self._follower.lock:
            self._check()
            number = self._link.number()
        self._link.send(connection, number, After.NOTHING, buffer[:used])
        return used

    def _read(self, chunk: int) -> memoryview:
        """Zeros where the disk has grown since the seal."""
        data = memoryview(bytearray(self._local.chunk_bytes))
        if chunk < self.seal.base.chunks:
            self.disk.read_chunk(chunk, data, salvage=True)
        return data[: self._local.size(chunk)]
