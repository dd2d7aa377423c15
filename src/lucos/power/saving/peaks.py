"""The recent peak demand of each site."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from lucos.model import Resources


class Peaks:
    def __init__(self) -> None:
        self._samples: deque[tuple[float, Mapping[str, Resources]]] = deque()

    def add(
        self, now_s: float, loads: Mapping[str, Resources], window_s: float
    ) -> dict[str, Resources] | None:
        """Record a sample. Returns the peaks in the window, or None until the samples cover it."""
        samples = self._samples
        if samples and now_s - samples[-1][0] > window_s:
            samples.clear()
        samples.append((now_s, loads))
        while len(samples) > 1 and samples[1][0] <= now_s - window_s:
            samples.popleft()
        if samples[0][0] > now_s - window_s:
            return None
        seen = {site: [sample[site] for _, sample in samples if site in sample] for site in loads}
        return {
            site: Resources(max(load.cpu_pct for load in each), max(load.memory_mib for load in each))
            for site, each in seen.items()
        }
