"""CPU time of `luc check --lose 1` against one solve of the same cluster: python -m benchmarks.losses."""

from __future__ import annotations

import time
from random import Random

from msgspec.structs import replace

from lucos.model import Constraint
from lucos.placement import Cluster, Node, Problem, Vm, solve
from lucos.placement.losses.survival import cases_of, losses

HOSTS, VMS = 200, 4000


def cluster_of(memory: int, large: int) -> Problem:
    """Each host has 20 VMs, of which the first is `large`. A tenth of the VMs are spread in pairs."""
    random = Random(1)
    sizes = random.sample([2, 4, 8, 16] * 5, 20)[1:]
    nodes = [Node(f"h{n}", {"cpu": 96, "memory": memory}) for n in range(HOSTS)]
    vms = [
        Vm(f"v{n}", {"cpu": random.choice((1, 2, 4)), "memory": [large, *sizes][n // HOSTS]}, f"h{n % HOSTS}")
        for n in range(VMS)
    ]
    rules = [Constraint("spread", (f"v{n}", f"v{n + 1}")) for n in range(0, VMS, 20)]
    return Problem(Cluster.of(nodes, vms), tuple(rules))


def main() -> None:
    for name, problem in (("with room", cluster_of(256, 16)), ("without room", cluster_of(256, 64))):
        drain = Constraint("drain", nodes=("h0",), continuous=False)
        began_s = time.process_time()
        found = list(losses(problem, cases_of(problem.cluster, "1")))
        lost_s = time.process_time()
        solve(problem)
        idle_s = time.process_time()
        solution = solve(replace(problem, constraints=(*problem.constraints, drain)))
        borne, advised = sum(not loss.stranded for loss in found), sum(bool(loss.moves) for loss in found)
        print(f"{name}: --lose 1 {lost_s - began_s:.2f} s, {borne} borne, {advised} with moves;", end=" ")
        print(
            f"solve {idle_s - lost_s:.3f} s; drain {time.process_time() - idle_s:.3f} s, {solution.status}",
            flush=True,
        )


if __name__ == "__main__":
    main()
