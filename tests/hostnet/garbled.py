"""Malformed packets for fuzzing."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random


def garbled(packet: bytes) -> Iterator[bytes]:
    """Truncated, extended and corrupted variants of a packet."""
    chance = Random(1)
    for _ in range(2000):
        cut = bytearray(packet[: chance.randrange(len(packet) + 1)] + chance.randbytes(chance.randrange(9)))
        for _ in range(3 * bool(cut)):
            cut[chance.randrange(len(cut))] = chance.randrange(256)
        yield bytes(cut)
