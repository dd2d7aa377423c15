"""Helpers for constraint checks. Sets of names are cached across rules and instants."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, TypeVar

from lucos.placement.moment import Moment

Names = tuple[str, ...]
K = TypeVar("K")
V = TypeVar("V")
_IDENTITIES_MAX = 4096


def _cached(make: Callable[[K], V]) -> Callable[[K], V]:
    """Caches by identity first: hashing thousands of names again for each rule would be slow."""
    by_value: Callable[[Any], V] = lru_cache(maxsize=512)(make)
    by_identity: dict[int, tuple[K, V]] = {}  # holds the key, so that no other object gets its id

    def get(key: K) -> V:
        found = by_identity.get(id(key))
        if found is None:
            if len(by_identity) >= _IDENTITIES_MAX:
                by_identity.clear()
            found = by_identity[id(key)] = key, by_value(key)
        return found[1]

    return get


@_cached
def names_in(names: Names) -> frozenset[str]:
    return frozenset(names)


@_cached
def group_of(groups: tuple[Names, ...]) -> Mapping[str, int]:
    """Name -> number of its group; names in none are absent."""
    return {name: number for number, names in enumerate(groups) for name in names}


def places(vms: Iterable[str], moment: Moment) -> Iterator[tuple[str, str]]:
    """(VM, host) for each host these VMs hold, in the order of the VMs, then of the names."""
    for vm in vms:
        hosts = moment.of(vm)
        for node in sorted(hosts) if len(hosts) > 1 else hosts:
            yield vm, node


def overlaps(many: tuple[Names, ...], what: str) -> Iterator[str]:
    """Yield an error for each name that is in two of these sets."""
    if len(group_of(many)) == sum(map(len, many)):
        return
    seen: dict[str, int] = {}
    for number, names in enumerate(many, start=1):
        for name in names:
            if seen.setdefault(name, number) != number:
                yield f"{name} is in {what} {seen[name]} and {number}: {what}s must be disjoint"
