"""Sends chunks to a replica, in parallel streams and within a rate."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from math import inf
from time import monotonic, sleep

from lucos.disks.mirrors.local.blocks import BLOCKS
from lucos.disks.mirrors.local.copy import ABSENT
from lucos.disks.mirrors.local.masks import CLEAN
from lucos.disks.mirrors.transfer import FLUSH_BYTES, PAUSE_S, STREAM_BYTES, STREAMS_MAX, Throttle
from lucos.disks.replicas.bitmap import Bitmap
from lucos.disks.replicas.follower import FAILURES, Follower
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.protocol import CHANGE, After, Kind
from lucos.images.stores.wire import Connection

BATCH_BYTES = 512 << 10
TURN_BYTES = 4 << 20
"""Bytes that a stream claims at a time. Their suspect chunks are compared in one request."""
STREAM_S = 0.004
"""Round-trip time per additional stream. On a low-latency link, streams only compete."""
CONFIRM_S = 5.0
"""Flush interval on a slow link. After an outage, all since the last flush is sent again."""


class ChunkCopy(ABC):
    """A failure ends the session."""

    def __init__(self, follower: Follower, link: Link, rate_bytes_s: float) -> None:
        self._follower, self._link = follower, link
        self._mirror, self._local = follower.mirror, follower.mirror.local
        self._throttle = Throttle(rate_bytes_s)
        self._marked: Iterator[tuple[int, int]] = iter(())
        self._zeros = bytes(self._local.chunk_bytes)
        self._unflushed_bytes, self._flush_due_s = 0, monotonic() + CONFIRM_S

    @abstractmethod
    def _differing(self, connection: Connection, turn: dict[int, int]) -> list[int]:
        """Select the chunks to send. `turn` tells how each is marked."""

    @abstractmethod
    def _send(self, connection: Connection, chunks: list[int], buffer: memoryview) -> int:
        """Send one batch, and return its size."""

    def _copy(self, chunks: Bitmap) -> None:
        self._marked = chunks.marked()
        if left_bytes := chunks.count * self._local.chunk_bytes:
            streams = self._streams() if left_bytes >= STREAM_BYTES else 1
            with ThreadPoolExecutor(streams, "resync") as threads:
                for stream in [threads.submit(self._stream) for _ in range(streams)]:
                    stream.result()

    def _streams(self) -> int:
        try:
            return min(STREAMS_MAX, 1 + int(self._link.round_trip_s() / STREAM_S))
        except FAILURES:  # a stream will meet it, too
            return 1

    def _stream(self) -> None:
        link, connection = self._link, None
        at_once = max(BATCH_BYTES // self._local.chunk_bytes, 1)
        buffer = memoryview(bytearray(at_once * (BLOCKS * CHANGE.size + self._local.chunk_bytes)))
        try:
            connection = link.borrow()
            while turn := self._next_turn():
                chunks = self._differing(connection, turn)
                for at in range(0, len(chunks), at_once):
                    self._rest(self._send(connection, chunks[at : at + at_once], buffer))
                    self._flush_if_due(0)
                self._flush_if_due(len(turn) * self._local.chunk_bytes)
            link.give_back(connection)
        except BaseException as error:
            if connection:
                link.discard(connection)
            self._follower.lose(link, error)
            if not isinstance(error, FAILURES):
                raise

    def _next_turn(self) -> dict[int, int]:
        with self._follower.lock:
            self._check()
            return dict(islice(self._marked, max(TURN_BYTES // self._local.chunk_bytes, 1)))

    def _digests(self, connection: Connection, chunks: list[int]) -> Iterator[tuple[int, bytearray]]:
        there, size = self._link.digests(connection, chunks), len(ABSENT)
        return ((chunk, there[at * size : (at + 1) * size]) for at, chunk in enumerate(chunks))

    def _needs_record(self, chunk: int) -> bool:
        """Whether the replica needs a chunk although it equals the base.

        A commit may have put it there since a seal. The replica's layers must list each such change.
        After a revert, a chunk can equal the seal's base but not the disk's, and be in no later layer.
        """
        (chain, stack), root = self._local.layers.view, self._mirror.base.root
        committed = any(seal.base.root != root for seal in chain.seals)
        is_dirty = self._local.masks.states_map[chunk] != CLEAN
        return committed and (is_dirty or any(layer.blocks[chunk] for layer in stack[:0:-1]))

    def _frame(self, buffer: memoryview, offset: int, size_bytes: int) -> int:
        """Put a change's header before its data in `buffer`. Returns the size of the change."""
        hole = self._zeros.startswith(buffer[CHANGE.size :][:size_bytes])
        CHANGE.pack_into(buffer, 0, Kind.HOLE if hole else Kind.DATA, offset, size_bytes)
        return CHANGE.size + (0 if hole else size_bytes)

    def _flush_if_due(self, size_bytes: int) -> None:
        with self._follower.lock:
            self._unflushed_bytes += size_bytes
            if self._unflushed_bytes < FLUSH_BYTES and monotonic() < self._flush_due_s:
                return
            self._unflushed_bytes, self._flush_due_s = 0, inf
        self._flush(After.FLUSH)
        self._flush_due_s = monotonic() + CONFIRM_S

    def _flush(self, after: After) -> bool:
        return self._follower.request(self._link, after, patient=True)()

    def _rest(self, size_bytes: int) -> None:
        due_s = self._throttle.due_s(size_bytes)
        while (rest_s := due_s - monotonic()) > 0 and not self._link.broken:
            sleep(min(rest_s, PAUSE_S))

    def _check(self) -> None:
        if self._follower.link is not self._link:
            raise ConnectionError("the session has ended")
