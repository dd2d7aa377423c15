"""Makes untrusted text safe to show in terminals and pictures."""

from __future__ import annotations

import re
from collections.abc import Iterable
from unicodedata import category

# Unicode categories of control, format, unassigned and other non-printing characters.
_NOT_SEEN = ("Cc", "Cf", "Cn", "Co", "Cs", "Zl", "Zp")
_NUMBER = re.compile(r"[0-9]+")


def plain(text: str) -> str:
    """`text` without control sequences; line breaks stay."""
    if text.isprintable():
        return text
    return "".join("\ufffd" if c not in "\n\t" and category(c) in _NOT_SEEN else c for c in text)


def one_line(text: str) -> str:
    """Like `plain`, but also replaces line breaks and tabs. For inline text such as a name."""
    return text if text.isprintable() else plain(text).replace("\n", "\ufffd").replace("\t", " ")


def counted(number: int, noun: str) -> str:
    """Format a count with its noun: 1 VM, 2 VMs."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def listed(items: Iterable[object], shown_max: int = 8) -> str:
    """Format a list of at most `shown_max` items: `a, b and 3 more`."""
    known = list(items)
    rest = len(known) - shown_max
    return ", ".join(map(str, known[:shown_max])) + (f" and {rest} more" if rest > 0 else "")


def amount(size_bytes: float) -> str:
    """Format a size: 12.5 MiB, 1.8 TiB."""
    size, unit = size_bytes / 2**20, 0
    while size >= 1024 and unit < 2:
        size, unit = size / 1024, unit + 1
    return f"{size:.1f} {('MiB', 'GiB', 'TiB')[unit]}"


def lasted(time_s: float) -> str:
    """Format a duration: 40 s, 5 min, 3 h, 14 days."""
    for unit, unit_s, below in (("s", 1, 90), ("min", 60, 90), ("h", 3600, 48)):
        if time_s < below * unit_s:
            return f"{max(time_s, 0.0) / unit_s:.0f} {unit}"
    return f"{time_s / 86_400:.0f} days"


def natural(name: str) -> str:
    """A natural sort key: h2 comes before h10."""
    return _NUMBER.sub(lambda number: number[0].zfill(8), name.lower())
