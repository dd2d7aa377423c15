"""Checkpoints that have only boot disks, or only the VMs that one site of a spanning VE had then."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.environments.addresses.ve_networks import with_vms_back
from lucos.environments.durability import volumes_of
from lucos.model import VeCheckpoint, VeState, VirtualEnvironment, VmSpec
from lucos.model.vm.layout import with_disks, with_slots_of


def joined_since(checkpoint: VeCheckpoint, now: VirtualEnvironment | None) -> set[str]:
    """The VMs that a restore leaves as they are, as they may have been in another site."""
    if not (now and (now.span or checkpoint.ve.is_part)):
        return set()
    return {vm.id for vm in now.vms} - {vm.id for vm in checkpoint.ve.vms}


def left_since(checkpoint: VeCheckpoint, now: VirtualEnvironment | None) -> set[str]:
    """The VMs that a restore omits, as another site may have them."""
    return {vm.id for vm in checkpoint.ve.vms} - {vm.id for vm in now.vms} if now and now.span else set()


def _with_earlier_file(now: VirtualEnvironment, then: VirtualEnvironment) -> VirtualEnvironment:
    """Stopped VMs stay stopped, disks stay in their pools, and protected VMs keep all their disks."""
    present = {vm.id: vm for vm in now.vms}

    def earlier(vm: VmSpec) -> VmSpec:
        later = present.get(vm.id, vm)
        if later.protected:
            vm = replace(with_disks(vm, later.disks), protected=True)
        return replace(vm, pool=later.pool)

    off = tuple(vm.id for vm in then.vms if vm.id in (now.off if vm.id in present else then.off))
    return replace(then, vms=tuple(map(earlier, then.vms)), off=off, owner=now.owner)


def for_present_vms(checkpoint: VeCheckpoint, now: VirtualEnvironment | None) -> VeCheckpoint:
    """The checkpoint as it applies now. With other VMs than then, the VE keeps its network and rules."""
    if now and checkpoint.boot_only:
        checkpoint = replace(checkpoint, ve=_with_earlier_file(now, checkpoint.ve))
    then, joined, left = checkpoint.ve, joined_since(checkpoint, now), left_since(checkpoint, now)
    if now is None or not (joined or left):
        return replace(checkpoint, ve=replace(then, span=now.span)) if now else checkpoint
    restored = {vm.id: vm for vm in then.vms if vm.id not in left}
    if not restored:
        why = f"the VMs of checkpoint {checkpoint.number} have left this site"
        raise Refused(why, hint=f"luc ps {now.name} shows their sites, and luc migrate brings them back")
    if joined and now.state in (VeState.PAUSED, VeState.SLEEPING):
        raise Refused(
            f"{min(joined)} is {now.state}, and not in the checkpoint", hint=f"luc resume {now.name}"
        )

    def as_then(vm: VmSpec) -> VmSpec:
        was = restored.get(vm.id, vm)
        return with_slots_of(was, replace(was, interface=vm.interface, constraints=vm.constraints))

    ve = replace(now, vms=tuple(map(as_then, now.vms)))
    if removed := [vm for vm in restored.values() if all(vm.id != it.id for it in now.vms)]:
        ve = with_vms_back(ve, then, removed)
    off = tuple(vm.id for vm in ve.vms if vm.id in (then.off if vm.id in restored else now.off))
    disks = {name: it for name, it in checkpoint.disks.items() if name in volumes_of(restored.values())}
    return replace(checkpoint, ve=replace(ve, off=off), disks=disks)
