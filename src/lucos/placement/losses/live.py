"""Host failure analysis of a running cluster: capacity, rules, disk replicas and registry quorum."""

from __future__ import annotations

from collections.abc import Iterator

from lucos.common.plain import listed
from lucos.model.vm.exposure import Exposure
from lucos.placement.interchange.native import read_problem
from lucos.placement.losses.survival import ADVISED_MAX, Loss, cases_of, losses

NO_RESTART = "its VE file has no restart, so it waits for its host"


def unchecked(exposure: Exposure) -> list[str]:
    """Describe the risks that `live_losses` does not check."""
    silent = [f"the VMs of hosts that do not answer ({listed(exposure.absent)})"] if exposure.absent else []
    return ["the store's images", *silent]


def live_losses(
    exposure: Exposure, what: str, *, all_vms: bool = True, advised: int = ADVISED_MAX
) -> Iterator[Loss]:
    """Analyse the failures in `what` (see `cases_of`). Without `all_vms`, ignore VMs that do not restart."""
    problem = read_problem(exposure.cluster.encode())
    vms, waiting = problem.cluster.vms, set(exposure.waiting)
    guests: dict[str | None, list[str]] = {}
    for name, vm in vms.items():
        guests.setdefault(vm.node, []).append(name)

    def obstacles(nodes: tuple[str, ...]) -> dict[str, str]:
        gone, found = {*nodes, *exposure.absent}, {}
        # Always include the VMs that wait for their host, as they use no capacity elsewhere.
        for vm in (vm for node in nodes for vm in guests.get(node, ())):
            if vm in waiting:
                found[vm] = NO_RESTART
            elif hosts := next(
                (hosts for hosts in exposure.copies.get(vm, ()) if gone.issuperset(hosts)), ()
            ):
                found[vm] = f"its newest data is only on {listed(hosts)}: no other host has a replica in sync"
        if exposure.keepers and 2 * len(set(exposure.keepers) - gone) <= len(exposure.keepers):
            why = (
                f"the registry on {listed(exposure.keepers)} loses its quorum; luc cluster recover "
                "brings it back"
            )
            found = dict.fromkeys((vm for vm in vms if vm not in waiting and vms[vm].place), why) | found
        return found

    cases = cases_of(problem.cluster, what)
    for loss in losses(problem, cases, obstacles=obstacles, moving=exposure.moving, advised=advised):
        for name in () if all_vms else waiting & loss.stranded.keys():
            del loss.stranded[name]
        yield loss
