"""Frames on a stream of bytes: a header with the size of the body, and then the body."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from math import inf
from struct import Struct
from typing import NamedTuple

ReadInto = Callable[[memoryview], int]
"""A socket's `recv_into`, or a pipe's `readinto`."""

FLAGGED = Struct("!?I")
"""The header between sites. Each protocol gives the flag its own meaning."""


class FrameTooLong(ValueError):
    pass


class Frame(NamedTuple):
    body: bytes
    flag: bool


class Framing(NamedTuple):
    """`header` has an optional flag, and the size. Readers raise `FrameTooLong` before they read the body."""

    header: Struct
    body_bytes_max: float = inf

    def encode(self, body: bytes | bytearray | memoryview, *flag: bool) -> bytes:
        return self.header.pack(*flag, len(body)) + body

    def peek(self, buffer: bytearray) -> Frame | None:
        """The first frame in `buffer`, if it is complete."""
        if len(buffer) < self.header.size:
            return None
        size_bytes, flag = self.decode_header(buffer)
        if len(buffer) < (end := self.header.size + size_bytes):
            return None
        return Frame(bytes(memoryview(buffer)[self.header.size : end]), flag)

    async def receive(self, read: Callable[[], Awaitable[bytes]], buffer: bytearray) -> Frame | None:
        """The next frame, or None if the stream ends first. `buffer` keeps the bytes after it."""
        while not (frame := self.peek(buffer)):
            if not (data := await read()):
                return None
            buffer += data
        del buffer[: self.header.size + len(frame.body)]
        return frame

    def read(self, read_into: ReadInto) -> tuple[bytearray, bool]:
        """The body and flag of the next frame. Blocks, and raises like `read_exactly`."""
        size_bytes, flag = self.decode_header(read_exactly(read_into, self.header.size))
        return read_exactly(read_into, size_bytes), flag

    def bodies(self, read_into: ReadInto) -> Iterator[bytearray]:
        """Read frames until the stream ends."""
        with suppress(ConnectionError):
            while True:
                yield self.read(read_into)[0]

    def decode_header(self, data: bytearray) -> tuple[int, bool]:
        *flag, size_bytes = self.header.unpack_from(data)
        if size_bytes > self.body_bytes_max:
            raise FrameTooLong(f"a frame of {size_bytes} bytes is too long")
        return size_bytes, any(flag)


PIPE_FRAMES = Framing(Struct("!I"))
"""Between a process and its child."""


def read_exactly(read_into: ReadInto, size_bytes: int) -> bytearray:
    """Raises `ConnectionResetError` if the stream ends first."""
    data = bytearray(size_bytes)
    fill(read_into, memoryview(data))
    return data


def fill(read_into: ReadInto, buffer: memoryview) -> None:
    """Like `read_exactly`, into the caller's buffer."""
    while buffer:
        if not (read_bytes := read_into(buffer)):
            raise ConnectionResetError("the other end has closed the connection")
        buffer = buffer[read_bytes:]
