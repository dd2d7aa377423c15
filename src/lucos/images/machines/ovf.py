"""The VM in an OVF, with what VMware, VirtualBox and oVirt add to the standard."""

from __future__ import annotations

import re
from urllib.parse import unquote
from xml.etree.ElementTree import Element

from lucos.errors import InputError
from lucos.images.formats.ovf import DISK_DRIVE, Drive, attribute, drives, kind_of, sections, text
from lucos.images.machines.machine import (
    MIB,
    Card,
    Disk,
    Machine,
    check_architecture,
    firmware,
    is_on,
    number,
)

# The values of ResourceType in CIM_ResourceAllocationSettingData.
_CPU, _MEMORY, _IDE, _SCSI, _CARD, _OTHER_STORAGE, _VIDEO = "3", "4", "5", "6", "10", "20", "24"
_CD_DRIVES = ("15", "16")
_OVIRT_FIRMWARE = {"0": "bios", "1": "bios", "2": "uefi", "3": "secure-boot"}
_READ = ("Info", "Name", "OperatingSystemSection", "VirtualHardwareSection", "BiosType", "Machine")


def read_envelope(root: Element) -> Machine:
    systems, hardware = sections(root, "VirtualSystem"), sections(root, "VirtualHardwareSection")
    if len(systems) > 1:
        raise InputError(f"it describes {len(systems)} VMs", hint="export each VM to a file of its own")
    if not systems or not hardware:
        raise InputError("it describes no VM's hardware", hint="luc image import reads disks alone")
    system = systems[0]
    guest = " ".join(
        f"{attribute(section, 'osType')} {text(section, 'Description')} {text(section, 'OSType')}"
        for section in sections(system, "OperatingSystemSection")
    ).lower()
    check_architecture("ARM" if re.search(r"\barm|arm64", guest) else "")
    machine = Machine(name=text(system, "Name") or attribute(system, "id"))
    machine.windows = machine.local_time = bool(re.search(r"\bwin", guest))
    items = _default_items(root, hardware[0], machine)
    for item in items.values():
        _add_item(machine, item)
    machine.disks = [_disk(drive, items.get(text(drive.item, "Parent"))) for drive in drives(root)]
    config = {attribute(e, "key"): attribute(e, "value") for e in hardware[0] if attribute(e, "key")}
    if said := config.pop("firmware", ""):
        secure = [
            is_on(config.pop(key), key) for key in list(config) if re.search(r"(?i)secureboot\.?enabled", key)
        ]
        machine.firmware = firmware(uefi=said.lower() == "efi", secure=any(secure))
    if (bios := text(system, "BiosType")) in _OVIRT_FIRMWARE:
        machine.firmware, machine.chipset = _OVIRT_FIRMWARE[bios], "pc" if bios == "0" else "q35"
    if (box := system.find("{*}Machine/{*}Hardware")) is not None:
        _add_virtualbox(machine, box)
    if keys := [attribute(each, "key") for each in system.iterfind("{*}ProductSection/{*}Property")]:
        machine.leave_out("OVF properties for the guest", ", ".join(keys))
    machine.unused += [*config, *(kind for kind in map(kind_of, system) if kind not in _READ)]
    return machine


def _default_items(root: Element, hardware: Element, machine: Machine) -> dict[str, Element]:
    """By id. An appliance may come in several sizes, whose items add to those with the same id."""
    sizes = root.findall("{*}DeploymentOptionSection/{*}Configuration")
    sizes.sort(key=lambda size: not is_on(attribute(size, "default"), "default"))
    chosen, *others = [attribute(size, "id") for size in sizes] or [""]
    if others:
        machine.leave_out(f"other configurations than {chosen}", ", ".join(others))
    items: dict[str, Element] = {}
    for index, item in enumerate(hardware):
        only, key = attribute(item, "configuration").split(), text(item, "InstanceID")
        if not kind_of(item).endswith("Item") or attribute(item, "bound") in ("min", "max"):
            continue
        if chosen in only and key in items:
            items[key][:0] = list(item)
        elif chosen in only or not only:
            items[key if key and key not in items else f"#{index}"] = item
    return items


