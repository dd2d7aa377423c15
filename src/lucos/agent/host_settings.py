"""Derives the host actor's settings from the configuration and the machine."""

from __future__ import annotations

import os

from lucos.control.config import AgentConfig, Host
from lucos.model import Resources
from lucos.model.platform import Platform
from lucos.resources.host.boots import at_once_for
from lucos.resources.host.settings import HostSettings


def host_settings(config: AgentConfig, platform: Platform) -> HostSettings:
    most, available = capacity(config.host, machine(platform))
    return HostSettings(
        capacity=most,
        room=available,
        memory_overcommit=config.host.memory_overcommit,
        site=config.agent.site,
        platform=platform,
        migration_address=config.hypervisor.migration_address or config.agent.listen,
        migration_timeout_s=config.hypervisor.migration_timeout_s,
        bandwidth_mibps=config.hypervisor.bandwidth_mibps,
        post_copy=config.hypervisor.post_copy,
        monitor=config.monitor,
        lease=config.lease,
        evicts=config.scheduler.strategy != "none",
        volumes=True,
        rules=True,
        witness=config.agent.witness,
        boots_at_once=at_once_for(most.cpu_pct),
    )


def machine(platform: Platform) -> Resources:
    if platform.cpus:
        return Resources(100.0 * platform.cpus, platform.memory_mib)
    pages, page_bytes = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return Resources(100.0 * (os.cpu_count() or 1), pages * page_bytes / 2**20)


def capacity(host: Host, whole: Resources) -> tuple[Resources, Resources]:
    """The limit for managed VMs, and the capacity that they share with unmanaged VMs."""
    kept_mib = min(host.reserve_mib, whole.memory_mib / 2)
    free = Resources(whole.cpu_pct, whole.memory_mib - kept_mib)
    most = Resources(100.0 * host.cpus or free.cpu_pct, host.memory_mib or free.memory_mib)
    # An explicit `memory_mib` is assumed to leave enough for the host, so no reserve is subtracted.
    available_mib = max(whole.memory_mib, most.memory_mib) if host.memory_mib else free.memory_mib
    return most, Resources(max(free.cpu_pct, most.cpu_pct), available_mib)
