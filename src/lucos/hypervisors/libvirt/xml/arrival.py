"""The XML of a domain that waits for the memory of a guest in another cell.

The source names all addresses, as the memory also depends on empty ports, and 0.4.0 has no slots.
"""

from __future__ import annotations

from typing import Any
from xml.etree import ElementTree

from lucos.actors.crossing import Machine
from lucos.hypervisors.libvirt.xml.addresses import ROOT_PORT, add_controllers, numbered_devices, set_address
from lucos.hypervisors.libvirt.xml.board import add_arguments
from lucos.hypervisors.libvirt.xml.domain import mac_of_device, spec_of_domain
from lucos.model.vm.nics import nics_of

_BUSES = ("pci", "drive")


def addresses_of(xml: str) -> dict[str, dict[Any, str]]:
    """The PCI and drive addresses in a running domain's XML."""
    devices = numbered_devices(ElementTree.fromstring(xml))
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
    for name, device in numbered_devices(domain).items():
        if name in machine.addresses:
            set_address(device, {str(part): value for part, value in machine.addresses[name].items()})
    add_arguments(domain, "-incoming", "defer")
    return ElementTree.tostring(domain, "unicode")
