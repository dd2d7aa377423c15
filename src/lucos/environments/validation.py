"""Checks a VE or a batch job that a program has built itself, as strictly as one from a file."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.common.bad_values import allowed, field_info
from lucos.common.errors import InputError
from lucos.environments.own_rules import by_vm
from lucos.environments.vefile.reader import VMS_MAX, Cd, CpuModel, Image
from lucos.model import Constraint, DataDisk, Network, Restart, VirtualEnvironment, Vjob, VmSpec
from lucos.model.names import VeName, VmName, host_name
from lucos.model.tags import checked_tags
from lucos.model.ve.network import TCP, UDP, of_protocol
from lucos.model.vm.data_disk import DISKS_MAX, DiskGib
from lucos.model.vm.durability import Durability
from lucos.model.vm.fields import FILE_KEYS
from lucos.model.vm.hardware import CD_DRIVES
from lucos.model.vm.near import USERS, checked_near
from lucos.model.vm.tuning import tuning_fault
from lucos.model.vm.workload import check_workload
from lucos.placement.constraints import KINDS

# The types of these fields in a VE file. A record has its devices in another form.
_KINDS = {name: row.kind for name, row in FILE_KEYS.items() if name != "devices"}
_KINDS |= {"durability": Durability, "image": Image, "cpu_model": CpuModel}
_NEEDED = ("cpu", "memory_mib", "durability")
"""The other fields may be empty."""


def checked_ve(ve: VirtualEnvironment) -> VirtualEnvironment:
    """Validate a VE, and strip the runtime state that a VE file cannot express. Raises `InputError`."""
    vms = _checked_vms(ve.name, ve.vms)
    ids = {vm.id for vm in vms}
    # Hosts keep the rules that VMs carry, so a program may have named a rule only there.
    known = {*ve.constraints}
    rules = (*ve.constraints, *{rule: None for vm in vms for rule in vm.constraints if rule not in known})
    _check_rules(ve.name, rules, ids)
    for entry in ve.published:
        _check_own(ve.name, f"the published port {entry.port}", entry.vms, ids)
    for vm in vms:
        if vm.near == USERS and not ve.published:
            raise InputError(f"{vm.id} has no users to be near, as {ve.name} publishes no port")
    binding, restarts = by_vm(rules, ids), ve.reliability.restart is not Restart.NEVER
    return VirtualEnvironment(
        ve.name,
        tuple(replace(vm, constraints=binding[vm.id], leased=vm.leased or restarts) for vm in vms),
        rules,
        source=ve.source,
        reliability=ve.reliability,
        network=_checked_network(ve.name, ve.network, ids),
        publish=of_protocol(ve.published, TCP),
        publish_udp=of_protocol(ve.published, UDP),
        tags=ve.tags and checked_tags(ve.tags),
        after=ve.after or msgspec.UNSET,
        sites=ve.sites or msgspec.UNSET,
    )


def checked_vjob(vjob: Vjob) -> Vjob:
    """As `checked_ve`."""
    vms = _checked_vms(vjob.name, vjob.vms)
    ids = {vm.id for vm in vms}
    _check_rules(vjob.name, {rule: None for vm in vms for rule in vm.constraints}, ids)
    for vm in vms:
        if vm.disks or vm.links:
            raise InputError(f"{vm.id}: VMs of batch jobs have no data disks and no LAN")
        if vm.near_to:
            raise InputError(f"{vm.id}: batch jobs have no rule near")
    return replace(vjob, vms=vms, network=_checked_network(vjob.name, vjob.network, ids))


def _checked_vms(ve: str, vms: Sequence[VmSpec]) -> tuple[VmSpec, ...]:
    _check("the VE", "name", ve, VeName)
    if len(vms) > VMS_MAX:
        raise InputError(f"{ve} has {len(vms):,} VMs: a VE may have {VMS_MAX:,}")
    guests: dict[str, str] = {}
    disks: set[str] = set()
    for vm in vms:
        of, _, name = vm.id.partition(".")
        if ve != of or ve != vm.ve:
            hint = f'its id must be "{ve}.NAME", and its ve "{ve}"'
            raise InputError(f"{vm.id} is not a VM of {ve}", hint=hint)
        _check(vm.id, "name", name, VmName)
        if other := guests.get(host_name(name)):
            raise InputError(f"{other} and {vm.id} are one name for a guest", hint="rename one of them")
        guests[host_name(name)] = vm.id
        _check_fields(vm)
        for disk in vm.disks:
            if disk.name in disks:
                raise InputError(f"{ve}: two disks are named {disk.name}")
            disks.add(disk.name)
    return tuple(map(_without_state, vms))


def _check_fields(vm: VmSpec) -> None:
    if vm.devices and [*vm.devices] != sorted(dict(vm.devices).items()):
        raise InputError(f"{vm.id}: devices must name each class once, in alphabetical order")
    for field, kind in _KINDS.items():
        if (value := getattr(vm, field)) or field in _NEEDED:
            _check(vm.id, field, value, kind)
    for field, maximum in (("cpu", "cpu_max"), ("memory_mib", "memory_max_mib")):
        if 0 < (most := getattr(vm, maximum)) < (amount := getattr(vm, field)):
            raise InputError(f"{vm.id}: {field} {amount} is more than {maximum} {most}")
    if fault := tuning_fault(vm.hardware, vm.cpu, vm.memory_mib, grows=bool(vm.cpu_max or vm.memory_max_mib)):
        raise InputError(f"{vm.id}: {' '.join(fault)}")
    if len(vm.disks) > DISKS_MAX or len(vm.cdroms) > CD_DRIVES:
        raise InputError(f"{vm.id}: a VM has at most {DISKS_MAX} data disks and {CD_DRIVES} CD drives")
    for cd in vm.cdroms:
        _check(vm.id, "cdrom", cd, Cd)
    for disk in vm.disks:
        _check(f"the disk {disk.name}", "size_gib", disk.size_gib or None, DiskGib | None)
        _check(f"the disk {disk.name}", "image", disk.image or None, Image | None)
    check_workload(vm.workload)


def _check(what: str, field: str, value: object, kind: Any) -> None:
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise InputError(
            f"{what} cannot have the {field} {value!r}", hint=f"it must be {allowed(field_info(kind))}"
        ) from None


def _without_state(vm: VmSpec) -> VmSpec:
    """Strip runtime state from a spec. `adopted` stays, so that placement can refuse it with a hint."""
    return replace(
        vm,
        interface=None,
        leases=(),
        vendor="",
        image_hardware=msgspec.UNSET,
        generation_id=msgspec.UNSET,
        near=checked_near(vm.near_to) if vm.near_to else msgspec.UNSET,
        unset=tuple(field for field in vm.unset if field == "memory_mib"),
        cloud_init=vm.cloud_init and vm.cloud_init.as_in_file,
        disks=tuple(DataDisk(disk.name, disk.size_gib, disk.image, pool=disk.pool) for disk in vm.disks),
    )


def _check_rules(ve: str, rules: Iterable[Constraint], ids: Collection[str]) -> None:
    for rule in rules:
        if rule.kind not in KINDS:
            raise InputError(f"no rule is called {rule.kind}", hint=f"there are: {', '.join(sorted(KINDS))}")
        _check_own(ve, f"the rule {rule}", rule.members, ids)


def _checked_network(ve: str, network: Network | None, ids: Collection[str]) -> Network | None:
    if network is None:
        return None
    _check_own(ve, "the network", {*network.fixed, *network.macs, *filter(None, network.allow)}, ids)
    return replace(network, number=0, mtu=Network().mtu)


def _check_own(ve: str, what: str, named: Iterable[str], ids: Collection[str]) -> None:
    if foreign := min((vm for vm in named if vm not in ids), default=None):
        hint = f"name only VMs of {ve}, each as {ve}.NAME"
        raise InputError(f"{what} names {foreign}, which is not a VM of {ve}", hint=hint)
