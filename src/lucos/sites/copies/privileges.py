"""What a VE may reach in the site that runs it. Another site's certificate alone never widens that."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_network

from lucos.access.quotas.fields import RULE_KINDS
from lucos.environments.accounts import Account, ports_in
from lucos.environments.addresses.ve_networks import range6_of
from lucos.model import VirtualEnvironment, VmSpec
from lucos.networks.allotments import LATER_POOLS
from lucos.networks.settings import DEFAULT_POOLS

_UPLINK = "an uplink"
_AUTOMATIC_SUBNETS = (*DEFAULT_POOLS, str(LATER_POOLS))


def privileges_of(ve: VirtualEnvironment) -> frozenset[str]:
    """As text for users. It has no names of VMs, so a rename changes nothing."""
    found = {each for vm in ve.vms for each in _of_vm(vm)}
    found |= {f"port {it.port} {it.address}".strip() for it in ve.published}
    found |= {f"the rule {rule.kind}" for rule in ve.constraints if rule.kind not in RULE_KINDS}
    if ve.owner not in ("", "root"):
        found.add(f"the owner {ve.owner}")
    if (network := ve.network) and (network.uplink or ve.published):
        if network.uplink:
            found.add(_UPLINK)
        if network.subnet and not _is_automatic(network.subnet):
            found.add(f"the subnet {network.subnet}")
        if network.subnet6 not in ("", range6_of(network.number)):
            found.add(f"the subnet {network.subnet6}")
    return frozenset(found)


def _is_automatic(subnet: str) -> bool:
    network = ip_network(subnet)
    return any(network[0] in pool and network[-1] in pool for pool in map(ip_network, _AUTOMATIC_SUBNETS))


def _of_vm(vm: VmSpec) -> Iterator[str]:
    for link in vm.links:
        if link.lan:
            yield f"the LAN {link.lan} {link.address}".strip() + link.grants_text
    for name, _count in vm.devices or ():
        yield f"the device {name}"


def granted_to(account: Account) -> set[str]:
    quota = account.quota
    return {
        f"the owner {account.owner}",
        *([_UPLINK] if quota.uplink else []),
        *(f"port {port}" for ports in quota.ports for port in ports_in(ports)),
        *(f"the LAN {lan}" for lan in quota.lans),
        *(f"the device {name}" for name, count in quota.devices.items() if count),
    }
