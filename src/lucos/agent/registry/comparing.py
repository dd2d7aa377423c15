"""Checks that two hosts use the same registry. Otherwise neither would see the other's VEs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping


def odd_one_out(mine: str, others: Mapping[str, str]) -> str:
    """A host that uses the right registry if `mine` is the wrong one, else "".

    `others` maps hosts to registry ids. The registry of most hosts is right; in a tie, the older one. Both
    sides reach the same verdict, so only one side stops.
    """
    camps = Counter([mine, *others.values()])
    size = max(camps.values())
    right = min(registry for registry, hosts in camps.items() if hosts == size)
    return "" if right == mine else min(host for host, registry in others.items() if registry == right)
