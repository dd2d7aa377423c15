"""Describes a clone: a new VE that can run beside the original."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from random import Random
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lucos.api.requests import Clone
from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.environments.backups import contents
from lucos.environments.backups.schedules import schedule_in
from lucos.environments.vefile.identity import copy_notes, for_copy, identity_keys
from lucos.environments.vefile.nics import CardTable, checked_link
from lucos.environments.vefile.recorded import current_text
from lucos.environments.vefile.text import VeText, put, short
from lucos.hypervisors.ssh_host_keys import with_host_seed
from lucos.model import LanLink, Network, VeCheckpoint, VirtualEnvironment, VmSpec, lan_mac
from lucos.model.names import host_name
from lucos.model.ve.network import port_name
from lucos.model.vm.data_disk import OF_DISK

_ANCESTORS_MAX = 8


class Draft(NamedTuple):
    """`original` has only the VMs to clone. `volumes` maps their volumes to those of `clone`."""

    original: VirtualEnvironment
    clone: VirtualEnvironment
    volumes: dict[str, str]
    notes: tuple[str, ...]
    checkpoint: VeCheckpoint | None = None


def only(ve: VirtualEnvironment, vms: Collection[str]) -> VirtualEnvironment:
    """The VE with only these VMs, and without the rules that relate them to its other VMs."""
    if len(vms) == len(ve.vms):
        return ve
    rules = tuple(
        replace(rule, vms=own, label="")
        for rule in ve.constraints
        if (own := tuple(vm for vm in rule.vms if vm in vms))
        and (rule.kind in ("fence", "ban") or own == rule.members)
    )
    network = ve.network and replace(
        ve.network, allow={vm: allow for vm, allow in ve.network.allow.items() if not vm or vm in vms}
    )
    return replace(ve, vms=tuple(vm for vm in ve.vms if vm.id in vms), constraints=rules, network=network)


def draft_of(
    original: VirtualEnvironment, request: Clone, disks_taken: Collection[str], random: Random
) -> Draft:
    name, alone = request.name, len(original.vms) == 1
    source = contents.as_new(replace(original, sites=UNSET, span=UNSET))
    text = VeText(current_text(source))
    text.data.pop("backup", None)
    if alone:
        text.rename_vm(short(source.vms[0].id), name)
    ids = {vm.id: f"{name}.{name if alone else short(vm.id)}" for vm in source.vms}
    clone, volumes = contents.copy_of(source, name, disks_taken, ids, disk_suffix=name)
    if clone.network and not text.data.get("network", {}).get("subnet"):
        network = Network(
            subnet6=clone.network.subnet6, uplink=clone.network.uplink, allow=clone.network.allow
        )
        clone = replace(clone, network=network, vms=tuple(replace(vm, interface=None) for vm in clone.vms))
    if (request.address or request.gateway) and not (alone and source.vms[0].lan_names):
        raise InputError("--address and --gateway are for one VM that is on a LAN", hint="leave them out")
    vms = tuple(_with_identity(*pair, request, random) for pair in zip(source.vms, clone.vms, strict=True))
    vms = tuple(_with_own_user_data(vm, text, host_name(name) if alone else "") for vm in vms)
    for disk in text.data.get("disk", ()):
        disk["name"] = volumes.get(disk["name"] + OF_DISK, disk["name"]).removesuffix(OF_DISK)
    off = {None: clone.off, True: (), False: tuple(ids.values())}[request.start]
    clone = with_host_seed(replace(clone, vms=vms, off=off, source=text.text))
    return Draft(original, replace(clone, source=current_text(clone)), volumes, (*_notes(original, clone),))


def _with_own_user_data(vm: VmSpec, text: VeText, host: str) -> VmSpec:
    """Changed user data goes into the text, also in place of the name of the original's file."""
    if not vm.cloud_init or (own := for_copy(vm.cloud_init.user_data, host)) == vm.cloud_init.user_data:
        return vm
    put(text.data["cloud-init"], {"user_data": own or None})
    return replace(vm, cloud_init=replace(vm.cloud_init, user_data=own))


