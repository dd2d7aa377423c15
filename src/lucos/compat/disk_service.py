"""Recognises the requests that a disk service of 0.2.0 does not support."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.common.errors import ErrorKind

_FIRST_OPERATIONS = {
    *("attach", "cd", "commit", "describe", "detach", "empty_disk", "end", "forget", "hand_over", "hold"),
    *("keep", "kept", "know", "last", "leave", "make", "mark", "names", "prefetch", "prepare"),
    *("reach_registry", "recall", "recall_shared", "remember", "replicas", "replicate", "resize"),
    *("restore_nvram", "revert", "room", "save", "save_nvram", "send", "share", "sizes", "status", "take"),
    *("unsaved", "void"),
}
_LATER_ARGUMENTS = frozenset({"former", "force", "least", "source", "other_site", "group", "site", "leaves"})
"""Arguments of `_FIRST_OPERATIONS` that 0.2.0 lacks. That release cannot report what it supports."""


def is_too_new(op: str, args: Iterable[str], kind: ErrorKind) -> bool:
    """A process of 0.2.0 answers what it does not know with an internal error."""
    new = op not in _FIRST_OPERATIONS or not _LATER_ARGUMENTS.isdisjoint(args)
    return new and kind is ErrorKind.OTHER
