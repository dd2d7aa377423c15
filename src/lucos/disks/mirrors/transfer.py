"""Copies the chunks that were modified on a disk's former host, with many requests in flight."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import chain
from threading import Event, Lock
from time import monotonic

from lucos.common.errors import OperationFailed
from lucos.disks.mirrors.handover import Source, StreamSource
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.masks import ELSEWHERE

STREAMS_MAX = 4
"""Limit on parallel connections. On a high-latency link, the TCP window limits each one."""
STREAM_BYTES = 16 << 20
"""Bytes to copy per additional connection."""
FLUSH_BYTES = 256 << 20
"""Flush interval of the copy, which bounds the data that a guest's flush waits for."""
PAUSE_S = 0.1
"""Interval at which a waiting copy checks for cancellation."""


class Throttle:
    """Keeps the streams of one copy within a rate; 0 for no limit."""

    def __init__(self, rate_bytes_s: float) -> None:
        self._rate_bytes_s = rate_bytes_s
        self._lock = Lock()
        self._due_s = monotonic()

    def due_s(self, size_bytes: int) -> float:
        """The monotonic time until which a stream must sleep after copying `size_bytes`."""
        with self._lock:
            if self._rate_bytes_s:
                self._due_s = max(self._due_s, monotonic() - PAUSE_S) + size_bytes / self._rate_bytes_s
            return self._due_s


class Transfer:
    """One pass over the chunks that are `ELSEWHERE`. `check` raises to cancel it."""

    def __init__(
        self,
        local: LocalCopy,
        source: Source,
        rate_bytes_s: float,
        flush: Callable[[], None],
        check: Callable[[], None],
    ) -> None:
        self._local = local
        self._source = source
        self._throttle = Throttle(rate_bytes_s)
        self._flush = flush
        self._check = check
        self._zeros = bytes(local.chunk_bytes)
        self._lock = Lock()
        self._failed = Event()
        self._unflushed_bytes = 0

    def run(self, first: Sequence[int]) -> None:
        """Copy the chunks `first`, then all others. Raises `OSError` or `LucError`."""
        masks, listed = self._local.masks, set(first)
        chunks = chain(first, (chunk for chunk in masks.having(ELSEWHERE) if chunk not in listed))
        left_bytes = masks.count(ELSEWHERE) * self._local.chunk_bytes
        if not left_bytes:
            return
        most = STREAMS_MAX if isinstance(self._source, StreamSource) else 1
        streams = min(most, 1 + left_bytes // STREAM_BYTES)
        with ThreadPoolExecutor(streams, "transfer") as threads:
            for stream in [threads.submit(self._stream, chunks) for _ in range(streams)]:
                stream.result()

    def _stream(self, chunks: Iterator[int]) -> None:
        local, buffer = self._local, memoryview(bytearray(self._local.chunk_bytes))
        try:
            with closing(self._read(self._wanted(chunks), buffer)) as arriving:
                for chunk in arriving:
                    data = buffer[: local.size(chunk)]
                    found = None if self._zeros.startswith(data) else data
                    with local.lock(chunk):
                        if local.masks.states_map[chunk] == ELSEWHERE:  # else the guest was quicker
                            local.fill(chunk, found)
                    self._count(len(data))
        except BaseException:
            self._failed.set()
            raise

    def _wanted(self, chunks: Iterator[int]) -> Iterator[tuple[int, int]]:
        """Yield the chunks that are still on the source, with their sizes, until the transfer fails."""
        while not self._failed.is_set():
            with self._lock:
                chunk = next(chunks, None)
            if chunk is None:
                return
            if self._local.masks.states_map[chunk] == ELSEWHERE:
                yield chunk, self._local.size(chunk)

    def _read(self, wanted: Iterator[tuple[int, int]], into: memoryview) -> Generator[int]:
        if isinstance(self._source, StreamSource):
            yield from self._source.read_chunks(wanted, into)
            return
        for chunk, size_bytes in wanted:
            if self._source.read_chunk(chunk, into[:size_bytes]) != size_bytes:
                raise OperationFailed("the host on which it was modified sent something else")
            yield chunk

    def _count(self, size_bytes: int) -> None:
        """Account for `size_bytes` copied: flush and throttle when due."""
        with self._lock:
            flush, self._unflushed_bytes = divmod(self._unflushed_bytes + size_bytes, FLUSH_BYTES)
        due_s = self._throttle.due_s(size_bytes)
        if flush:
            with suppress(OSError):  # what that loses is `ELSEWHERE` again
                self._flush()
        self._check()
        while (rest_s := due_s - monotonic()) > 0 and not self._failed.wait(min(rest_s, PAUSE_S)):
            self._check()