def _identity_keys(ve: VirtualEnvironment) -> list[str]:
    """The keys of the user data that `for_copy` changes."""
    user_data = next((vm.cloud_init.user_data for vm in ve.vms if vm.cloud_init), "")
    staying = identity_keys(for_copy(user_data))
    return [key for key in identity_keys(user_data) if key not in staying]


def _with_identity(original: VmSpec, copy: VmSpec, request: Clone, random: Random) -> VmSpec:
    # Without cloud-init, the guest would use the original's static address or DHCP client id.
    # The mini guest gets its address from its host at each boot.
    connects = original.cloud_init is not None or original.fresh or original.image.partition("@")[0] == "mini"
    macs = {link.mac: lan_mac(random.randrange(2**40)) for link in original.links}
    links = [LanLink(link.lan if connects else "", mac=macs[link.mac]) for link in original.links]
    if request.address or request.gateway:
        index, old = min(enumerate(original.links), key=lambda it: (not it[1].address, not it[1].lan))
        nic = CardTable(old.lan, request.address, request.gateway or old.gateway)
        links[index] = replace(checked_link(nic, copy.id), mac=links[index].mac)
    if cloud_init := original.cloud_init:
        cloud_init = replace(
            cloud_init,
            identity=f"{copy.id}.{random.randrange(2**32):08x}",
            copied=True,
            clone_of=(original.cloud_instance_id, *cloud_init.clone_of)[:_ANCESTORS_MAX],
            nic_numbers=tuple((macs.get(key, key), number) for key, number in cloud_init.nic_numbers),
        )
    on_lan = any(link.lan for link in links)
    return replace(
        copy,
        cloud_init=cloud_init,
        lan=links.pop(0) if original.lan and links[0].lan else None,
        cards=tuple(links),
        lan_allow=original.lan_allow if on_lan else None,
        # A guest that boots from the network could be reinstalled.
        hardware=replace(copy.hardware, network_boot=None),
        protected=UNSET,
    )


def _notes(original: VirtualEnvironment, clone: VirtualEnvironment) -> Iterator[str]:
    ids = {vm.id for vm in original.vms}
    ports = [port_name(it.port, it.protocol, it.address) for it in original.published if ids & {*it.vms}]
    pairs = [*zip(original.vms, clone.vms, strict=True)]
    was, now = original.network or Network(), clone.network or Network()
    keys = _identity_keys(original)
    left_out = {
        f"published ports ({listed(ports, 8)})": ports,
        "the backup schedule": schedule_in(original.source),
        "the standby copy": original.reliability.standby,
        f"the original's identity in user_data ({', '.join(keys)})": keys,
        "tags": original.tags,
        "the boot order (after)": original.after,
        "fixed addresses in the VE's network": ids & was.fixed.keys() and not now.fixed,
        "exceptions from the LAN filter": any(link.granted for vm in original.vms for link in vm.links),
        "firewall rules on LANs": not clone.network and any(a.lan_allow != b.lan_allow for a, b in pairs),
        "network boot": any(vm.hardware.boots_from_network for vm in original.vms),
        "near": any(old.near != new.near for old, new in pairs),
        "protection against deletion": any(vm.protected for vm in original.vms),
        'the data on disks with disk = "fresh"': any(vm.fresh for vm in original.vms),
    }
    if any(left_out.values()):
        yield f"left out: {', '.join(what for what, had in left_out.items() if had)}"
    yield from copy_notes(clone.vms)
    for old, new in pairs:
        for number, (had, has) in enumerate(zip(old.links, new.links, strict=True), 1):
            nic, command = f"NIC {number} of {new.id}", f"luc set {new.id} --nic {number}"
            if had.lan and not has.lan:
                yield f"{nic} is disconnected; change the guest's address, then {command},lan={had.lan}"
            elif had.address and not has.address:
                yield f"{nic} uses DHCP in place of {had.address}; {command},address=ADDRESS sets another"
        for disk, copy in zip(old.disks, new.disks, strict=True):
            yield f"the disk {copy.name} is a copy of {disk.name}; the guest sees it as {copy.seen_as}"
