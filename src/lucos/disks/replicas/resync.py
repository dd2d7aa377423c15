"""Sends a replica the chunks that it lacks, while the guest writes on."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from threading import Thread
from time import monotonic, sleep

from lucos.disks.mirrors.local.copy import ABSENT
from lucos.disks.mirrors.local.masks import CLEAN
from lucos.disks.mirrors.transfer import FLUSH_BYTES, PAUSE_S, STREAM_BYTES, STREAMS_MAX, Throttle
from lucos.disks.replicas.bitmap import SUSPECT
from lucos.disks.replicas.follower import FAILURES, Follower
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.protocol import CHANGE, After, Kind
from lucos.images.stores.wire import Connection

BATCH_BYTES = 512 << 10
TURN_BYTES = 4 << 20
"""Bytes that a stream claims at a time. Their suspect chunks are compared in one request."""
STREAM_S = 0.004
"""Round-trip time per additional stream. On a low-latency link, streams only compete."""


class Resync(Thread):
    """One pass over a replica's missing chunks. Calls `done` once in sync. A failure ends the session."""

    def __init__(self, follower: Follower, link: Link, rate_bytes_s: float, done: Callable[[], None]) -> None:
        super().__init__(name="resync", daemon=True)
        self._follower, self._link, self._done = follower, link, done
        self._mirror, self._local = follower.mirror, follower.mirror.local
        self._throttle = Throttle(rate_bytes_s)
        self._marked = follower.behind.marked()
        self._zeros = bytes(self._local.chunk_bytes)
        self._unflushed_bytes = 0
        self._has_read, self._check_read = bool(follower.left_bytes), self._mirror.reading()

    def run(self) -> None:
        follower, link = self._follower, self._link
        if left_bytes := follower.left_bytes:
            streams = self._streams() if left_bytes >= STREAM_BYTES else 1
            with ThreadPoolExecutor(streams, "resync") as threads:
                for stream in [threads.submit(self._stream) for _ in range(streams)]:
                    stream.result()
        if not link.broken and self._flush(After.IN_STEP):
            link.in_step = True
            if link.broken:
                link.in_step = False
            self._done()

    def _streams(self) -> int:
        try:
            return min(STREAMS_MAX, 1 + int(self._link.round_trip_s() / STREAM_S))
        except FAILURES:  # a stream will meet it, too
            return 1

    def _stream(self) -> None:
        link, connection = self._link, None
        at_once = max(BATCH_BYTES // self._local.chunk_bytes, 1)
        buffer = memoryview(bytearray(at_once * (CHANGE.size + self._local.chunk_bytes)))
        try:
            connection = link.borrow()
            while turn := self._next_turn():
                chunks = self._differing(connection, turn)
                for at in range(0, len(chunks), at_once):
                    self._rest(self._send(connection, chunks[at : at + at_once], buffer))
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

    def _differing(self, connection: Connection, turn: dict[int, int]) -> list[int]:
        """The chunks to send. A write that comes between the two digests reaches both hosts anyway."""
        suspects = [chunk for chunk, how in turn.items() if how == SUSPECT]
        same = set()
        if suspects:
            there, size = self._link.digests(connection, suspects), len(ABSENT)
            for number, chunk in enumerate(suspects):
                digest = there[number * size : (number + 1) * size]
                clean = self._local.masks.states_map[chunk] == CLEAN
                if clean if digest == ABSENT else digest == self._local.digest(chunk):
                    same.add(chunk)
            with self._follower.lock:
                self._hand_to_link([*same])
        return [chunk for chunk in turn if chunk not in same]

    def _send(self, connection: Connection, chunks: list[int], buffer: memoryview) -> int:
        """Returns the size of the batch. The guest waits only for a chunk that it changes meanwhile."""
        link = self._link
        for chunk in chunks:
            self._mirror.fetch(chunk)
        before = link.changes
        used = self._read(chunks, buffer)
        with self._follower.lock:
            if link.pruned > before or any(link.pending.get(chunk, 0) > before for chunk in chunks):
                used = self._read(chunks, buffer)
            self._hand_to_link(chunks)
            number = link.number()
        link.send(connection, number, After.NOTHING, buffer[:used])
        return used

    def _read(self, chunks: list[int], buffer: memoryview) -> int:
        local, used = self._local, 0
        for chunk in chunks:
            offset, size_bytes = chunk * local.chunk_bytes, local.size(chunk)
            data = buffer[used + CHANGE.size :][:size_bytes]
            if os.preadv(local.fd, [data], offset) != size_bytes or not local.masks.blocks.whole(
                chunk, chunk
            ):
                raise OSError(f"this host cannot read chunk {chunk} of the disk")
            hole = self._zeros.startswith(data)
            CHANGE.pack_into(buffer, used, Kind.HOLE if hole else Kind.DATA, offset, size_bytes)
            used += CHANGE.size + (0 if hole else size_bytes)
        return used

    def _hand_to_link(self, chunks: list[int]) -> None:
        """Move chunks from `behind` to the link's pending set. The caller holds the follower's lock."""
        link = self._link
        self._check()
        link.changes += 1
        for chunk in chunks:
            link.pending[chunk] = link.changes
            self._follower.behind.clear(chunk)

    def _flush_if_due(self, size_bytes: int) -> None:
        with self._follower.lock:
            due, self._unflushed_bytes = divmod(self._unflushed_bytes + size_bytes, FLUSH_BYTES)
        if due:
            self._flush(After.FLUSH)

    def _flush(self, after: After) -> bool:
        try:
            if self._has_read:
                self._check_read()
        except OSError as error:
            self._follower.lose(self._link, error)
            return False
        return self._follower.request(self._link, after, patient=True)()

    def _rest(self, size_bytes: int) -> None:
        due_s = self._throttle.due_s(size_bytes)
        while (rest_s := due_s - monotonic()) > 0 and not self._link.broken:
            sleep(min(rest_s, PAUSE_S))

    def _check(self) -> None:
        if self._follower.link is not self._link:
            raise ConnectionError("the session has ended")
