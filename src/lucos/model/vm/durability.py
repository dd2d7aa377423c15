"""Durability: how many of a VM's writes may be lost when its host fails."""

from __future__ import annotations

import re
from typing import Annotated

import msgspec

HOST = "host"
"""All writes since the VM's last start or checkpoint may be lost."""
REPLICATED = "replicated"
"""No write that the guest has flushed may be lost."""
_EVERY = r"every ([1-9][0-9]{0,3}) (s|min|h)"
_UNITS_S = {"s": 1.0, "min": 60.0, "h": 3600.0}
LEAST_S = 10.0
Durability = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^({HOST}|{REPLICATED}|{_EVERY})\Z",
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
