"""Gives NICs the slot numbers that their VE file names. Linux calls the NIC in slot N ensN."""

from __future__ import annotations

from itertools import count
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from lucos.hypervisors.libvirt.xml.board import add_arguments
from lucos.hypervisors.libvirt.xml.domain import mac_of_device
from lucos.model import VmSpec
from lucos.model.vm.nics import slots_by_mac

_QEMU = "{http://libvirt.org/schemas/domain/qemu/1.0}"
# QEMU's ACPI tables would call the slot of each root port 0.
_NATIVE_HOTPLUG = ("-global", "ICH9-LPC.acpi-pci-hotplug-with-bridge-support=off")


def with_nic_slots(xml: str, spec: VmSpec) -> str:
    """`xml` already has the addresses that its devices keep."""
    if not (by_mac := slots_by_mac(spec)):
        return xml
    domain = ElementTree.fromstring(xml)
    nics = {mac_of_device(nic): nic for nic in domain.iterfind("devices/interface")}
    slots = {nics[mac]: slot for mac, slot in by_mac.items()}
    if spec.hardware.settled().machine == "q35":
        _number_ports(domain, slots)
    else:
        for nic, slot in slots.items():
            _move(domain, nic, bus=0, slot=slot)
    return ElementTree.tostring(domain, "unicode")


def _number_ports(domain: Element, slots: dict[Element, int]) -> None:
    """libvirt has no element for the slot number of a root port."""
    add_arguments(domain, *_NATIVE_HOTPLUG)
    overrides = SubElement(domain, f"{_QEMU}override")
    for nic, slot in slots.items():
        port = SubElement(overrides, f"{_QEMU}device", alias=f"pci.{_root_port(domain, nic)}")
        number = {"name": "slot", "type": "unsigned", "value": str(slot)}
        SubElement(SubElement(port, f"{_QEMU}frontend"), f"{_QEMU}property", number)


def _root_port(domain: Element, nic: Element) -> int:
    """The index of the NIC's root port. A NIC without one moves to the first free port."""
    places = _places(domain)
    bus, slot = places.get(nic, (0, 0))
    if slot or not bus:
        taken = {bus for bus, _ in places.values()}
        bus = next(index for index in count(1) if index not in taken)
        _move(domain, nic, bus=bus, slot=0)
    return bus


def _places(domain: Element) -> dict[Element, tuple[int, int]]:
    """The bus and slot of each device that has a PCI address."""
    return {
        device: (int(address.attrib["bus"], 0), int(address.attrib["slot"], 0))
        for device in domain.iterfind("devices/*")
        for address in device.iterfind("address[@type='pci']")
    }


def _move(domain: Element, nic: Element, *, bus: int, slot: int) -> None:
    """libvirt finds another place for a device that is in the way."""
    for device, place in _places(domain).items():
        if device is nic or place == (bus, slot):
            device[:] = [part for part in device if part.tag != "address"]
    SubElement(nic, "address", type="pci", bus=hex(bus), slot=hex(slot))
