"""Data loss on host failure: the default durability, and which VMs wait for their host to return."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve
from lucos.model import RestartFrom, VirtualEnvironment, VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.safety import newer_copies, other_copy

REPLICATING_HOSTS = 2
"""Minimum number of hosts for default replication. With fewer, the VM would always be degraded."""


def volumes_of(vms: Iterable[VmSpec]) -> list[str]:
    """The names of these VMs' volumes."""
    return [name for vm in vms if not vm.adopted for name in (vm.id, *(disk.kept for disk in vm.disks))]


def has_kept_disks(vm: VmSpec) -> bool:
    return not vm.adopted and (not vm.fresh or bool(vm.disks))


def with_durability(survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """Default to replication for VMs whose VE file sets no durability, if there are enough hosts."""
    record = find_ve(survey, ve.name)
    already = {vm.id for vm in record.vms if vm.durability == REPLICATED} if record else set()
    enough = survey.partial or len(survey.hosts) >= REPLICATING_HOSTS
    mounts = Counter(pool for it in survey.snapshots.values() for pool in it.node.shared_pools or ())

    def is_shared(vm: VmSpec) -> bool:
        """A diskless replica takes no space, and only through it can another host take the disks over."""
        least = 1 if vm.id in already or survey.partial else REPLICATING_HOSTS
        return not vm.leased and all(mounts[vm.pool_of(disk)] >= least for disk in (None, *vm.disks))

    def chosen(vm: VmSpec) -> VmSpec:
        unnamed = (vm.waits_for_host or is_shared(vm)) and vm.durability == HOST and has_kept_disks(vm)
        # Membership forgets a host after a long outage. That must not turn replication off.
        return replace(vm, durability=REPLICATED) if unnamed and (enough or vm.id in already) else vm

    return replace(ve, vms=tuple(map(chosen, ve.vms)))


def may_roll_back(ve: VirtualEnvironment, vm: VmSpec) -> bool:
    """Whether the VM may restart by itself with older data than it had flushed."""
    asked = vm.durability != REPLICATED and not vm.waits_for_host
    return vm.leased and (asked or ve.reliability.restart_from is RestartFrom.IMAGE)


def lives_in_store(ve: VirtualEnvironment, vm: VmSpec) -> bool:
    """Whether the VE file makes the store the second copy of the VM's disks."""
    return vm.needs_store or (may_roll_back(ve, vm) and vm.durability != REPLICATED)


def fails_over_from_store(ve: VirtualEnvironment, vm: VmSpec, lineages: Mapping[str, Lineage]) -> bool:
    """Like `may_roll_back`, but false while the store lacks data that the VM brought from another site."""
    from_image = ve.reliability.restart_from is RestartFrom.IMAGE
    names = (name for name in volumes_of([vm]) if name in lineages and not (from_image and name == vm.id))
    volumes = (lineages[name].current for name in names)
    return may_roll_back(ve, vm) and not any(volume and volume.came_from for volume in volumes)


def holder(vm: VmSpec, lineages: Mapping[str, Lineage], absent: Container[str]) -> str:
    """The host on which a VM that runs nowhere starts with the least to copy; "" if all are alike."""
    unsaved_bytes = Counter[str]()
    for name in volumes_of([vm]):
        if (volume := lineages[name].current if name in lineages else None) and not volume.fresh:
            spare = lineages[name].spare
            copies = (
                *volume.hosts[-1:],
                volume.replica or volume.stale_replica,
                *(spare.hosts if spare else ()),
            )
            hosts = (host for host in copies if host and host not in absent)
            if host := next(hosts, ""):
                unsaved_bytes[host] += volume.unsaved_bytes
    return max(unsaved_bytes, key=unsaved_bytes.__getitem__, default="")


def copies_of(vm: VmSpec, lineages: Mapping[str, Lineage]) -> tuple[tuple[str, ...], ...]:
    """For each volume that depends on a host, the hosts with its newest data. One of them must be up."""
    volumes = (lineages[name].current for name in volumes_of([vm]) if name in lineages)
    return tuple(
        (*volume.hosts, volume.complete_replica) if volume.complete_replica else tuple(volume.hosts)
        for volume in volumes
        if volume and volume.hosts and not (volume.fresh or volume.asleep)
    )


def out_of_reach(vm: VmSpec, lineages: Mapping[str, Lineage], absent: Container[str]) -> str:
    """Why a stopped VM's newest data is unavailable while these hosts are `absent`; "" if it is available.

    `lineages` must come from `with_replicas`.
    """
    for name in volumes_of([vm]):
        volume = lineages[name].current if name in lineages else None
        if volume is None or volume.fresh or volume.asleep:
            continue
        if volume.complete_replica and volume.complete_replica not in absent:
            continue
        risk = "; it had no replica in sync" if volume.replicated else other_copy(volume)
        if volume.replicated and volume.replica:
            risk = f"; its replica is on {volume.replica}, which does not answer"
        if site := volume.came_from:
            risk += f"; this site's store lacks the data that came from {site}, whose trash keeps a copy"
        risk += newer_copies(volume, vm.ve)
        data = f"the newest data of {display_name(name)}"
        if volume.state is VolumeState.LOST:
            return f"{data} was on {listed(volume.removed) or 'a host that is gone'}{risk}"
        if volume.hosts and all(host in absent for host in volume.hosts):
            return f"{data} is on {listed(volume.hosts)}, which does not answer{risk}"
    return ""
