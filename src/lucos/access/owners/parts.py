"""Rules for an owner's steps on this site's part of a spanning VE.

Only the agent that coordinates a change sends these steps, with a VE whose addresses it has assigned. That
agent may be compromised, so each site checks the settings, the addresses and its share of the quota.
"""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.owners import growth
from lucos.access.owners.admission import taken
from lucos.access.owners.scope import Scope
from lucos.access.owners.stock import images_in
from lucos.access.quotas.fields import check_ve
from lucos.api import requests
from lucos.common.errors import Forbidden
from lucos.environments.addresses.ve_networks import has_derived_addresses, range6_of
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.spans import SPANS, check_divisible, part_of
from lucos.model import LanLink, Network, Plan, VirtualEnvironment, VmSpec, lan_mac
from lucos.networks.allotments import cell_of


async def own_or_free(scope: Scope, name: str) -> str:
    """Another owner's part must not look like an empty site."""
    view = scope.view
    if name not in view.names and (
        name in view.live.ves or await SPANS.record(scope.context.whole_agent, name)
    ):
        raise taken(name)
    return name


async def record(scope: Scope, request: requests.RecordPart) -> Any:
    await checked_part(scope, request.ve, dry_run=request.dry_run)
    return await scope.handle(request)


async def plan(scope: Scope, request: requests.PlanPart) -> Any:
    part = await checked_part(scope, request.ve, dry_run=True)
    return scope.view.masked(await growth.within_quota(scope, request, part, dry_run=True))


async def apply(scope: Scope, request: requests.ApplyPart) -> Any:
    growth.check_plan(request.plan or Plan(), request.ve.name)
    return await growth.within_quota(scope, request, await checked_part(scope, request.ve, dry_run=False))


async def checked_part(scope: Scope, whole: VirtualEnvironment, *, dry_run: bool) -> VirtualEnvironment:
    name = await own_or_free(scope, whole.name)
    known, stock = await growth.whole_record_of(scope, name), await scope.stock()
    rules = {*whole.constraints, *(rule for vm in whole.vms for rule in vm.constraints)}
    named = {vm for rule in rules for vm in rule.members} | {vm for it in whole.published for vm in it.vms}
    if whole.owner != scope.view.account.owner or {*map(ve_of, named)} - {name}:
        raise Forbidden(f"{name} has another owner, or names VMs of another VE", hint="ask an admin")
    check_divisible(
        replace(whole, constraints=(*rules,)), {}, is_whole=bool(known and known.reliability.standby)
    )
    # `after` may name VEs of other sites. Missing images are copied after the dry run.
    reach = await scope.reach(*{*(whole.after or ())} - stock.names)
    if dry_run:
        missing = images_in(whole.vms) - stock.images.keys()
        reach = reach._replace(images=stock.bases_of(reach.account) | missing)
    check_ve(reach, as_in_file(whole), known and as_in_file(known))
    planned = dry_run and whole.network and not whole.network.number
    if not (planned or (has_derived_addresses(whole) and _may_have(scope, whole.network, known))):
        raise Forbidden(f"an owner cannot bring the network of {name} to this site", hint="ask an admin")
    return part_of(whole, (whole.sites or {}).get(scope.context.agent.sites.name, ()))


def _may_have(scope: Scope, network: Network | None, known: VirtualEnvironment | None) -> bool:
    """A network stays as recorded. Another site may choose neither this site's numbers nor a public range."""
    if network is None:
        return True
    if known and (had := known.network):
        return (network.number, network.subnet, network.subnet6) == (had.number, had.subnet, had.subnet6)
    sites = scope.context.agent.sites
    return scope.context.caller.from_site in ("", sites.name) or (
        cell_of(network.number) != sites.cells[sites.name].number
        and not IPv4Network(network.subnet).is_global
        and network.subnet6 in ("", range6_of(network.number))
    )


def as_in_file(whole: VirtualEnvironment) -> VirtualEnvironment:
    """The VE without the values that the coordinator assigns."""

    def link(given: LanLink) -> LanLink:
        return replace(given, mac="") if given.mac[:3] == lan_mac(0)[:3] else given

    def spec(vm: VmSpec) -> VmSpec:
        vm = replace(vm, lan=vm.lan and link(vm.lan), cards=tuple(map(link, vm.cards)), interface=None)
        vm = replace(vm, disks=tuple(replace(disk, serial="") for disk in vm.disks))
        cloud_init = vm.cloud_init and vm.cloud_init.as_in_file
        return replace(vm, uuid="", image_hardware=UNSET, cloud_init=cloud_init)

    network = whole.network and replace(whole.network, number=0, subnet="", subnet6="", mtu=Network().mtu)
    return replace(whole, vms=tuple(map(spec, whole.vms)), network=network, owner="", sites=UNSET, span=UNSET)
