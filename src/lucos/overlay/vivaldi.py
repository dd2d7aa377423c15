"""Vivaldi network coordinates: the distance between two hosts predicts their round-trip time.

Source: Dabek, Cox, Kaashoek, Morris, SIGCOMM 2004: adaptive timestep, error weights, height. As in Serf, a
median filter over a peer's last few round trips keeps one late answer from moving a coordinate.
"""

from __future__ import annotations

from math import cos, hypot, isfinite, pi, sin
from statistics import median_low

from lucos.actors import Random
from lucos.common.recent import put_recent
from lucos.overlay.members import Coordinate

# The weight of a new sample in the error, and the largest step towards it (both 0.25 in the paper).
ERROR_GAIN = 0.25
STEP_GAIN = 0.25
ERROR_MAX = 1.5
HEIGHT_MIN_S = 1e-5
SAMPLES_PER_PEER = 3
PEERS_MAX = 256
RTT_MIN_S = 1e-6
# A longer measurement indicates a stall, not distance.
RTT_MAX_S = 10.0


def distance_s(a: Coordinate, b: Coordinate) -> float:
    """The round trip to expect between two nodes, in seconds."""
    return hypot(a.x_s - b.x_s, a.y_s - b.y_s) + a.height_s + b.height_s


def moved_s(a: Coordinate, b: Coordinate) -> float:
    """How much a round trip to others may change for a node that went from `a` to `b`."""
    return hypot(a.x_s - b.x_s, a.y_s - b.y_s) + abs(a.height_s - b.height_s)


class Vivaldi:
    """`coordinate` is this node's; `measured` moves it. State is bounded by `PEERS_MAX` peers."""

    def __init__(self, random: Random) -> None:
        self.coordinate = Coordinate()
        self._random = random
        self._samples_s: dict[str, list[float]] = {}

    def measured(self, peer: str, rtt_s: float, theirs: Coordinate | None) -> None:
        """Update the coordinate from a round trip to `peer`, whose coordinate is `theirs` (None: unknown)."""
        if not 0.0 <= rtt_s <= RTT_MAX_S:
            return
        rtt_s = max(RTT_MIN_S, self._filtered_s(peer, rtt_s))
        if theirs is None or not isfinite(theirs.x_s + theirs.y_s + theirs.height_s + theirs.error):
            return
        mine = self.coordinate
        away_s = distance_s(mine, theirs)
        weight = mine.error / max(mine.error + theirs.error, 1e-6)
        part = ERROR_GAIN * weight
        error = min(ERROR_MAX, abs(away_s - rtt_s) / rtt_s * part + mine.error * (1.0 - part))
        step_s = STEP_GAIN * weight * (rtt_s - away_s)
        dx_s, dy_s = mine.x_s - theirs.x_s, mine.y_s - theirs.y_s
        plane_s = hypot(dx_s, dy_s)
        if plane_s > RTT_MIN_S:
            height_s = max(HEIGHT_MIN_S, mine.height_s + (mine.height_s + theirs.height_s) * step_s / plane_s)
            dx, dy = dx_s / plane_s, dy_s / plane_s
        else:
            # Coinciding coordinates separate in a random direction.
            height_s, angle = mine.height_s, self._random.uniform(0.0, 2 * pi)
            dx, dy = cos(angle), sin(angle)
        self.coordinate = Coordinate(mine.x_s + dx * step_s, mine.y_s + dy * step_s, height_s, error)

    def _filtered_s(self, peer: str, rtt_s: float) -> float:
        if peer not in self._samples_s:
            put_recent(self._samples_s, peer, [], PEERS_MAX)
        samples = self._samples_s[peer]
        samples.append(rtt_s)
        if len(samples) > SAMPLES_PER_PEER:
            del samples[0]
        return median_low(samples)
