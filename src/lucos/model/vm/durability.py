"""Durability: how many of a VM's writes may be lost when its host fails."""

from __future__ import annotations

import re
from typing import Annotated, NamedTuple

import msgspec

HOST = "host"
"""All writes since the VM's last start or checkpoint may be lost."""
REPLICATED = "replicated"
"""No write that the guest has flushed may be lost."""
_EVERY = r"every ([1-9][0-9]{0,3}) (s|min|h)"
_UNITS_S = {"s": 1.0, "min": 60.0, "h": 3600.0}
LEAST_S = 10.0
REPLICA_WAIT_MAX_S, COPY_BYTES_S = 600.0, 100 << 20
Durability = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^({HOST}|{REPLICATED}|{_EVERY})\Z",
        description="host, replicated, or a time as in: every 5 min",
    ),
]
TO_SITE = " to "
_STANDBY = rf"{_EVERY}{TO_SITE}[A-Za-z0-9_.-]{{1,63}}"
Standby = Annotated[
    str, msgspec.Meta(pattern=rf"^{_STANDBY}\Z", description="a time and a site, as in: every 5 min to lyon")
]
VeDurability = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^({HOST}|{REPLICATED}|{_EVERY}|{_STANDBY})\Z",
        description="host, replicated, or a time as in: every 5 min",
    ),
]
OTHER_SITE = "other-site"
Replica = Annotated[
    str, msgspec.Meta(pattern=rf"^(near|{OTHER_SITE})\Z", description=f"near or {OTHER_SITE}")
]


def every_s(durability: str) -> float:
    """How often the host commits the VM's disk to the store; 0 means only when the VM ends."""
    found = re.fullmatch(_EVERY, durability)
    return max(int(found[1]) * _UNITS_S[found[2]], LEAST_S) if found else 0.0


class StandbyPlan(NamedTuple):
    site: str
    every_s: float


def standby_of(setting: str | msgspec.UnsetType) -> StandbyPlan:
    """Parse `every 5 min to lyon`. The site is empty if the VE has no standby copy."""
    period, _, site = (setting or "").partition(TO_SITE)
    return StandbyPlan(site.lower(), every_s(period))


def replica_wait_s(unsaved_bytes: int) -> float:
    """How long a silent replica is awaited before it is replaced: as long as a new copy would take."""
    return min(unsaved_bytes / COPY_BYTES_S, REPLICA_WAIT_MAX_S)
