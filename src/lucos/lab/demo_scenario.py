"""The scenario of `luc demo`: a shop on four hosts of two sites."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path

from lucos.environments.vefile.reader import load_ve
from lucos.model import VirtualEnvironment

HOSTS, SITES, RTT_MS, CPUS = 4, 2, 20.0, 0.5
ORDERS = "orders.db"
BUSY_PCT = 30
"""The CPU demand of a busy VM, in percent of a core. A host has capacity for one, but not for two."""


def demo_ve() -> VirtualEnvironment:
    """The shop of the demo, as its .luc file says."""
    return load_ve(Path(str(files("lucos.lab") / "demo.luc")))


def orders_ve() -> VirtualEnvironment:
    """The VE of `ORDERS`, the VM that fails over."""
    return load_ve(Path(str(files("lucos.lab") / "demo_orders.luc")))


def busy_hosts(sites: Mapping[str, str], where: Mapping[str, str]) -> tuple[str, str]:
    """The host to overload, and the one to fill: the nearest with a VM, which it asks for help first."""
    vms = Counter(where.values())
    busiest = max(vms, key=lambda host: (vms[host], host))
    return busiest, min(vms.keys() - {busiest}, key=lambda host: (sites[host] != sites[busiest], host))
