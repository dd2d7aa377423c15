"""The XML of a domain that waits for the memory of a guest in another cell.

The source names all addresses, as the memory also depends on empty ports, and 0.4.0 has no slots.
"""

from __future__ import annotations

from typing import Any
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

from lucos.actors.crossing import Machine
from lucos.hypervisors.libvirt.xml.addresses import ROOT_PORT, add_controllers, set_address
from lucos.hypervisors.libvirt.xml.board import add_arguments
from lucos.hypervisors.libvirt.xml.domain import mac_of_device, spec_of_domain
from lucos.model.vm.nics import nics_of

_BUSES = ("pci", "drive")


def addresses_of(xml: str) -> dict[str, dict[Any, str]]:
    """The PCI and drive addresses in a running domain's XML."""
    devices = _devices(ElementTree.fromstring(xml))
    if spec := spec_of_domain(xml):  # libvirt lists a hot-plugged NIC last
        order = {nic.mac: index for index, nic in enumerate(nics_of(spec))}
        nics = [device for device in devices.values() if device.tag == "interface"]
        nics.sort(key=lambda nic: order.get(mac_of_device(nic), len(order)))
        devices |= {f"interface:{index}": nic for index, nic in enumerate(nics)}
    found = {name: device.find("address") for name, device in devices.items()}
    return {name: it.attrib for name, it in found.items() if it is not None and it.get("type") in _BUSES}


def arrival_xml(xml: str, machine: Machine) -> str:
    """The argument `-incoming defer` stays in the XML. Each later use of that XML loads memory, too."""
    domain = ElementTree.fromstring(xml)
    (devices,) = domain.findall("devices")
    devices[:] = [device for device in devices if device.get("model") != ROOT_PORT]
    add_controllers(domain, machine.addresses)
    for name, device in _devices(domain).items():
        if name in machine.addresses:
            set_address(device, {str(part): value for part, value in machine.addresses[name].items()})
    add_arguments(domain, "-incoming", "defer")
    return ElementTree.tostring(domain, "unicode")


def _devices(domain: Element) -> dict[str, Element]:
    """The devices, by names that are the same before and after libvirt has completed the XML."""
    kinds: dict[str, list[Element]] = {}
    for device in domain.iterfind("devices/*"):
        kinds.setdefault(_kind(device), []).append(device)
    return {f"{kind}:{index}": it for kind, alike in kinds.items() for index, it in enumerate(alike)}


def _kind(device: Element) -> str:
    if device.tag == "controller":
        return device.get("model" if device.get("type") == "pci" else "type", "")
    if device.tag == "disk":
        serial = device.findtext("serial")
        return f"disk:{serial}" if serial else device.findall("target")[0].get("dev", "")
    return device.tag
