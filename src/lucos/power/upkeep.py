"""No host sleeps until its certificate has expired."""

from __future__ import annotations

from lucos.cluster.renewal.plan import DAY_S

SLEEP_MAX_S = 90 * DAY_S
"""After this long a host is woken, so that it can renew its certificate."""


def certificate_obstacle(left_s: float) -> str:
    """Why a host must stay on whose certificate expires in `left_s`; "" if it outlasts any sleep."""
    if left_s > 2 * SLEEP_MAX_S:
        return ""
    return f"must first renew its certificate, which expires in {max(left_s, 0) / DAY_S:.0f} days"
