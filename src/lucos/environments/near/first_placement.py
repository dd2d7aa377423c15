"""Initial placement of VMs with a `near` rule. A VM's users are unknown until it runs."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping

from lucos.actors import Calls
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import locations
from lucos.environments.near.distances import Sites, round_trips_s
from lucos.model import Configuration, Constraint, Resources, VirtualEnvironment
from lucos.model.vm.near import range_in, site_in
from lucos.placement.problem import UNNAMED


async def wished_sites(calls: Calls, survey: Surveyed, ve: VirtualEnvironment) -> dict[str, str]:
    """The site for each VM of `ve` that runs nowhere, if its rule points to one."""
    if not any(vm.near_to for vm in ve.vms):
        return {}
    where = locations(survey)
    starting = {vm.id: vm.near_to for vm in ve.vms if vm.id not in where}
    sites = Sites(member for member in survey.members if member.node in survey.snapshots)
    measured_s = await round_trips_s(calls, sites.of.values(), filter(range_in, set(starting.values())))
    nearest = {
        address: sites.site_of(min(hosts, key=hosts.__getitem__))
        for address, hosts in measured_s.items()
        if hosts
    }
    return {vm: site for vm, near in starting.items() if (site := site_in(near) or nearest.get(near))}


def wishes(
    configuration: Configuration, sites: Mapping[str, str], shut: Container[str]
) -> Iterator[Constraint]:
    """Soft rules for the VMs that fit into their preferred sites. A preference never displaces another VM."""
    for site in dict.fromkeys(sites.values()):
        free: dict[str, Resources] = {
            name: node.capacity - configuration.load(name)
            for name, node in configuration.nodes.items()
            if node.site.lower() == site and name not in shut
        }
        for vm in (vm for vm, wished in sites.items() if wished == site and vm in configuration.instances):
            demand = configuration.instances[vm].demand
            if host := next((name for name, available in free.items() if demand.fits(available)), None):
                free[host] -= demand
                yield Constraint("fence", (vm,), tuple(free), continuous=False, weight=1, label=UNNAMED)
