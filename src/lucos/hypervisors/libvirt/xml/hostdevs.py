"""Host devices in a domain's XML: https://libvirt.org/formatdomain.html#host-device-assignment"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from xml.etree import ElementTree

from lucos.hypervisors.devices.discovery import Device, read

ALIAS = "ua-"
"""libvirt keeps only the aliases with this prefix."""
_PCI = """<hostdev mode='subsystem' type='pci' managed='no'><driver name='vfio'/>
<source><address domain='0x{}' bus='0x{}' slot='0x{}' function='0x{}'/></source>
<alias name='{}'/></hostdev>"""
_USB = """<hostdev mode='subsystem' type='usb'>
<source><address bus='{}' device='{}'/></source><address type='usb' bus='{}' port='{}'/></hostdev>"""
_USB_PORTS = 15


def with_hostdevs(xml: str, devices: Sequence[Device]) -> str:
    if not devices:
        return xml
    domain = ElementTree.fromstring(xml)
    pci = [*_pci_xml([it for it in devices if it.bus == "pci"])]
    usb, controllers = [], []
    for number, device in enumerate(it for it in devices if it.bus == "usb"):
        bus, port = divmod(number, _USB_PORTS)
        if not port:  # the controller of the pc machine has only USB 1.1
            controllers.append(
                f"<controller type='usb' index='{bus + 1}' model='qemu-xhci' ports='{_USB_PORTS}'/>"
            )
        usb.append(_USB.format(*map(int, device.source.split("/")), bus + 1, port + 1))
    if domain.find("devices/controller[@model='pcie-root']") is not None:
        controllers += ["<controller type='pci' model='pcie-root-port'/>"] * len(pci + controllers)
    domain.findall("devices")[0].extend(map(ElementTree.fromstring, controllers + pci + usb))
    width = re.search(r"(\d+) bits physical", read(devices[0].root / "proc/cpuinfo"))
    if pci and width and domain.get("type") == "kvm":
        # The firmware sizes its PCI window by the address width. QEMU's 40 bits are too few for large GPUs.
        ElementTree.SubElement(domain.findall("cpu")[0], "maxphysaddr", mode="emulate", bits=width[1])
    return ElementTree.tostring(domain, "unicode")


def _pci_xml(devices: Sequence[Device]) -> Iterator[str]:
    """The alias names a device's slot. It is the same for a twin, also on another host."""
    for index, device in enumerate(devices):
        twins = sum(it.model == device.model for it in devices[:index])
        alias = f"{ALIAS}{device.model.replace(':', '-')}-{twins}"
        yield _PCI.format(*re.split("[:.]", device.source), alias)


def hostdev_sources(xml: str) -> Iterator[str]:
    """The `Device.source` of each host device of a domain, also of its SR-IOV interfaces and NVMe disks."""
    for address in ElementTree.fromstring(xml).iterfind("devices/*/source/address"):
        if "slot" in address.attrib:
            parts = (int(address.get(name, "0"), 16) for name in ("domain", "bus", "slot", "function"))
            yield "{:04x}:{:02x}:{:02x}.{:x}".format(*parts)
        elif "device" in address.attrib:
            yield f"{address.get('bus', ''):0>3}/{address.attrib['device']:0>3}"
