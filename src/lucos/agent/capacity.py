"""Computes how much CPU and memory this host offers to VMs."""

from __future__ import annotations

import os

from lucos.control.config import Host
from lucos.model import Resources


def machine() -> Resources:
    pages, page_bytes = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return Resources(100.0 * (os.cpu_count() or 1), pages * page_bytes / 2**20)


def capacity(host: Host, whole: Resources) -> tuple[Resources, Resources]:
    """The limit for managed VMs, and the capacity that they share with unmanaged VMs."""
    kept_mib = min(host.reserve_mib, whole.memory_mib / 2)
    free = Resources(whole.cpu_pct, whole.memory_mib - kept_mib)
    most = Resources(100.0 * host.cpus or free.cpu_pct, host.memory_mib or free.memory_mib)
    # An explicit `memory_mib` is assumed to leave enough for the host, so no reserve is subtracted.
    room_mib = max(whole.memory_mib, most.memory_mib) if host.memory_mib else free.memory_mib
    return most, Resources(max(free.cpu_pct, most.cpu_pct), room_mib)
