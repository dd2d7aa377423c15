"""Corrects mistyped keys, options and keywords. A correction never changes a unit or a meaning."""

from __future__ import annotations

import re
from collections.abc import Iterable

from lucos.common.units import UNITS


def corrections(word: str, known: Iterable[str]) -> list[str]:
    """The known words that differ in letter case and separators, or else by one slip.

    Similar words are no corrections: `keep_hourly` is not `keep_yearly`, nor `memory_gib` `memory_mib`.
    """
    names = [*known]
    same = [name for name in names if _letters(name) == _letters(word)]
    return same or [
        name for name in names if _is_slip(_letters(word), _letters(name)) and _amounts_agree(word, name)
    ]


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """`; did you mean X?` for a mistyped word, else nothing."""
    return f"; did you mean {' or '.join(meant[:3])}?" if (meant := corrections(word, known)) else ""


def _letters(word: str) -> str:
    return re.sub(r"[-_ ]", "", word.lower())


def _is_slip(typed: str, meant: str) -> bool:
    """One letter is missing, extra, wrong, or swapped with its neighbour."""
    at = next((n for n, (a, b) in enumerate(zip(typed, meant, strict=False)) if a != b), None)
    if at is None:
        return abs(len(typed) - len(meant)) == 1
    typed, meant = typed[at:], meant[at:]
    swapped = typed[1:2] + typed[:1] + typed[2:]
    return meant in (typed[1:], swapped) or meant[1:] in (typed, typed[1:])


def _amounts_agree(typed: str, meant: str) -> bool:
    """Whether both have the same digits, and no different units."""
    stem, _, unit = meant.lower().replace("-", "_").rpartition("_")
    ends = {unit, re.split(r"[-_]", typed.lower())[-1], _letters(typed).removeprefix(_letters(stem))}
    units = ends & UNITS
    return len(units) < 2 and re.findall(r"\d", typed) == re.findall(r"\d", meant)
