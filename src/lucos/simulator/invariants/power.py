"""Invariant 14, from the simulated hardware rather than from what the hosts report."""

from __future__ import annotations

from collections.abc import Iterator

from lucos.control.power_states import POWER
from lucos.simulator.sleep.bmcs import SimulatedBmcs


def shutdown_violations(bmcs: SimulatedBmcs, name: str) -> Iterator[str]:
    """What is wrong with shutting this host down now."""
    cell, host = bmcs.cluster.cell_of[name], bmcs.cluster.fleet.host(name)
    registry, storage = cell.registry, cell.storage
    stored = {other: registry.records.get(POWER.key(other)) for other in cell.names}
    off = {other for other, record in stored.items() if record and POWER.value(record).boot}
    if name not in off:
        yield f"{name} shuts down without a record"
    if all(other.name in off for other in cell.hosts if other.site == host.site):
        yield f"{name} shuts down as the last host of its site"
    if name in bmcs.image_hosts or (registry.quorum and name in registry.quorum.voters):
        yield f"{name} shuts down as a voter or an image host"
    for vm in host.domains:
        yield f"{name} shuts down with {vm}"
    for disk in storage.disks.on.get(host, ()):
        yield f"{name} shuts down with the disk {disk}"
    for volume, replica in storage.store.replicas.items():
        if replica.host is host and replica.in_sync:
            yield f"{name} shuts down with the replica of {volume}"
