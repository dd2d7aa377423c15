"""Numbers the root ports of NICs as the VE file's `slot` says. Linux calls the NIC in slot N ensN."""

from __future__ import annotations

from xml.etree import ElementTree
from xml.etree.ElementTree import SubElement

from lucos.hypervisors.libvirt.xml.board import add_arguments
from lucos.model import VmSpec
from lucos.model.vm.nics import slots_by_mac

_QEMU = "{http://libvirt.org/schemas/domain/qemu/1.0}"
# QEMU's ACPI tables would call the slot of each root port 0.
_NATIVE_HOTPLUG = ("-global", "ICH9-LPC.acpi-pci-hotplug-with-bridge-support=off")


def with_nic_slots(xml: str, spec: VmSpec) -> str:
    """`xml` already has its addresses. On the machine pc, those are the slot numbers."""
    if not (slots := slots_by_mac(spec)) or spec.hardware.settled().machine != "q35":
        return xml
    domain = ElementTree.fromstring(xml)
    add_arguments(domain, *_NATIVE_HOTPLUG)
    overrides = SubElement(domain, f"{_QEMU}override")  # libvirt has no element for the number
    for mac, slot in slots.items():
        for address in domain.iterfind(f"devices/interface/mac[@address='{mac}']/../address"):
            port = SubElement(overrides, f"{_QEMU}device", alias=f"pci.{int(address.attrib['bus'], 16)}")
            number = {"name": "slot", "type": "unsigned", "value": str(slot)}
            SubElement(SubElement(port, f"{_QEMU}frontend"), f"{_QEMU}property", number)
    return ElementTree.tostring(domain, "unicode")
