"""Host failure analysis of an exported cluster: capacity, rules, quorum and storage."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.model.lifecycle import HOLDING
from lucos.placement.exports.inventory import Exported
from lucos.placement.losses.survival import Loss, cases_of, losses


def exported_losses(problem: Exported, what: str) -> Iterator[Loss]:
    """Analyse the failures in `what` (see `cases_of`).

    Certain problems strand VMs; possible ones are doubts.
    """
    risks, cluster = problem.risks, problem.cluster
    down, total = [name for name, node in cluster.nodes.items() if not node.online], len(cluster.nodes)

    def left_after(nodes: tuple[str, ...]) -> int:
        return total - len({*nodes, *down})

    def no_quorum(nodes: tuple[str, ...]) -> str:
        if not (risks.quorum and 0 < 2 * (left := left_after(nodes)) <= total):
            return ""
        unless = ", unless it has a QDevice, which no export shows" * (2 * left == total)
        return f"with {left} of {total} nodes the cluster loses its quorum{unless}"

    def obstacles(nodes: tuple[str, ...]) -> dict[str, str]:
        found = {}
        if 2 * left_after(nodes) < total and (why := no_quorum(nodes)):
            found = {
                name: why for name, vm in cluster.vms.items() if vm.node in nodes and vm.state in HOLDING
            }
        for node in (*nodes, *down):
            if (local := risks.local.get(node)) and not local.zfs:
                found |= dict.fromkeys(local.guests, f"its disks are on {node}, which has no shared storage")
        return found

    def doubts(nodes: tuple[str, ...]) -> Iterator[str]:
        if why := no_quorum(nodes):
            yield why
        for node in (*nodes, *down):
            if (local := risks.local.get(node)) and local.zfs:
                yield f"{node} has no shared storage, and no export shows whether ZFS replicates its disks"
        if risks.uncounted:
            yield f"no capacity is reserved for {listed(risks.uncounted, 5)}: the export has no size or host"

    for loss in losses(problem, cases_of(cluster, what), obstacles=obstacles):
        yield replace(loss, doubts=tuple(doubts(loss.nodes)))
