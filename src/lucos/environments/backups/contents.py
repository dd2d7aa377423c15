"""The contents of a VE's backup, and the changes made to a VE when it is restored."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import chain, count

from msgspec import UNSET
from msgspec.structs import replace

from lucos.environments.machine_state import cold
from lucos.environments.own_rules import own_rules
from lucos.environments.vefile.identity import for_copy
from lucos.model import (
    Constraint,
    LanLink,
    Network,
    Reliability,
    RestartFrom,
    VeState,
    VirtualEnvironment,
    VmSpec,
)
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.durability import HOST
from lucos.model.vm.near import USERS

DOCUMENT = "ve"
"""Name of the backup document that holds the VE's record."""
IMAGE = "image:"
"""Name prefix that marks a backup's disk as an image."""
_DISK_NAME_MAX = 20


def kept_volumes(ve: VirtualEnvironment) -> list[str]:
    """The VE's persistent volumes."""
    own = [vm.id for vm in ve.vms if not vm.fresh]
    return [*own, *(disk.kept for vm in ve.vms for disk in vm.disks)]


def pooled_volumes(ve: VirtualEnvironment) -> list[str]:
    """The volumes that need nothing in the store: their VMs neither save to it nor fail over from it."""
    return kept_volumes(replace(ve, vms=tuple(vm for vm in ve.vms if not vm.needs_store)))


def needed_images(ve: VirtualEnvironment, volumes: Collection[str]) -> list[str]:
    """The images without which the VE cannot run, if it has these `volumes`."""
    again = ve.reliability.restart_from is RestartFrom.IMAGE
    named = [
        *(vm.image for vm in ve.vms if again or vm.id not in volumes),
        *(disk.image for vm in ve.vms for disk in vm.disks if disk.kept not in volumes),
        *(cd for vm in ve.vms for cd in vm.cdroms),
    ]
    return sorted({*named} - {""})


def with_images(ve: VirtualEnvironment, names: Mapping[str, str]) -> VirtualEnvironment:
    """The VE with its images renamed according to `names`."""
    return replace(ve, vms=tuple(vm_with_images(vm, names) for vm in ve.vms))


def vm_with_images(vm: VmSpec, names: Mapping[str, str]) -> VmSpec:
    disks = tuple(replace(disk, image=names.get(disk.image, disk.image)) for disk in vm.disks)
    cdroms = tuple(names.get(cd, cd) for cd in vm.cdroms)
    return replace(vm, image=names.get(vm.image, vm.image), disks=disks, cdroms=cdroms)


