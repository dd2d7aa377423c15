"""Work that needs sleeping hosts: upgrades, key rotations and certificate renewals."""

from __future__ import annotations

from lucos.cluster.renewal.plan import DAY_S
from lucos.cluster.renewal.record import RENEWAL
from lucos.control.maintenance import FOR_REBOOT, UPGRADE_LEADER
from lucos.control.power_states import Upkeep
from lucos.registry.client import Caller

SLEEP_MAX_S = 90 * DAY_S
"""After this long a host is woken, so that it can renew its certificate."""


async def upkeep_reason(caller: Caller) -> str:
    """Why all hosts must be on now; "" if they need not."""
    if (leader := await UPGRADE_LEADER.record(caller)) and leader.holder and FOR_REBOOT not in leader.holder:
        return Upkeep.UPGRADE.value
    renewal = await RENEWAL.get(caller)
    return Upkeep.ROTATION.value if renewal and (renewal.change or renewal.asked) else ""


def certificate_obstacle(left_s: float) -> str:
    """Why a host must stay on whose certificate expires in `left_s`; "" if it outlasts any sleep."""
    if left_s > 2 * SLEEP_MAX_S:
        return ""
    return f"must first renew its certificate, which expires in {max(left_s, 0) / DAY_S:.0f} days"
