"""The VM in an OVF, with what VMware and oVirt add to the standard."""

from __future__ import annotations

import re
from functools import cached_property, partial
from math import prod
from urllib.parse import unquote
from xml.etree.ElementTree import Element

from lucos.common.errors import InputError
from lucos.images.formats.ovf import (
    CD_DRIVES,
    DISK_DRIVES,
    Description,
    Drive,
    attribute,
    child,
    config_of,
    kind_of,
    resource_of,
    sections,
    text,
)
from lucos.importers.machine import (
    CD,
    DISK,
    MIB,
    NETWORK,
    OTHER,
    Boot,
    Card,
    Disk,
    Machine,
    check_architecture,
    firmware,
    is_on,
    number,
    positive,
    scsi_bus,
)
from lucos.importers.virtualbox import add_virtualbox
from lucos.importers.vmx import add_clock, add_tuning, boot_order, shares_of, slot_of
from lucos.importers.xml_reading import Reading
from lucos.model import HOST_CPU

# The values of ResourceType in CIM_ResourceAllocationSettingData.
_CPU, _MEMORY, _NIC, _FLOPPY = "3", "4", "10", "14"
_ITEMS = {_CPU: "cpu", _MEMORY: "memory", _NIC: "card", "24": "video"}
_ITEMS |= dict.fromkeys(("5", "6", "20"), "controller") | dict.fromkeys(DISK_DRIVES, "disk")
_FRAMES = ("VirtualSystem", "VirtualHardwareSection")
_CAPTIONS = ("Info", "Description", "Caption", "ElementName", "InstanceID", "InstanceId", "required")
_OVIRT_FIRMWARE = {"0": "bios", "1": "bios", "2": "uefi", "3": "secure-boot"}
_OVIRT_NICS = {"1": "rtl8139", "2": "e1000", "3": "virtio"}
# By oVirt's numbers for them. The letters are those of QEMU: c is the disk, d the CD and n the network.
_OVIRT_BOOTS = ("c", "dc", "n", "cdn", "cnd", "dcn", "dnc", "ncd", "ndc", "cd", "d", "cn", "dn", "nc", "nd")
_BOOT_DEVICES = {"c": DISK, "d": CD, "n": NETWORK, "disk": DISK, "cdrom": CD, "net": NETWORK}


def read_envelope(root: Element) -> Machine:
    systems = sections(root, "VirtualSystem")
    if len(systems) > 1:
        raise InputError(f"it describes {len(systems)} VMs", hint="export each VM to a file of its own")
    if not systems or not sections(root, "VirtualHardwareSection"):
        raise InputError("it describes no VM's hardware", hint="luc image import reads disks alone")
    return _Envelope(Description(root), systems[0]).read()


