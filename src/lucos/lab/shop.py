"""The scenario of `luc demo`: a shop on four hosts of two sites."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

from lucos.environments.vefile import load_ve
from lucos.model import VirtualEnvironment

HOSTS, SITES, RTT_MS, CPUS = 4, 2, 20.0, 0.5
# CPU demand in percent of a core: of all VMs on the busy host together, and of one VM on the full host.
BUSY_PCT, NEAR_FULL_PCT = 54, 28


def demo_ve() -> VirtualEnvironment:
    """The shop of the demo, as its .luc file says."""
    return load_ve(Path(str(files("lucos.lab") / "demo.luc")))
