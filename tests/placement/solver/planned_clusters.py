"""Clusters as capacity planners have them: 40 hosts of three sizes, 800 VMs, with or without new hosts."""

from __future__ import annotations

from random import Random

from lucos.placement.cluster import Cluster, Node, Vm

HOSTS = ((64, 512), (96, 768), (128, 1024))


def planned_cluster(
    seed: int, *, new_hosts: bool, few_sizes: bool, hosts: int = 40, vms: int = 800
) -> Cluster:
    """Filled at random, but nothing is overloaded; `new_hosts`: half of them are empty.

    Of `few_sizes` many VMs are alike; else hardly two are.
    """
    rng = Random(seed)
    sizes = rng.choices(HOSTS, k=hosts)
    nodes = [Node(f"h{i}", {"cpu": cpu, "memory": memory}) for i, (cpu, memory) in enumerate(sizes)]
    filled = nodes[hosts // 2 :] if new_hosts else nodes
    left = {node.name: dict(node.capacity) for node in filled}
    found = []
    for i in range(vms):
        demand = (
            {"cpu": rng.choice((1, 2, 4, 8)), "memory": rng.choice((2, 4, 8, 16, 32))}
            if few_sizes
            else {"cpu": rng.randint(50, 600) / 100, "memory": rng.randint(10, 320) / 10}
        )
        roomy = [name for name, room in left.items() if all(room[r] >= need for r, need in demand.items())]
        if roomy:
            home = rng.choice(roomy)
            left[home] = {r: left[home][r] - need for r, need in demand.items()}
            found.append(Vm(f"v{i}", demand, home))
    return Cluster.of(nodes, found)
