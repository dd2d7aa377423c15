"""The delay until a host's watchers detect its crash, measured with the real membership protocol.

`QUANTILES_S` come from `measure_detection(1000, seed=1)` in `benchmarks.sim.overlay`, whose part `quantiles`
prints them. The setup: 1,000 hosts on four sites, 10 to 80 ms apart, default `MembershipSettings`, no loss,
50 crashes. All 200 watchers (ring predecessors and senders of `Attend`) detected the crash. The quantiles are
evenly spaced, from minimum to maximum.
"""

from __future__ import annotations

from lucos.actors import Random

# fmt: off
QUANTILES_S = (
    2.320, 2.348, 2.365, 2.376, 2.381, 2.397, 2.414, 2.422, 2.435, 2.451, 2.470,
    2.484, 2.500, 2.516, 2.531, 2.554, 2.594, 2.622, 2.647, 2.718, 2.797,
)
# fmt: on


def draw_detection_s(random: Random) -> float:
    """Draw a random detection delay by interpolating in `QUANTILES_S`."""
    place = random.random() * (len(QUANTILES_S) - 1)
    below = int(place)
    return QUANTILES_S[below] + (place - below) * (QUANTILES_S[below + 1] - QUANTILES_S[below])
