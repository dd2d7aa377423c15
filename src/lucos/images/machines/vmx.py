"""The .vmx files of VMware ESXi, Workstation and Fusion."""

from __future__ import annotations

import re
from urllib.parse import unquote

from lucos.errors import InputError
from lucos.images.machines.machine import (
    Card,
    Disk,
    Machine,
    check_architecture,
    firmware,
    in_order,
    is_on,
    number,
    settings,
    uuid_of,
)

_LINE = re.compile(r'([\w.:/-]+)\s*+=\s*+(?:"([^"]*)"|([^"“”\'#]*+))\s*(?:#.*)?')
_DRIVE = re.compile(r"((ide|scsi|sata|nvme)\d+):\d+")
_BOOT_ORDER = ("ide", "scsi", "sata", "nvme")
# Parts of every machine, here too.
_BUILT_IN = re.compile(r"(ide|scsi|sata|nvme|pcibridge|hpet|vmci)\d+|svga|usb(_xhci)?:\d+")


class _Settings(dict[str, str]):
    """Reading a setting removes it, so the unused ones remain."""

    def text(self, key: str, default: str = "") -> str:
        """VMware writes special bytes as |22."""
        return unquote(self.pop(key, default).replace("%", "%25").replace("|", "%"))

    def on(self, key: str, default: str = "") -> bool:
        return is_on(self.pop(key, default), key)


def read_vmx(text: str) -> Machine:
    vmx = _Settings(settings(text.split("\n"), _LINE, 'memsize = "2048"'))
    if "encryption.data" in vmx and "memsize" not in vmx:
        raise InputError("the VM is encrypted", hint="remove the encryption in VMware first")
    system = vmx.text("guestos").lower()
    check_architecture("ARM" if system.startswith("arm-") else "")
    windows = system.startswith(("win", "longhorn"))
    machine = Machine(
        name=vmx.text("displayname"),
        cpu=number(vmx.text("numvcpus", "1"), "numvcpus"),
        memory_mib=number(vmx.text("memsize", "0"), "memsize"),
        firmware=firmware(
            uefi="efi" in vmx.text("firmware").lower(), secure=vmx.on("uefi.secureboot.enabled")
        ),
        tpm=vmx.on("vtpm.present"),
        local_time=windows,
        windows=windows,
    )
    machine.arrange(number(vmx.text("cpuid.corespersocket", "0"), "cpuid.coresPerSocket"))
    # uuid.bios has the bytes of the SMBIOS table. Windows reads its first three fields as little-endian.
    # Linux does from SMBIOS 2.6 on, and VMware gives older machines 2.4.
    recent = number(vmx.text("virtualhw.version", "0"), "virtualHW.version") >= 12
    swapped = vmx.on("acpi.smbiosversion2.7", str(recent or machine.firmware != "bios"))
    machine.uuid = uuid_of(vmx.text("uuid.bios"), "uuid.bios", little_endian=windows or swapped)
    if state := vmx.text("checkpoint.vmstate"):
        machine.leave_out("the memory of the suspended VM", state)
    present = {key.removesuffix(".present"): vmx.on(key) for key in in_order(vmx) if key.endswith(".present")}
    first = vmx.text("bios.hddorder").lower().partition(",")[0].strip()
    disks: dict[str, Disk] = {}
    for device in (device for device, there in present.items() if there):
        if drive := _DRIVE.fullmatch(device):
            kind, file = vmx.text(f"{device}.devicetype", "disk").lower(), vmx.text(f"{device}.filename")
            if "cdrom" in kind or file.lower().endswith(".iso"):
                machine.leave_out("CD drive", file)
            elif "disk" in kind and present.get(drive[1], True):
                disks[device] = Disk(file or device, drive[2])
            else:
                machine.leave_out(device, kind, file)
        elif re.fullmatch(r"ethernet\d+", device):
            machine.cards.append(_card(vmx, device))
        elif not _BUILT_IN.fullmatch(device):
            machine.leave_out(device, vmx.text(f"{device}.hostpath"))
    order = sorted(disks, key=lambda device: (device != first, _BOOT_ORDER.index(disks[device].bus)))
    machine.disks = [disks[device] for device in order]
    machine.unused = [key for key in vmx if key != ".encoding"]
    return machine


def _card(vmx: _Settings, device: str) -> Card:
    static, generated = vmx.text(f"{device}.address"), vmx.text(f"{device}.generatedaddress")
    is_static = vmx.text(f"{device}.addresstype", "static").lower() == "static"
    networks = [
        vmx.text(f"{device}.{key}") for key in ("networkname", "dvs.portgroupid", "vnet", "connectiontype")
    ]
    return Card(
        vmx.text(f"{device}.virtualdev", "vlance").lower(),
        (static or generated) if is_static else (generated or static),
        next(filter(None, networks), "bridged"),
        vmx.on(f"{device}.startconnected", "true"),
    )
