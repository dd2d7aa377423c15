"""Checks that two hosts use the same registry. Otherwise neither would see the other's VEs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping


def odd_one_out(mine: str, others: Mapping[str, str]) -> str:
    """One of `others` (the id of their registry by host) if this host is the one that must give way, else "".

    Most hosts are right; of two camps of one size the older registry is. Both sides judge alike, so that
    not all give way.
    """
    camps = Counter([mine, *others.values()])
    size = max(camps.values())
    right = min(registry for registry, hosts in camps.items() if hosts == size)
    return "" if right == mine else min(host for host, registry in others.items() if registry == right)
