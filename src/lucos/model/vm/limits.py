"""How much of its host a VM may use, so that it cannot starve its neighbours."""

from __future__ import annotations

from typing import Annotated

import msgspec

USUAL_SHARES = 100
MEMORY_STEP_MIB = 128
"""Linux hot-plugs memory in blocks of this size."""

_Amount = Annotated[int, msgspec.Meta(ge=0, le=10_000_000)]
_Shares = Annotated[int, msgspec.Meta(ge=2, le=10_000)]


class Limits(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM's resource limits; 0 is unlimited. Under contention, VMs are served in proportion to their shares.

    `cpu_pct` is in percent of one core. Disk limits apply per disk, and the network limit per direction.
    """

    cpu_pct: Annotated[int, msgspec.Meta(ge=0, le=25_600)] = 0
    cpu_shares: _Shares = USUAL_SHARES
    disk_iops: _Amount = 0
    disk_mibps: _Amount = 0
    network_mbps: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 0
    disk_shares: _Shares = USUAL_SHARES
    network_shares: _Shares = USUAL_SHARES

    def __str__(self) -> str:
        return ", ".join(f"{field} = {value}" for field, value in msgspec.to_builtins(self).items()) or "none"


NO_LIMITS = Limits()
HYPERVISORS_LIMITS = ("cpu_pct", "cpu_shares", "disk_iops", "disk_mibps")


def hypervisors_limits(limits: Limits) -> dict[str, int]:
    """The limits that the hypervisor enforces. The host's network and disk service enforce the others."""
    found = {name: getattr(limits, name) for name in HYPERVISORS_LIMITS}
    return {name: value for name, value in found.items() if value != getattr(NO_LIMITS, name)}
