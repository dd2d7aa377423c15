"""Checks that the pools can hold restored disks, and chooses hosts for them. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from lucos.common.errors import Refused
from lucos.common.plain import amount, listed
from lucos.model import Node, VmSpec
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.pools import DEFAULT_POOL


def able_hosts(nodes: Iterable[Node], vm: VmSpec) -> list[Node]:
    return [it for it in nodes if it.online and not (it.draining or it.witness or it.lacked_pool(vm))]


def choose_hosts(
    nodes: Sequence[Node], vms: Iterable[VmSpec], data_bytes: Mapping[str, int], *, force: bool
) -> dict[str, str]:
    """A host for each VM with volumes in `data_bytes`. Raises `Refused` if a disk or replica does not fit."""
    taken = {node.name: Counter[str]() for node in nodes}

    def needs(vm: VmSpec) -> Counter[str]:
        found = Counter[str]()
        for volume, pool in ((vm.id, vm.pool_of()), *((it.kept, vm.pool_of(it)) for it in vm.disks)):
            found[pool] += data_bytes.get(volume, 0)
        return +found

    def free_bytes(node: Node, pool: str) -> float:
        free_mib = node.drive_room_mib if pool == DEFAULT_POOL else (node.pools or {})[pool]
        return free_mib * 2**20 - taken[node.name][pool]

    def place(vm: VmSpec, need: Counter[str]) -> str:
        def left_bytes(node: Node) -> float:
            return min(free_bytes(node, pool) - size_bytes for pool, size_bytes in need.items())

        able = able_hosts(nodes, vm)
        chosen = sorted(able, key=left_bytes, reverse=True)[: 2 if vm.durability == REPLICATED else 1]
        for node in chosen:
            if left_bytes(node) < 0 and not force:
                free = [
                    f"{amount(max(int(free_bytes(node, it)), 0))} free in the pool {it}"
                    for it in need
                    if free_bytes(node, it) < need[it]
                ]
                what = vm.id if node is chosen[0] else f"the replica of {vm.id}"
                why = f"{what} needs {amount(need.total())}, and {node.name} has {listed(free)}"
                raise Refused(why, hint="free some space, or add a pool or a host; --force restores anyway")
        for node in able:
            shared = node.shared_pools or ()
            taken[node.name].update({it: need[it] for it in need if node in chosen or it in shared})
        return chosen[0].name if chosen else ""

    largest_first = sorted(vms, key=lambda vm: -needs(vm).total())
    return {vm.id: host for vm in largest_first if (need := needs(vm)) and (host := place(vm, need))}