class _Envelope:
    def __init__(self, description: Description, system: Element) -> None:
        self._ovf, self._system, self._xml = description, system, Reading(description.root)
        self._machine = Machine(name=self._xml.field(system, "Name") or self._xml.attribute(system, "id"))
        self._cpu_max, self._cores, self._threads = 0, 0, 1

    def read(self) -> Machine:
        machine, ovf, xml = self._machine, self._ovf, self._xml
        self._add_system()
        self._add_sections()
        self._add_firmware()
        made = {item: self._add_item(item) for item in ovf.items}
        kinds = [text(item, "ResourceType") for item in ovf.items]
        for kind in (kind for kind in (_CPU, _MEMORY) if kinds.count(kind) > 1):
            machine.leave_out(f"all items for its {_ITEMS[kind]} but the last")
        disks = {drive: self._add_disk(drive) for drive in ovf.drives}
        self._add_boot_order(made, disks)
        add_clock(machine, self._config)
        add_tuning(machine, self._config)
        machine.notes += map(xml.text, sections(self._system, "Annotation"))
        self._add_ovirt()
        machine.allow_hotplug(self._cpu_max, positive(xml.field(self._system, "MaxMemorySizeMb")))
        machine.arrange(self._cores, self._threads)
        if (box := child(self._system, "Machine")) is not None:
            add_virtualbox(machine, xml, box)
        machine.unused += xml.unread(_label, _CAPTIONS)
        return machine

    def _config(self, key: str, item: Element | None = None) -> str:
        """The value of a setting of VMware, for the VM or for one item."""
        found = self._ovf.config(key) if item is None else config_of(item, key)
        self._xml.whole(found)
        return attribute(found, "value")

    def _add_ovirt(self) -> None:
        machine, field = self._machine, partial(self._xml.field, self._system)
        if zone := field("TimeZone"):
            machine.follow_zone(zone)
        if is_on(field("IsStateless"), "IsStateless"):
            for disk in machine.disks:
                disk.transient = True
        machine.notes += [field("Description"), field("Comment")]
        machine.protected = is_on(field("DeleteProtected"), "DeleteProtected")
        machine.fails_over = is_on(field("AutoStartup"), "AutoStartup")
        machine.amounts["downtime_max_ms"] = positive(field("MigrationDowntime"))
        machine.use_cpu_model(field("CustomCpuName"))
        if is_on(field("UseHostCpu"), "UseHostCpu"):
            machine.cpu_model = HOST_CPU
        if pages := re.search(r"\bhugepages=([1-9][0-9]{0,9})", text(self._system, "PredefinedProperties")):
            machine.use_huge_pages(int(pages[1]))

    def _add_system(self) -> None:
        xml, found = self._xml, sections(self._system, "OperatingSystemSection")
        words = (
            f"{xml.attribute(s, 'osType')} {text(s, 'Description')} {xml.field(s, 'OSType')}" for s in found
        )
        guest = " ".join(words).lower()
        foreign = re.search(r"\barm|arm64|aarch64|ppc64|s390x", guest)
        check_architecture(foreign[0].upper() if foreign else "")
        self._machine.windows = self._machine.local_time = bool(re.search(r"\bwin", guest))

    def _add_sections(self) -> None:
        """Report the skipped parts of the OVF: other configurations, properties, unattached disks."""
        machine, ovf, xml = self._machine, self._ovf, self._xml
        xml.whole(*sections(ovf.root, "DeploymentOptionSection"))
        if ovf.other_configurations:
            others = ", ".join(ovf.other_configurations)
            machine.leave_out(f"other configurations than {ovf.configuration}", others)
        counting = {part for item in ovf.items for part in item}
        for item in ovf.hardware:
            if not ovf.applies(item) and attribute(item, "bound") not in ("min", "max"):
                xml.whole(item)
            elif ovf.applies(item) and kind_of(item).endswith("Item"):
                xml.attribute(item, "configuration")
                xml.whole(*(part for part in item if part not in counting))
        if others_hardware := sections(ovf.root, "VirtualHardwareSection")[1:]:
            machine.leave_out("all descriptions of its hardware but the first")
            xml.whole(*others_hardware)
        if keys := [attribute(each, "key") for each in sections(self._system, "Property")]:
            machine.leave_out("OVF properties for the guest", ", ".join(keys))
        used = {drive.disk for drive in ovf.drives}
        cds = {resource_of(item) for item in ovf.items if text(item, "ResourceType") in CD_DRIVES}
        for name, disk in ovf.disks.items():
            if disk not in used and name not in cds:
                machine.leave_out(f"the disk {name}, which is not attached to this VM")
                xml.whole(disk)
        if any(drive.item is None for drive in ovf.drives):
            machine.changed.append("no disk was attached to it, and now all that the file lists are")

    @cached_property
    def _properties(self) -> dict[str, str]:
        """The default values, by the names that references use."""
        found = {}
        for section in sections(self._ovf.root, "ProductSection"):
            for each in (each for each in section if kind_of(each) == "Property" and self._ovf.applies(each)):
                values = [value for value in each if kind_of(value) == "Value" and self._ovf.applies(value)]
                value = attribute((values or [each])[-1], "value") or attribute(each, "defaultValue")
                parts = attribute(section, "class"), attribute(each, "key"), attribute(section, "instance")
                if not value.startswith("${"):  # a VM may take its value from its collection
                    found[".".join(filter(None, parts))] = value
        return found

    def _number(self, written: str, what: str) -> int:
        if not (reference := re.fullmatch(r"\$\{(.+)\}", written.strip())):
            return number(written, what)
        if not (value := self._properties.get(reference[1])):
            why = f"{what} is the property {reference[1][:60]}, which has no default value"
            raise InputError(why, hint=f"write a number in place of {written[:64]}")
        return number(value, f"{what}, the property {reference[1][:60]},")

    def _add_item(self, item: Element) -> Boot:
        """Add a hardware item. Returns its boot order entry."""
        machine, xml = self._machine, self._xml
        kind, model = xml.field(item, "ResourceType"), text(item, "ResourceSubType").lower()
        if kind == _NIC:
            return self._add_nic(item)
        if kind == _CPU:
            self._add_cpus(item)
        elif kind == _MEMORY:
            unit = xml.field(item, "AllocationUnits") or xml.field(item, "VirtualQuantityUnits") or "MB"
            size_bytes = self._number(xml.field(item, "VirtualQuantity"), "memory") * _bytes(unit)
            machine.memory_mib = -(-size_bytes // MIB)
        elif model == "vmware.vtpm" or text(item, "Type") == "tpm":
            machine.add_tpm()
            xml.known(child(item, "ResourceSubType"), child(item, "Type"))
        elif kind in CD_DRIVES:
            xml.whole(*item)
            return machine.add_cd(text(item, "HostResource"))
        elif kind not in _ITEMS or "nvdimm" in model:
            name = text(item, "ElementName") or text(item, "Caption") or text(item, "Type")
            machine.leave_out(name or f"a device of type {kind}", model)
            xml.whole(*item)
        return "" if kind == _FLOPPY and not resource_of(item) else OTHER

    def _add_cpus(self, item: Element) -> None:
        machine, xml = self._machine, self._xml
        if text(item, "num_of_sockets"):
            parts = ("num_of_sockets", "cpu_per_socket", "threads_per_cpu")
            sockets, cores, threads = (number(xml.field(item, part) or "1", part) for part in parts)
            machine.cpu = sockets * cores * threads
            self._cores, self._threads = cores, threads
            self._cpu_max = positive(xml.field(item, "max_num_of_vcpus"))
        else:
            machine.cpu = self._number(xml.field(item, "VirtualQuantity"), "the number of CPUs")
            self._cores = self._number(xml.field(item, "CoresPerSocket") or "0", "CoresPerSocket")
        if "vmx-" in text(child(self._ovf.hardware, "System"), "VirtualSystemType"):
            machine.amounts["limits.cpu_shares"] = shares_of(xml.field(item, "Weight"), machine.cpu)

    def _add_nic(self, item: Element) -> Card:
        xml = self._xml
        model = xml.field(item, "ResourceSubType").lower()
        switches = ("AutomaticAllocation", "Linked", "IsPlugged")
        # oVirt's Address is the place on the PCI bus.
        mac = xml.field(item, "MACAddress") or xml.field(item, "Address")
        connected = [is_on(xml.field(item, name) or "1", name) for name in switches]
        nic = Card(_OVIRT_NICS.get(model, model), mac, xml.field(item, "Connection"), all(connected))
        nic.slot = slot_of(self._config("slotInfo.pciSlotNumber", item))
        place = dict(re.findall(r"(\w+)=(0x[0-9a-f]{2})\b", text(item, "Address")))
        if self._machine.chipset == "pc" and place.get("bus") == "0x00":
            nic.slot = int(place.get("slot", "0"), 16)
        self._machine.cards.append(nic)
        return nic

    def _add_disk(self, drive: Drive) -> Disk:
        machine, xml, item = self._machine, self._xml, drive.item
        name = xml.attribute(drive.disk, "diskId") or text(item, "HostResource") or text(item, "ElementName")
        bus = scsi_bus(xml.field(drive.controller, "ResourceSubType"), drive.bus)
        bus = xml.attribute(drive.disk, "disk-interface").lower().replace("_", "-") or bus
        xml.known(*(child(item, part) for part in ("HostResource", "Parent", "AddressOnParent")))
        capacity, unit = (xml.attribute(drive.disk, key) for key in ("capacity", "capacityAllocationUnits"))
        if drive.href:  # size and format come from the disk's file
            disk = Disk(drive.href, bus, paths=(drive.href, unquote(drive.href)))
            for key in ("id", "href", "size"):
                xml.attribute(drive.file, key)
            for key in ("fileRef", "format", "populatedSize"):
                xml.attribute(drive.disk, key)
        elif not resource_of(item) and text(item, "VirtualQuantity"):  # only the item describes it
            amount = self._number(xml.field(item, "VirtualQuantity"), f"the capacity of {name}")
            disk = Disk("", bus, size_bytes=amount * _bytes(xml.field(item, "AllocationUnits") or "byte"))
        elif drive.disk is None or attribute(drive.disk, "fileRef"):
            raise InputError(f"it names no file for its disk {name}")
        else:
            scale = _bytes(unit or f"byte*{xml.attribute(drive.disk, 'allocationUnits') or 1}")
            disk = Disk("", bus, size_bytes=self._number(capacity, f"the capacity of {name}") * scale)
        if drive.href.lower().endswith(".iso"):
            raise InputError(f"its disk {drive.href} is a CD", hint="luc image import reads ISO files")
        if attribute(drive.disk, "fileRef") and xml.attribute(drive.disk, "parentRef"):
            machine.changed.append(
                f"{drive.href} has only changes to another disk: qemu-img convert joins them"
            )
        machine.disks.append(disk)
        if item is not None:
            self._add_disk_modes(disk, item, drive.disk, drive.href or name)
        return disk

    def _add_disk_modes(self, disk: Disk, item: Element, described: Element | None, name: str) -> None:
        xml = self._xml
        disk.transient = "nonpersistent" in self._config("backing.diskMode", item).lower()
        only_read = self._config("guestReadOnly", item) or xml.attribute(described, "read-only")
        if is_on(only_read or xml.field(item, "IsReadOnly"), "read-only"):
            self._machine.leave_out(f"readonly of disk {name}")
        shared = "multiwriter" in self._config("backing.sharing", item).lower()
        if shared or is_on(xml.attribute(described, "shareable"), "shareable"):
            self._machine.leave_out(f"sharing of disk {name}")
        if not is_on(xml.field(item, "IsPlugged") or xml.field(item, "AutomaticAllocation") or "1", name):
            self._machine.changed.append(f"the disk {name} was unplugged, and is now attached")

    def _add_firmware(self) -> None:
        machine = self._machine
        if message := self._config("firmware"):
            keys = ("bootOptions.efiSecureBootEnabled", "uefi.secureBoot.enabled")
            secure = [is_on(self._config(key), key) for key in keys]
            machine.firmware = firmware(uefi="efi" in message.lower(), secure=any(secure))
        if (bios := text(self._system, "BiosType")) in _OVIRT_FIRMWARE:
            machine.firmware, machine.chipset = _OVIRT_FIRMWARE[bios], "pc" if bios == "0" else "q35"
            self._xml.field(self._system, "BiosType")

    def _add_boot_order(self, made: dict[Element, Boot], disks: dict[Drive, Disk]) -> None:
        machine, ovf, xml = self._machine, self._ovf, self._xml
        made = made | {drive.item: disk for drive, disk in disks.items() if drive.item is not None}
        order = [made.get(each, _BOOT_DEVICES.get(attribute(each, "type"), "")) for each in ovf.boot_order()]
        xml.whole(*sections(ovf.root, "BootOrderSection"), *(child(item, "BootOrder") for item in ovf.items))
        if not order:
            nics = {f"ethernet{index}": nic for index, nic in enumerate(machine.cards)}
            order = boot_order(self._config, nics)
        sequence = text(self._system, "default_boot_sequence") or text(self._system, "DefaultBootSequence")
        if not order and sequence in map(str, range(len(_OVIRT_BOOTS))):
            order = [_BOOT_DEVICES[letter] for letter in _OVIRT_BOOTS[int(sequence)]]
            xml.whole(
                child(self._system, "default_boot_sequence"), child(self._system, "DefaultBootSequence")
            )
        machine.boot_from(order, [disks[drive] for drive in ovf.boot_drives()])
        if sections(ovf.root, "BootDeviceSection"):
            machine.leave_out("the boot order in its BootDeviceSection")


def _label(element: Element) -> str:
    kind = kind_of(element)
    if kind.endswith("Item"):
        return _ITEMS.get(text(element, "ResourceType"), kind)
    return "" if kind in _FRAMES else attribute(element, "key") or kind


def _bytes(unit: str) -> int:
    word = "".join(unit.lower().split())
    if re.fullmatch(r"bytes?(\*[0-9]{1,10}(\^[0-9][0-9]?)?){0,4}", word):
        return prod(int(base) ** int(power or 1) for base, power in re.findall(r"\*(\d+)(?:\^(\d+))?", word))
    if re.fullmatch(r"(kilo|mega|giga|tera)bytes?|[kmgt]i?b", word):
        return 1024 << 10 * "kmgt".index(word[0])
    raise InputError(f"{unit[:40]!r} is not a unit of size")
