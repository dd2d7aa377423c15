"""Frames have the bytes that 0.4.0 sends, however the stream splits them."""

from __future__ import annotations

import asyncio
import io

import pytest

from lucos.common.frames import FLAGGED, PIPE_FRAMES, FrameTooLong, Framing

FRAMES = Framing(FLAGGED, 3)
SENT = [(b"abc", True), (b"", False), (b"d", False)]
WIRE = b"\1\0\0\0\3abc\0\0\0\0\0\0\0\0\0\1d"


def test_the_bytes_on_the_wire() -> None:
    assert b"".join(FRAMES.encode(*frame) for frame in SENT) == WIRE
    assert PIPE_FRAMES.encode(b"abc") == b"\0\0\0\3abc"


@pytest.mark.parametrize("step_bytes", [1, 4, 100])
def test_both_readers_return_only_whole_frames(step_bytes: int) -> None:
    stream, buffer = io.BytesIO(WIRE + WIRE[:7]), bytearray()

    async def read() -> bytes:
        return stream.read(step_bytes)

    assert [asyncio.run(FRAMES.receive(read, buffer)) for _ in range(4)] == [*SENT, None]
    stream.seek(0)
    assert [FRAMES.read(lambda view: stream.readinto(view[:step_bytes])) for _ in SENT] == SENT
    with pytest.raises(ConnectionResetError):
        FRAMES.read(stream.readinto)


def test_a_long_frame_is_refused_by_its_header() -> None:
    header = b"\0\0\0\0\4"
    with pytest.raises(FrameTooLong):
        FRAMES.peek(bytearray(header))
    with pytest.raises(FrameTooLong):
        FRAMES.read(io.BytesIO(header).readinto)
