"""Sends a replica the chunks that it lacks, while the guest writes on."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lucos.disks.mirrors.local.copy import ABSENT
from lucos.disks.mirrors.local.masks import CLEAN
from lucos.disks.replicas.bitmap import SUSPECT
from lucos.disks.replicas.chunk_copy import ChunkCopy
from lucos.disks.replicas.follower import Follower
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.protocol import CHANGE, After
from lucos.disks.replicas.seal_copy import replay_seals
from lucos.images.stores.wire import Connection


class Resync(ChunkCopy):
    """One pass over a replica's missing seals and chunks. Calls `done` once in sync.

    With `detach`, no later change is sent: without the guest's flushes, a crash could reorder those.
    """

    def __init__(
        self,
        follower: Follower,
        link: Link,
        rate_bytes_s: float,
        done: Callable[[], None],
        *,
        detach: bool = False,
    ) -> None:
        super().__init__(follower, link, rate_bytes_s)
        self._rate_bytes_s, self._done, self._detach = rate_bytes_s, done, detach
        self._has_read, self._check_read = bool(follower.left_bytes), self._mirror.reading()

    def run(self) -> None:
        follower, link = self._follower, self._link
        if link.replay_bytes:
            replay_seals(follower, link, self._rate_bytes_s)
        if not link.broken:
            self._copy(follower.behind)
        if follower.asynchronous:
            follower.rebase(link)
        with follower.lock:
            link.detached = self._detach
        if not link.broken and self._flush(After.IN_SYNC):
            link.in_sync = True
            if link.broken:
                link.in_sync = False
            self._done()

    def _differing(self, connection: Connection, turn: dict[int, int]) -> list[int]:
        """The chunks to send. A write that comes between the two digests reaches both hosts anyway."""
        suspects = [chunk for chunk, how in turn.items() if how == SUSPECT]
        same = set()
        if suspects:
            for chunk, digest in self._digests(connection, suspects):
                clean = self._local.masks.states_map[chunk] == CLEAN and not self._needs_record(chunk)
                if clean if digest == ABSENT else digest == self._digest(chunk):
                    same.add(chunk)
            with self._follower.lock:
                self._hand_to_link([*same])
        return [chunk for chunk in turn if chunk not in same]

    def _digest(self, chunk: int) -> bytes:
        return self._local.repairing(chunk, partial(self._local.digest, chunk))

    def _send(self, connection: Connection, chunks: list[int], buffer: memoryview) -> int:
        """Returns the size of the batch. The guest waits only for a chunk that it changes meanwhile."""
        link = self._link
        for chunk in chunks:
            self._mirror.fetch(chunk)
        before = link.changes
        used = self._read(chunks, buffer, self._mirror.read_into)
        with self._follower.lock:
            if link.pruned > before or any(link.pending.get(chunk, 0) > before for chunk in chunks):
                used = self._read(chunks, buffer, self._mirror.read_local)
            self._hand_to_link(chunks)
            number = link.number()
        link.send(connection, number, After.NOTHING, buffer[:used])
        return used

    def _read(self, chunks: list[int], buffer: memoryview, read: Callable[[memoryview, int], int]) -> int:
        local, used = self._local, 0
        for chunk in chunks:
            offset, size_bytes = chunk * local.chunk_bytes, local.size(chunk)
            data = buffer[used + CHANGE.size :][:size_bytes]
            if read(data, offset) != size_bytes or not local.masks.blocks.whole(chunk, chunk):
                raise OSError(f"this host cannot read chunk {chunk} of the disk")
            used += self._frame(buffer[used:], offset, size_bytes)
        return used

    def _hand_to_link(self, chunks: list[int]) -> None:
        """Move chunks from `behind` to the link's pending set. The caller holds the follower's lock."""
        link = self._link
        self._check()
        link.changes += 1
        for chunk in chunks:
            link.pending[chunk] = link.changes
            self._follower.behind.clear(chunk)

    def _flush(self, after: After) -> bool:
        try:
            if self._has_read:
                self._check_read()
        except OSError as error:
            self._follower.lose(self._link, error)
            return False
        return super()._flush(after)
