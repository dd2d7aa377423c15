"""Fault campaigns: VEs run, move, are checkpointed and suspended while things break, in an order by seed.

The same faults are drawn for the simulated world (`simulated`) and for real hosts and guests (`lucos.lab`).
"""

from typing import TYPE_CHECKING

from lucos.compat.moved_modules import deprecated_names
from lucos.simulator.campaign.faults import Fault, Kind, Meanwhile, draw

if TYPE_CHECKING:
    from lucos.simulator.campaign.simulated import SimulatedCampaign
else:
    __getattr__ = deprecated_names(
        __name__, {"simulated": ("SimulatedCampaign",)}, "write a scenario with faults for luc sim run"
    )

__all__ = ["Fault", "Kind", "Meanwhile", "SimulatedCampaign", "draw"]
