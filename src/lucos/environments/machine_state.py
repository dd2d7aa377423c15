"""Virtual hardware settings: which persist across boots, and which are fixed only by saved memory."""

from __future__ import annotations

from collections.abc import Container, Iterable
from uuid import NAMESPACE_OID, uuid5

from msgspec.structs import replace

from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, instances_of, locations
from lucos.environments.protection import keep_protection
from lucos.environments.vefile.pending import pending_changes
from lucos.model import Boot, Resume, VirtualEnvironment, VmSpec
from lucos.model.ve.changes import Change
from lucos.model.ve.update import MANAGED
from lucos.model.vm.layout import with_slots_of


def with_board(vm: VmSpec, seed: int) -> VmSpec:
    """Give the VM an SMBIOS UUID if it has none. `seed` is random, and is used once per VM."""
    return vm if vm.uuid or vm.adopted else replace(vm, uuid=str(uuid5(NAMESPACE_OID, f"{seed} {vm.id}")))


def with_boards(survey: Surveyed, ve: VirtualEnvironment, seed: int) -> VirtualEnvironment:
    """Fill in the SMBIOS UUIDs of a parsed VE file. Existing VMs keep theirs."""
    running, recorded = _running(survey, ve), _recorded(survey, ve)

    def given(vm: VmSpec) -> VmSpec:
        vm = replace(vm, uuid=vm.uuid or recorded.get(vm.id, vm).uuid or running.get(vm.id, vm).uuid)
        return vm if vm.id in running else with_board(vm, seed)

    return replace(ve, vms=tuple(map(given, ve.vms)))


def keep_slots(survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """The devices of existing VMs stay in their slots. All NICs must have their MAC addresses."""
    running, recorded = _running(survey, ve), _recorded(survey, ve)
    vms = (with_slots_of(recorded.get(vm.id, vm), vm, running.get(vm.id)) for vm in ve.vms)
    return replace(ve, vms=tuple(vms))


def keep_sizes(survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """Where the VE file sets no size or protection, keep that of an existing VM, even if it is pending."""
    ve = keep_protection(find_ve(survey, ve.name), ve)
    running = _running(survey, ve)
    known = running | _recorded(survey, ve)

    def sized(vm: VmSpec) -> VmSpec:
        had = known.get(vm.id, vm)
        if ve.source.startswith(MANAGED):
            vm = _with_grown_disks(vm, had)
        if "memory_mib" in vm.unset:
            vm = replace(vm, memory_mib=had.memory_mib, unset=())
        # The guest of a copy knows its data disks by the names of their originals.
        serials = {disk.name: disk.serial for disk in had.disks}
        vm = replace(vm, disks=tuple(replace(it, serial=serials.get(it.name, it.serial)) for it in vm.disks))
        had_gib = max(had.disk_gib, running.get(vm.id, had).disk_gib)
        return replace(vm, disk_gib=vm.disk_gib or (0 if vm.fresh or had.fresh else had_gib))

    return replace(ve, vms=tuple(map(sized, ve.vms)))


def _with_grown_disks(vm: VmSpec, had: VmSpec) -> VmSpec:
    """A rollout's sizes are minimums, as a rollback leaves larger disks in some sites."""
    had_gib = {disk.name: disk.size_gib for disk in had.disks}
    disks = tuple(replace(it, size_gib=max(it.size_gib, had_gib.get(it.name, 0))) for it in vm.disks)
    is_same_disk = vm.image == had.image and not (vm.fresh or had.fresh)
    return replace(vm, disks=disks, disk_gib=max(vm.disk_gib, had.disk_gib if is_same_disk else 0))


def with_machines(survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """Copy the running VMs' CPU models and machine types into the VE. Saved memory depends on them."""
    running, where = _running(survey, ve), locations(survey)

    def as_it_runs(vm: VmSpec) -> VmSpec:
        now = replace(running[vm.id], vendor=survey.snapshots[where[vm.id]].node.platform.vendor)
        return replace(with_machine_of(now, with_slots_of(vm, vm, now)), uuid=vm.uuid or now.uuid)

    return replace(ve, vms=tuple(as_it_runs(vm) if vm.id in running else vm for vm in ve.vms))


def with_machine_of(saved: VmSpec, vm: VmSpec) -> VmSpec:
    """`vm` with the CPU model, vendor and machine type needed to resume the memory of `saved`.

    A CPU model that the file names stays: it may be a pending change.
    """
    named = cold(vm).cpu_model
    unset = ("cpu_model",) if saved.cpu_model and not named else ()
    vendor = saved.vendor or vm.vendor  # checkpoints of earlier releases name none
    return replace(vm, cpu_model=named or saved.cpu_model, machine=saved.machine, vendor=vendor, unset=unset)


def cold(vm: VmSpec) -> VmSpec:
    """`vm` as it boots: on any vendor's processor, and with any model unless its file names one."""
    return replace(vm, cpu_model="" if "cpu_model" in vm.unset else vm.cpu_model, vendor="", unset=())


def on_any_driver(ve: VirtualEnvironment, booting: Container[str]) -> VirtualEnvironment:
    """The VE to place. The machine types of the `booting` VMs bind only on hosts with the same driver."""
    vms = (replace(vm, unset=("machine",)) if vm.machine and vm.id in booting else vm for vm in ve.vms)
    return replace(ve, vms=tuple(vms))


def for_drivers(
    survey: Surveyed, ve: VirtualEnvironment, starts: Iterable[Boot | Resume]
) -> VirtualEnvironment:
    """The VE without the machine types of the VMs that boot under another driver."""
    hosts = {each.vm: survey.snapshots[each.node].node for each in starts if isinstance(each, Boot)}
    vms = (
        replace(vm, machine=hosts[vm.id].platform.keeps(vm.machine)) if vm.id in hosts else vm
        for vm in ve.vms
    )
    return replace(ve, vms=tuple(vms))


def pending_in(survey: Surveyed, ve: str = "") -> dict[str, tuple[Change, ...]]:
    """The VMs that have pending changes: all, or those of one VE."""
    here = instances_of(survey, ve)
    vms = (vm for record in survey.ves for vm in record.vms if vm.id in here)
    return {vm.id: changes for vm in vms if (changes := pending_changes(here[vm.id].spec, vm))}


def _running(survey: Surveyed, ve: VirtualEnvironment) -> dict[str, VmSpec]:
    return {vm: instance.spec for vm, instance in instances_of(survey, ve.name).items()}


def _recorded(survey: Surveyed, ve: VirtualEnvironment) -> dict[str, VmSpec]:
    record = find_ve(survey, ve.name)
    return {vm.id: vm for vm in record.vms} if record else {}
