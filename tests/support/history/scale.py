"""The link speed and the sizes of one history."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

LINKS_MBIT = (10, 100, 1000, 10_000, 25_000)
MEMORY_MIN_MIB, MEMORY_MAX_MIB = 96, 512 << 10
DISK_MAX_GIB = 4096
TRANSFERS_S = {3.0: 500, 20.0: 150, 80.0: 290, 200.0: 45, 1500.0: 14, 13 * 3600.0: 1}
"""How long a disk's copy may last, and in how many of 1,000 histories. Simulated time costs CPU time."""


class Scale(NamedTuple):
    """A VM has up to `memory_mib`. A disk has up to `disk_gib`, of which its guest fills `data_mib`."""

    link_mbit: int
    memory_mib: int
    disk_gib: int
    data_mib: int
    workloads: tuple[str, ...] = ("idle", "cpu:90")
    cpus: int = 2

    @property
    def link_mibps(self) -> float:
        return _mibps(self.link_mbit)

    @property
    def transfer_s(self) -> float:
        return max(self.data_mib, self.memory_mib) / self.link_mibps


def _mibps(mbit: int) -> float:
    return mbit * 1e6 / 8 / 2**20


def draw_scale(seed: int) -> Scale:
    """The sizes follow from a duration and a link."""
    random = Random(f"{seed}/scale")
    (transfer_s,) = random.choices([*TRANSFERS_S], [*TRANSFERS_S.values()])
    least_mib, most_mib = MEMORY_MIN_MIB / 2, 1.1 * 1024 * DISK_MAX_GIB
    link_mbit = random.choice([it for it in LINKS_MBIT if least_mib <= _mibps(it) * transfer_s <= most_mib])
    data_mib = min(round(_mibps(link_mbit) * transfer_s), DISK_MAX_GIB << 10)
    memory_mib = min(max(data_mib // random.choice((1, 8, 64)), MEMORY_MIN_MIB), MEMORY_MAX_MIB)
    disk_gib = min((data_mib // 1024 + 1) * random.choice((1, 10, 1000)), DISK_MAX_GIB)
    return Scale(link_mbit, memory_mib, disk_gib, data_mib)
