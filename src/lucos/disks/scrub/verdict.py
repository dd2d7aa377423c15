"""Decides and records the marks of one chunk after a scrub has tried to repair it."""

from __future__ import annotations

from collections.abc import Container, Mapping

from lucos.disks.mirrors.local.damage import HEAD, Damage, Evidence, with_mark
from lucos.disks.mirrors.local.layers import Layers
from lucos.disks.scrub.reader import Reading

Verdict = dict[str, Evidence | None]
"""By seal, or `HEAD`. None clears a mark."""


def judge(
    readings: Mapping[str, Reading], before: Verdict, disputed: Container[str], settled: Container[str]
) -> Verdict:
    """`readings` are oldest first. An earlier dispute ends only for the `settled` seals."""
    verdict: Verdict = {}
    doubted: set[tuple[int, bytes]] = set()
    has_wrong_checksum = False
    for seal, reading in readings.items():
        old, blocks = before.get(seal), reading.blocks().items()
        lost_origin = old is Evidence.SHARED and not any(map(before.get, verdict))
        if seal != HEAD and (old is Evidence.FINAL or lost_origin):
            new = Evidence.FINAL
        elif reading.unreadable or (reading.is_damaged and seal != HEAD):  # which has no checksum of its own
            new = Evidence.READ
        elif seal in disputed or (old is Evidence.DISPUTED and seal not in settled):
            new = Evidence.DISPUTED
        elif (old or (has_wrong_checksum and reading.expected != reading.actual)) and not doubted.isdisjoint(
            blocks
        ):
            new = Evidence.SHARED
        else:
            new = None
            doubted.clear()
        # A later seal that shares an unreadable block fails to read it, too.
        if new and new is not Evidence.SHARED and not reading.unreadable:
            doubted.update(blocks)
            has_wrong_checksum |= reading.is_damaged
        verdict[seal] = new
    return verdict


def marked_chunks(damage: Damage, first: int, end: int) -> set[int]:
    return {chunk for marks in damage.values() for chunk in marks if first <= chunk < end}


def marks_on(damage: Damage, chunk: int) -> Verdict:
    return {seal: marks.get(chunk) for seal, marks in damage.items()}


def record(layers: Layers, chunk: int, verdict: Verdict) -> None:
    """Seals without a verdict are temporary or new, and inherit that of `HEAD`."""
    with layers.lock:
        chain = layers.chain
        if head := verdict.get(HEAD):
            verdict = {**{seal.id: head for seal in chain.seals}, **verdict}
        layers.mark({seal: with_mark(chain.damage.get(seal, {}), chunk, it) for seal, it in verdict.items()})
