"""Addresses of VMs on LANs: each VM keeps its MAC addresses, and fixed addresses are unique."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from lucos.actors.world import Random
from lucos.common.errors import Refused
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import instances_of
from lucos.model import LanLink, VirtualEnvironment, VmSpec, lan_mac


def with_lans(survey: Surveyed, ve: VirtualEnvironment, random: Random | None = None) -> VirtualEnvironment:
    """Give the VMs' NICs their recorded MAC addresses. New NICs get one only if `random` is given.

    Raises `Refused` if a host or a VM of another VE already uses an address from the VE file.
    """
    if not any(vm.links for vm in ve.vms) and not (ve.network and ve.network.macs):
        return ve
    _check_free(survey, ve)
    known = (vm for record in survey.ves for vm in record.vms)
    running = (instance.spec for instance in instances_of(survey).values())
    held = {vm.id: vm.links for vm in (*known, *running) if vm.ve == ve.name}
    asked = {mac for mac, _ in _macs(ve)}

    def linked(vm: VmSpec) -> VmSpec:
        spare = [link for link in held.get(vm.id, ()) if link.mac and link.mac not in asked]

        def with_mac(link: LanLink) -> LanLink:
            if link.mac:
                return link
            # A NIC that moves to another LAN keeps its MAC, unless another NIC is on its old LAN.
            others = {other.lan for other in vm.links} - {link.lan}
            fitting = (old for old in spare if old.lan not in others)
            if old := min(fitting, key=lambda old: old.lan != link.lan, default=None):
                spare.remove(old)
                return replace(link, mac=old.mac)
            return replace(link, mac=lan_mac(random.randrange(2**40)) if random else "")

        lan = with_mac(vm.lan) if vm.lan else None
        return replace(vm, lan=lan, cards=tuple(map(with_mac, vm.cards)))

    return replace(ve, vms=tuple(map(linked, ve.vms)))


def _check_free(survey: Surveyed, ve: VirtualEnvironment) -> None:
    others = [record for record in survey.ves if record.name != ve.name]
    hosts = {member.address: member.node for member in survey.members}
    taken = {(link.lan, _plain(link)): vm.id for record in others for vm in record.vms for link in vm.links}
    for vm in ve.vms:
        for link in vm.links:
            address = _plain(link)
            if address and (other := hosts.get(address) or taken.get((link.lan, address))):
                raise Refused(f"{vm.id} cannot have {address}: {other} has it", hint="choose another address")
    # Compare only the last five bytes: they name the NIC's device on the host.
    owners = {mac[3:]: f"{owner} has {mac}" for record in others for mac, owner in _macs(record)}
    for mac, owner in _macs(ve):
        if mac[3:] in owners:
            hint = "take mac out of the file, and the VM gets a new one"
            raise Refused(f"{owner} cannot have the MAC address {mac}: {owners[mac[3:]]}", hint=hint)
        owners[mac[3:]] = f"{owner} has {mac}"


def _macs(ve: VirtualEnvironment) -> Iterator[tuple[str, str]]:
    """The MAC addresses that are not derived from the VE's network, each with its VM."""
    yield from ((link.mac, vm.id) for vm in ve.vms for link in vm.links if link.mac)
    if ve.network:
        yield from ((mac, vm) for vm, mac in ve.network.macs.items())


def _plain(link: LanLink) -> str:
    return link.address.partition("/")[0]
