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
    asked = {"", *(mac for mac, _ in _macs(ve))}
    # The record has the pending NICs. The host has the NICs whose removal is pending.
    held: dict[str, dict[str, LanLink]] = {}
    for vm in (vm for vm in (*known, *running) if vm.ve == ve.name):
        for link in (link for link in vm.links if link.mac not in asked):
            held.setdefault(vm.id, {}).setdefault(link.mac, link)

    def linked(vm: VmSpec) -> VmSpec:
        links, spare = [*vm.links], held.get(vm.id, {})
        # The most similar NICs match first, so a change of one NIC takes no MAC address from another.
        pairs = [(index, old) for index in range(len(links)) for old in spare.values()]
        for index, old in sorted(pairs, key=lambda pair: _distance(links[pair[0]], pair[1])):
            if not links[index].mac and old.mac in spare:
                links[index] = replace(links[index], mac=spare.pop(old.mac).mac)
        if random:
            links = [replace(link, mac=link.mac or lan_mac(random.randrange(2**40))) for link in links]
        return replace(vm, lan=links.pop(0) if vm.lan else None, cards=tuple(links))

    return replace(ve, vms=tuple(map(linked, ve.vms)))


def _distance(new: LanLink, old: LanLink) -> tuple[bool, ...]:
    return new.lan != old.lan, new.address != old.address, replace(new, mac=old.mac) != old


def check_still_free(survey: Surveyed, earlier: VirtualEnvironment) -> None:
    """Raise `Refused` if others have taken an address since the VE had this record."""
    try:
        _check_free(survey, earlier)
    except Refused as error:
        error.hint = "free that address first; luc set VM --nic changes the addresses of a VM"
        raise


def _check_free(survey: Surveyed, ve: VirtualEnvironment) -> None:
    others = [record for record in survey.ves if record.name != ve.name]
    # A guest uses its old addresses while their change is pending.
    running = (each.spec for each in instances_of(survey).values() if each.spec.ve != ve.name)
    others.append(VirtualEnvironment("", tuple(running)))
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
