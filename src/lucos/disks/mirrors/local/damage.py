"""Marks on the chunks that a scrub could not repair. They are part of the chain, and go with each copy."""

from __future__ import annotations

from enum import StrEnum

from lucos.common.errors import Refused

HEAD = ""
"""In place of a seal's id: the disk as it is now. A new seal inherits its marks."""
MARKS_MAX, ANY_CHUNK = 100, -1
"""Further marks of a seal become one on `ANY_CHUNK`."""


class Evidence(StrEnum):
    """Why a chunk is marked, which decides what clears the mark. The most lasting is last."""

    READ = "read"
    """A read error or a wrong checksum. Each scrub tests it again."""
    SHARED = "shared"
    """It has no checksum, and shares blocks with an earlier seal that is marked."""
    DISPUTED = "disputed"
    """The replica contradicts it. Only a user can decide."""
    FINAL = "final"
    """The right checksum is gone, as in a copy."""


Marks = dict[int, Evidence]
"""By chunk."""
Damage = dict[str, Marks]
"""By seal, or `HEAD`."""


def in_copy(evidence: Evidence) -> Evidence:
    """A copy gets checksums of whatever arrives."""
    return evidence if evidence is Evidence.DISPUTED else Evidence.FINAL


def copied(marks: Marks) -> Marks:
    return {chunk: in_copy(evidence) for chunk, evidence in marks.items()}


def with_mark(marks: Marks, chunk: int, evidence: Evidence | None) -> Marks:
    if evidence is None:
        return {it: why for it, why in marks.items() if it != chunk}
    if chunk in marks or len(marks) < MARKS_MAX:
        return marks | {chunk: evidence}
    return marks | {ANY_CHUNK: max(evidence, marks.get(ANY_CHUNK, evidence), key=[*Evidence].index)}


def refusal() -> Refused:
    """The advice is in the message, as background uploads report no hint."""
    return Refused(
        "a scrub has found damage in its data (luc checkpoint rm deletes a damaged checkpoint, "
        "and luc disk scrub checks the disk again)"
    )
