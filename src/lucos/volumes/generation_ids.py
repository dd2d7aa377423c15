"""The VM generation ID, which tells a guest that its data has gone back in time, or was cloned.

1. Each volume has a share of the ID. The VM's ID is their XOR.
2. A volume loses its share when its data moves to the trash. A copy begins without one.
3. A start draws a new share for each volume that has none, or does not continue with its newest data.
4. The share of a new data disk is zero, so that attaching it changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from operator import xor
from uuid import NAMESPACE_OID, UUID, uuid5

ZERO_SHARE = str(UUID(int=0))


def new_share(disk: str) -> str:
    """A disk's name is random, and is never reused."""
    return str(uuid5(NAMESPACE_OID, disk))


def generation_id_of(shares: Iterable[str]) -> str:
    """Empty if a volume has no share."""
    found = [*shares]
    return str(UUID(int=reduce(xor, (UUID(it).int for it in found)))) if found and all(found) else ""