def _add_item(machine: Machine, item: Element) -> None:
    kind, model = text(item, "ResourceType"), text(item, "ResourceSubType").lower()
    quantity = text(item, "VirtualQuantity")
    if kind == _CPU and text(item, "num_of_sockets"):
        parts = ("num_of_sockets", "cpu_per_socket", "threads_per_cpu")
        sockets, cores, threads = (number(text(item, part) or "1", part) for part in parts)
        machine.cpu = sockets * cores * threads
        machine.arrange(cores, threads)
    elif kind == _CPU:
        machine.cpu = number(quantity, "the number of CPUs")
        machine.arrange(number(text(item, "CoresPerSocket") or "0", "CoresPerSocket"))
    elif kind == _MEMORY:
        machine.memory_mib = -(
            -number(quantity, "memory") * _bytes(text(item, "AllocationUnits") or "MB") // MIB
        )
    elif kind == _CARD:
        model = {"1": "rtl8139", "2": "e1000", "3": "virtio"}.get(model, model)  # oVirt's numbers
        connected = is_on(
            text(item, "AutomaticAllocation") or text(item, "Linked") or "1", "AutomaticAllocation"
        )
        mac = text(item, "Address") or text(item, "MACAddress")
        machine.cards.append(Card(model, mac, text(item, "Connection"), connected))
    elif model == "vmware.vtpm" or text(item, "Type") == "tpm":
        machine.tpm = True
    elif kind in _CD_DRIVES:
        machine.leave_out("CD drive", text(item, "HostResource"))
    elif kind not in (DISK_DRIVE, _IDE, _SCSI, _OTHER_STORAGE, _VIDEO):
        name = text(item, "ElementName") or text(item, "Caption") or text(item, "Type")
        machine.leave_out(name or f"a device of type {kind}", model)
    machine.unused += [name for name in ("Reservation", "Limit", "Weight") if text(item, name)]
    machine.unused += [key for part in item if (key := attribute(part, "key"))]


def _bytes(unit: str) -> int:
    word = "".join(unit.lower().split())
    if found := re.fullmatch(r"bytes?(?:\*(\d{1,10})(?:\^(\d\d?))?)?", word):
        return int(int(found[1] or 1) ** int(found[2] or 1))
    if re.fullmatch(r"(kilo|mega|giga)bytes?|[kmg]i?b", word):
        return 1024 << 10 * "kmg".index(word[0])
    raise InputError(f"{unit!r} is not a unit of size")


def _disk(drive: Drive, controller: Element | None) -> Disk:
    model = text(controller, "ResourceSubType").lower()
    bus = {_IDE: "ide", _SCSI: "scsi"}.get(text(controller, "ResourceType"), "sata")
    bus = "virtio-scsi" if "virtio" in model else "nvme" if "nvme" in model else bus
    bus = attribute(drive.disk, "disk-interface").lower().replace("_", "-") or bus
    if drive.href:
        return Disk(drive.href, bus, paths=(drive.href, unquote(drive.href)))
    if drive.disk is None or attribute(drive.disk, "fileRef"):
        name = attribute(drive.disk, "diskId") or text(drive.item, "HostResource")
        raise InputError(f"it names no file for its disk {name}")
    unit = _bytes(attribute(drive.disk, "capacityAllocationUnits") or "byte")
    return Disk("", bus, size_bytes=number(attribute(drive.disk, "capacity"), "a disk's capacity") * unit)


def _add_virtualbox(machine: Machine, box: Element) -> None:
    """Only VirtualBox's own section has the firmware, the MAC addresses and the true card models."""
    machine.firmware = firmware(
        uefi=attribute(box.find("{*}Firmware"), "type").startswith("EFI"), secure=False
    )
    machine.tpm = attribute(box.find("{*}TrustedPlatformModule"), "type") not in ("", "None")
    adapters = box.findall("{*}Network/{*}Adapter[@enabled='true']")
    for card, adapter in zip(machine.cards, adapters, strict=False):
        card.mac = adapter.get("MACAddress", card.mac)
        card.model = "virtio" if adapter.get("type") == "virtio" else card.model
        card.connected = adapter.get("cable") != "false"
    for tag, what in (("SharedFolder", "shared folder"), ("Forwarding", "forwarded port")):
        for each in box.iterfind(f".//{{*}}{tag}"):
            machine.leave_out(what, each.get("name", ""))
    read = ("Firmware", "TrustedPlatformModule", "Network", "Memory", "StorageControllers")
    machine.unused += [f"vbox.{kind}" for kind in map(kind_of, box) if kind not in read]
