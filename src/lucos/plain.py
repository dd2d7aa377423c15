"""Makes untrusted text safe to show in terminals and pictures."""

from __future__ import annotations

from collections.abc import Iterable
from unicodedata import category

# Of characters that act instead of being seen, or stand for none.
_NOT_SEEN = ("Cc", "Cf", "Cn", "Co", "Cs", "Zl", "Zp")


def plain(text: str) -> str:
    """`text` without control sequences; line breaks stay."""
    if text.isprintable():
        return text
    return "".join("\ufffd" if c not in "\n\t" and category(c) in _NOT_SEEN else c for c in text)


def one_line(text: str) -> str:
    """The same for what is only a part of a line, such as a name."""
    return text if text.isprintable() else plain(text).replace("\n", "\ufffd").replace("\t", " ")


def counted(number: int, noun: str) -> str:
    """1 VM, 2 VMs."""
    return f"{number} {noun}{'' if number == 1 else 's'}"


def listed(items: Iterable[object], shown_max: int = 8) -> str:
    """`a, b and 3 more`."""
    known = list(items)
    rest = len(known) - shown_max
    return ", ".join(map(str, known[:shown_max])) + (f" and {rest} more" if rest > 0 else "")
