"""Which VMs get a new boot disk, what a plan says of it, and the settings that change with the disk."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.environments.protection import refusal
from lucos.model import CloudInit, Instance, VirtualEnvironment, VmSpec, VmState
from lucos.model.ve.changes import Change
from lucos.model.vm.boot_disk import BootSettings

_GUEST_HARDWARE = ("firmware", "tpm", "machine", "disk_bus", "card_model", "clock", "os")
_OVERWRITE = re.compile(r"""\boverwrite["']?\s*:\s*["']?(true|yes|on|1)\b""", re.IGNORECASE)
_FORMAT = re.compile(r"\b(mkfs|mke2fs|wipefs|luksFormat)\b")
_PROBE = re.compile(r"\b(blkid|isLuks)\b")


def gets_new_disk(old: VmSpec, new: VmSpec, forced: Collection[str] = ()) -> bool:
    """A newer version of the same image changes nothing, unless the VM is `forced`."""
    if old.fresh or new.fresh or new.image in ("", new.id):
        return False
    return new.image != old.image or new.id in forced


def reimaged_vms(
    record: VirtualEnvironment, ve: VirtualEnvironment, here: Mapping[str, Instance], forced: Collection[str]
) -> tuple[str, ...]:
    """The VMs whose boot disks the file replaces. Raises if one of them must keep its disk."""
    recorded, found = {vm.id: vm for vm in record.vms}, []
    for name in sorted({*forced} - {vm.id for vm in ve.vms}) if not ve.is_part else ():
        raise UnknownObject(f"{ve.name} has no VM {name}", hint=f"luc ps {ve.name} lists its VMs")
    for vm in (vm for vm in ve.vms if vm.id in recorded):
        old = recorded[vm.id]
        if not old.image and vm.id in here:
            old = replace(old, image=here[vm.id].spec.image)
        if gets_new_disk(old, vm, forced):
            if old.protected and vm.protected:
                raise refusal(vm.id, "get a new boot disk")
            _check_user_data(vm)
            found.append(vm.id)
        elif vm.id in forced and not vm.fresh and not old.fresh:
            raise InputError(f"{vm.id} has no image", hint=f"luc set {vm.id} --image NAME gives it one")
    return tuple(found)


def _check_user_data(vm: VmSpec) -> None:
    text = re.sub(r"(?m)^\s*#.*", "", vm.cloud_init.user_data) if vm.cloud_init and vm.disks else ""
    if found := _OVERWRITE.search(text) or (not _PROBE.search(text) and _FORMAT.search(text)):
        raise Refused(
            f"the user_data of {vm.id} runs again on a new boot disk, "
            f"and its `{found[0]}` could erase the disk {vm.disks[0].name}",
            hint="use fs_setup without overwrite, or `blkid DEVICE || mkfs DEVICE`, then luc apply the file",
        )


def check_confirmed(reimaged: Collection[str], confirmed: Collection[str]) -> None:
    """Up to 0.4.0 a changed image was refused, so a client may apply a plan without reading it."""
    for vm in sorted({*reimaged} - {*confirmed}):
        raise Refused(
            f"the file names another image for {vm}, which replaces its boot disk",
            hint="confirm that with luc apply --replace-disks; a program lists the VM in `reimage`",
        )


def image_change(old: VmSpec, new: VmSpec, running: Instance | None, *, starts: bool) -> Change:
    lost = "the boot disk goes to the trash with all that was written to it"
    hardware = (old.hardware, old.image_hardware, running and running.spec.hardware)
    if any(it and it.tpm for it in hardware):
        lost += ", its UEFI variables and its TPM, so keys in the TPM no longer unlock data disks"
    elif any(it and it.has_nvram for it in hardware):
        lost += ", and its UEFI variables"
    disks = ", ".join(disk.name for disk in new.disks)
    notes = [lost, f"{disks and f'the data disks ({disks}), '}addresses, MACs and the SMBIOS UUID stay"]
    if new.cloud_init:
        notes.append("cloud-init runs again, with the same ssh host key")
    if running and running.state is VmState.SLEEPING:
        notes.append("the VM loses its saved memory")
    if running:
        notes.append("the VM shuts down and boots again" if starts else "the VM stops")
    newest = " (newest version)" if new.image == old.image and "@" not in new.image else ""
    return Change(new.id, "image", old.image, new.image + newest, note="; ".join(notes))


def as_new_instance(vm: VmSpec, asked: VmSpec, number: int) -> VmSpec:
    """The image may be a template of this very VM, or of its namesake in another site."""
    vm = replace(vm, machine="")  # its firmware may need another machine type
    if not (vm.cloud_init and asked.cloud_init):
        return vm
    copied, generation = vm.cloud_init.copied or asked.cloud_init.copied, f"{number % 2**32:08x}"
    return replace(vm, cloud_init=replace(vm.cloud_init, generation=generation, copied=copied, clone_of=()))


def boot_settings(vm: VmSpec) -> BootSettings:
    init = vm.cloud_init or CloudInit()
    return BootSettings(
        vm.image, vm.disk_gib, vm.hardware, vm.image_hardware, init.generation, init.copied, init.clone_of
    )


def with_boot_settings(vm: VmSpec, had: BootSettings) -> VmSpec:
    init = vm.cloud_init
    init = init and replace(init, generation=had.generation, copied=had.copied, clone_of=had.clone_of)
    return replace(
        vm,
        image=had.image,
        disk_gib=had.disk_gib,
        hardware=replace(vm.hardware, **{key: getattr(had.hardware, key) for key in _GUEST_HARDWARE}),
        image_hardware=had.image_hardware,
        machine="",
        cloud_init=init,
    )
