"""Checks that saved memory fits into its pools, before any VM is paused or stopped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from math import inf

from lucos.common.errors import Refused
from lucos.common.plain import amount
from lucos.environments.messages import Surveyed
from lucos.model import VmSpec
from lucos.model.vm.pools import DEFAULT_POOL


def check_memory_fits(
    survey: Surveyed, vms: Iterable[VmSpec], hosts: Mapping[str, str], copies: int = 2
) -> None:
    """The `copies` on a VM's host are the hypervisor's file, and the checkpoint's."""
    needed_mib = Counter[tuple[str, str]]()
    for vm in (vm for vm in vms if hosts.get(vm.id) in survey.snapshots):
        node, pool = survey.snapshots[hosts[vm.id]].node, vm.pool_of()
        free_mib = node.drive_room_mib if pool == DEFAULT_POOL else (node.pools or {}).get(pool, inf)
        place = "" if pool in (node.shared_pools or ()) else node.name, pool
        needed_mib[place] += copies * vm.memory_mib
        if needed_mib[place] > free_mib:
            raise Refused(
                f"the memory of {vm.ve} needs {amount(needed_mib[place] << 20)} in the pool {pool} "
                f"on {node.name}, which has {amount(int(free_mib) << 20)} free",
                hint=f"luc trash purge frees space; luc set {vm.id} --pool NAME moves the VM's disks",
            )
