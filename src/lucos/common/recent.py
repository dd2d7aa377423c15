"""Dictionaries that keep only their most recent entries."""

from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def put_recent(entries: dict[K, V], key: K, value: V, entries_max: int) -> None:
    """Make this the newest entry. Beyond `entries_max`, drop the oldest."""
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > entries_max:
        del entries[next(iter(entries))]