def as_new(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE's record without runtime state. Its VMs cold-boot, except those that were `off`."""

    def booting(vm: VmSpec) -> VmSpec:
        return replace(cold(vm), leases=(), disks=tuple(replace(disk, life="") for disk in vm.disks))

    ve = replace(ve, vms=tuple(map(booting, ve.vms)), state=VeState.WAITING, settled=True)
    ve = replace(ve, rebooting=UNSET, booted_mib=UNSET, boot_swaps=UNSET)
    return replace(ve, leaving=(), stopping=(), deleting=(), life=0, restored=0, sleep=0)


def without_absent_vms(ve: VirtualEnvironment) -> VirtualEnvironment:
    """Rules, ports and the network still name the VMs that were deleted, or have left the site."""
    ids = {vm.id: vm.id for vm in ve.vms}
    rules = (_renamed(rule, ve.name, ids) for rule in ve.constraints)
    ve = replace(ve, constraints=tuple(rule for rule in rules if ids.keys() >= {*rule.members}))
    for field in ("publish", "publish_udp"):
        ports = (replace(it, vms=tuple(vm for vm in it.vms if vm in ids)) for it in getattr(ve, field))
        ve = replace(ve, **{field: tuple(it for it in ports if it.vms)})
    for field in ("fixed", "macs", "allow"):
        if ve.network:
            own = {vm: it for vm, it in getattr(ve.network, field).items() if vm in ids or not vm}
            ve = replace(ve, network=replace(ve.network, **{field: own}))
    vms = (replace(vm, near=UNSET) if vm.near == USERS and not ve.published else vm for vm in ve.vms)
    return replace(ve, vms=tuple(replace(vm, constraints=()) for vm in vms))


def without_rules(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE without placement rules and pools, which may refer to hosts or sites."""
    vms = tuple(replace(vm, constraints=(), near=UNSET, other_site=False, pool=UNSET) for vm in ve.vms)
    vms = tuple(replace(vm, disks=tuple(replace(disk, pool=UNSET) for disk in vm.disks)) for vm in vms)
    return replace(ve, vms=vms, constraints=())


def without_network(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE, isolated: its VMs keep their addresses, and reach only each other."""
    ve = _unplugged(ve)
    vms = tuple(replace(vm, interface=vm.interface and replace(vm.interface, gateway="")) for vm in ve.vms)
    return replace(ve, vms=vms, network=ve.network and replace(ve.network, uplink=False))


def _unplugged(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE without published ports and LANs. NICs are disconnected, as guests may have static IPs."""

    def changed(vm: VmSpec) -> VmSpec:
        nics = tuple(LanLink("", mac=link.mac) for link in vm.links)
        return replace(vm, lan=None, cards=nics, lan_allow=None, near=UNSET if vm.near == USERS else vm.near)

    return replace(ve, vms=tuple(map(changed, ve.vms)), publish=(), publish_udp=())


def as_test(ve: VirtualEnvironment) -> VirtualEnvironment:
    """A VE that boots once: it needs no replicas, restarts or checkpoints."""
    vms = tuple(
        replace(vm, leased=False, waits_for_host=False, durability=HOST, heartbeat_s=0.0) for vm in ve.vms
    )
    reliability = Reliability()
    return replace(without_rules(ve), vms=vms, reliability=reliability, off=ve.off if ve.on else ())


def copy_of(
    ve: VirtualEnvironment,
    name: str,
    disks_taken: Collection[str],
    ids: dict[str, str] | None = None,
    disk_suffix: str = "",
) -> tuple[VirtualEnvironment, dict[str, str]]:
    """A VE that can run beside the original, and the new name of each volume.

    The copy has no file and no tags, so commands and schedules for the original do not select it.
    """
    ve = _unplugged(ve)
    ids = ids or {vm.id: f"{name}.{vm.id.partition('.')[2]}" for vm in ve.vms}
    disks = _disk_names([disk.name for vm in ve.vms for disk in vm.disks], disks_taken, disk_suffix)

    def copied(vm: VmSpec) -> VmSpec:
        cloud_init = vm.cloud_init and replace(
            vm.cloud_init,
            # cloud-init sees a new instance, and would run the user's scripts again.
            user_data=for_copy(vm.cloud_init.user_data) if vm.fresh else "",
            # A renamed original has its former name as its identity.
            identity=f"{vm.instance_id}.copy" if ids[vm.id] == vm.instance_id else "",
            copied=True,
            clone_of=(),
        )
        return replace(
            vm,
            id=ids[vm.id],
            ve=name,
            uuid="",
            protected=UNSET,
            cloud_init=cloud_init,
            constraints=(),
            cards=tuple(LanLink("") for _ in vm.cards),
            disks=tuple(replace(disk, name=disks[disk.name], serial=disk.seen_as) for disk in vm.disks),
        )

    # Rules still name the VMs that were deleted.
    rules = (rule for rule in ve.constraints if not rule.members or ids.keys() & rule.members)
    copy = replace(
        ve,
        name=name,
        vms=tuple(map(copied, ve.vms)),
        constraints=tuple(_renamed(rule, name, ids) for rule in own_rules(rules, ids, [])),
        source="",
        tags=None,
        owner="",
        after=UNSET,
        reliability=replace(ve.reliability, standby=UNSET),
        off=tuple(ids[vm] for vm in ve.off if vm in ids),
        network=ve.network and _copied_network(ve.network, ve.name, name, ids),
    )
    if copy.network and copy.network.uplink:  # a routed network needs unique addresses
        copy = replace(copy, vms=tuple(replace(vm, interface=None) for vm in copy.vms))
    return copy, ids | {old + OF_DISK: new + OF_DISK for old, new in disks.items()}


def _copied_network(network: Network, was: str, name: str, ids: Mapping[str, str]) -> Network:
    def own(rule: str) -> str:
        return f"{rule.removesuffix(was)}{name}" if rule.endswith(f" from ve:{was}") else rule

    allow = {ids.get(vm, vm): tuple(map(own, rules)) for vm, rules in network.allow.items()}
    if network.uplink:
        return Network(uplink=True, allow=allow)
    fixed = {ids[vm]: address for vm, address in network.fixed.items() if vm in ids}
    return replace(network, number=0, allow=allow, fixed=fixed, macs={})


def _renamed(rule: Constraint, name: str, ids: Mapping[str, str]) -> Constraint:
    def each(vms: Collection[str]) -> tuple[str, ...]:
        """A set cannot be empty, so a set of deleted VMs stays one."""
        return tuple(ids[vm] for vm in vms if vm in ids) or tuple(f"{name}.{vm}" for vm in vms)

    return replace(rule, vms=each(rule.vms), sets=tuple(map(each, rule.sets)))


def _disk_names(names: Collection[str], taken: Collection[str], suffix: str) -> dict[str, str]:
    """Unused names for copied disks: `data` becomes `data-SUFFIX`, or else `data-2` or a later number."""
    found: dict[str, str] = {}
    used = {name.lower() for name in (*taken, *names)}
    for name in names:
        numbered = (f"{name[: _DISK_NAME_MAX - 1 - len(str(n))]}-{n}" for n in count(2))
        named = [f"{name}-{suffix}"[:_DISK_NAME_MAX]] if suffix else []
        found[name] = next(each for each in chain(named, numbered) if each.lower() not in used)
        used.add(found[name].lower())
    return found
