"""Host failure analysis of an exported cluster: capacity, rules, quorum and storage."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from msgspec.structs import replace

from lucos.common.plain import listed
from lucos.model.lifecycle import HOLDING
from lucos.placement.exports.ha_manager import closed_by
from lucos.placement.exports.inventory import Exported
from lucos.placement.losses.survival import ADVISED_MAX, Loss, cases_of, losses


def exported_losses(problem: Exported, what: str) -> Iterator[Loss]:
    """Analyse the failures in `what` (see `cases_of`).

    Certain problems strand VMs; possible ones are doubts.
    """
    risks, cluster = problem.risks, problem.cluster
    down, total = [name for name, node in cluster.nodes.items() if not node.online], len(cluster.nodes)

    # Guests of hosts that are down must restart in every case.
    waiting = [vm for rule in problem.constraints if rule.kind in ("running", "ready") for vm in rule.vms]
    homes: dict[str | None, list[str]] = {None: [vm for vm in waiting if cluster.vms[vm].node is None]}
    for name, vm in cluster.vms.items():
        if vm.state in HOLDING:
            homes.setdefault(vm.node, []).append(name)

    def lost_with(nodes: tuple[str, ...]) -> list[str]:
        return [vm for node in dict.fromkeys((*nodes, *down, None)) for vm in homes.get(node, ())]

    def left_after(nodes: tuple[str, ...]) -> int:
        return total - len({*nodes, *down})

    def no_quorum(nodes: tuple[str, ...]) -> str:
        if not (risks.quorum and 0 < 2 * (left := left_after(nodes)) <= total):
            return ""
        unless = ", unless it has a QDevice, which no export shows" if 2 * left == total else ""
        return f"with {left} of {total} nodes the cluster loses its quorum{unless}"

    def obstacles(nodes: tuple[str, ...]) -> dict[str, str]:
        found = {}
        if 2 * left_after(nodes) < total and (why := no_quorum(nodes)):
            found = {
                name: why for name, vm in cluster.vms.items() if vm.node in nodes and vm.state in HOLDING
            }
        return found | {vm: risks.stuck[vm] for vm in lost_with(nodes) if vm in risks.stuck}

    def doubts(nodes: tuple[str, ...]) -> Iterator[str]:
        yield from problem.gaps
        if why := no_quorum(nodes):
            yield why
        alike: dict[str, list[str]] = {}
        for vm in lost_with(nodes):
            for why in filter(None, (*risks.doubts.get(vm, ()), risks.unruled.get(vm))):
                alike.setdefault(why, []).append(vm)
        yield from (f"{listed(vms, 3)}: {why}" for why, vms in alike.items())
        if risks.uncounted:
            yield f"no capacity is reserved for {listed(risks.uncounted, 5)}: the export has no size or host"

    drained = closed_by(problem.constraints)
    replaced = {*risks.planning, *problem.ha.fences(drained)}
    rules = (*(rule for rule in problem.constraints if rule not in replaced), *risks.failover)
    advised = ADVISED_MAX
    # HA's priorities depend on the nodes that remain.
    for fences, cases in groupby(
        cases_of(cluster, what), lambda case: problem.ha.fences(drained, case.nodes)
    ):
        ruled = replace(problem, constraints=(*rules, *fences))
        for loss in losses(ruled, list(cases), obstacles=obstacles, moving=risks.planning, advised=advised):
            advised -= bool(loss.moves or loss.remark)
            yield replace(loss, doubts=tuple(doubts(loss.nodes)), proved=loss.proved and not problem.gaps)
