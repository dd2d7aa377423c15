"""Translates between the slots of `lucos.model.vm.layout` and the addresses in a domain's XML."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from msgspec import UNSET
from msgspec.structs import replace

from lucos.hypervisors.libvirt.xml.domain import DATA_DEVICES, FIRST_DISK, device_of, mac_of_device
from lucos.hypervisors.libvirt.xml.hardware import IO_THREAD
from lucos.hypervisors.libvirt.xml.hostdevs import ALIAS
from lucos.model import VmSpec
from lucos.model.vm.hardware import NIC_SLOTS
from lucos.model.vm.layout import BOOT, BRIDGE, SEED, Layout, kind_of, layout_of, nic_name, passed_in
from lucos.model.vm.slot import Slot

ROOT_PORT = "pcie-root-port"
BRIDGES = _Q35_BRIDGE, _PC_BRIDGE = "pcie-to-pci-bridge", "pci-bridge"
_VIRTIO_SCSI = "virtio-scsi"
_SPARE_PORTS = 4
_PC_SLOTS = NIC_SLOTS["pc"]


def with_addresses(xml: str, spec: VmSpec) -> str:
    """Put the devices of a new domain in their slots."""
    domain = ElementTree.fromstring(xml)
    layout = layout_of(spec, passed_in(_devices(domain, spec)))
    if domain.find(f"devices/controller[@model='{_VIRTIO_SCSI}']") is not None:
        add_controllers(domain, [_VIRTIO_SCSI for name in layout if kind_of(name) == "scsi"][1:])
    last = max(slot.number for slot in layout.values() if slot.bus == "pci")
    ports = _count_ports(domain)
    if ports and spec.slots:
        add_controllers(domain, [ROOT_PORT] * (last + 1 + _SPARE_PORTS))
    elif ports and BRIDGE in layout:
        add_controllers(domain, [ROOT_PORT] * (ports + 1))  # as libvirt does
    elif not ports and last >= len(_PC_SLOTS):  # libvirt adds a bridge for the others, which needs a slot
        is_kept = spec.slots or spec.nic_slots
        layout = {name: it for name, it in layout.items() if is_kept and it.number < len(_PC_SLOTS) - 1}
    bridge = _Q35_BRIDGE if ports else _PC_BRIDGE
    built_in = ["sata:0"] if ports else []
    add_controllers(domain, [*built_in, *(bridge if name == BRIDGE else name for name in layout)])
    for name, device in _devices(domain, spec).items():
        _put(domain, device, layout.get(name))
    return ElementTree.tostring(domain, "unicode")


def in_slot(device_xml: str, slot: Slot, domain_xml: str) -> str:
    """The XML of a device to hot-plug into that domain."""
    device = ElementTree.fromstring(device_xml)
    _put(ElementTree.fromstring(domain_xml), device, slot)
    return ElementTree.tostring(device, "unicode")


def slots_in(xml: str, spec: VmSpec) -> Layout:
    """The slots of a domain that libvirt has completed."""
    domain = ElementTree.fromstring(xml)
    ports = _count_ports(domain)
    return {name: slot for name, it in _devices(domain, spec).items() if (slot := _slot_of(it, ports))}


def with_slots_in(xml: str, spec: VmSpec) -> VmSpec:
    """The spec with the slots that its guest sees."""
    if spec.adopted:
        return spec
    found, expected = slots_in(xml, spec), dict(spec.slots or ()) or layout_of(spec)
    return spec if found == expected else replace(spec, slots=tuple(found.items()) or UNSET)


def add_controllers(domain: Element, names: Iterable[str]) -> None:
    """Declare the missing controllers among these devices. libvirt would add them at any address."""
    (devices,) = domain.findall("devices")
    wanted = Counter(map(kind_of, names))
    for index in range(1, wanted[_VIRTIO_SCSI] + 1):
        controller = SubElement(devices, "controller", type="scsi", model=_VIRTIO_SCSI, index=str(index))
        SubElement(controller, "driver", iothread=str(IO_THREAD))
    for kind in (ROOT_PORT, *BRIDGES, "scsi", "sata"):
        attributes = {"type": kind} if kind in ("scsi", "sata") else {"type": "pci", "model": kind}
        alike = [it for it in devices.iterfind("controller") if attributes.items() <= it.attrib.items()]
        if kind == _PC_BRIDGE:  # it would take index 0 from the root bus, which is implicit
            attributes["index"] = "1"
        for _ in range(len(alike), wanted[kind]):
            SubElement(devices, "controller", attributes)


def set_address(device: Element, address: Mapping[str, str]) -> None:
    device[:] = [*(part for part in device if part.tag != "address"), Element("address", {**address})]


def _put(domain: Element, device: Element, slot: Slot | None) -> None:
    if slot is None or slot.bus == "drive":  # a drive's address follows from its letter
        return
    ports = _count_ports(domain)
    if slot.bus == "bridge":
        bus, number = ports + 1, slot.number + 1
    else:
        bus, number = (slot.number + 1, 0) if ports else (0, slot.number + _PC_SLOTS.start)
    if number < _PC_SLOTS.stop:
        set_address(device, {"type": "pci", "bus": hex(bus), "slot": hex(number)})


def _slot_of(device: Element, ports: int) -> Slot | None:
    """None for the devices that always have the same address."""
    if (address := device.find("address[@type='pci']")) is None:
        name = device_of(device)
        return Slot("drive", DATA_DEVICES.index(name)) if name in DATA_DEVICES else None
    bus, number = (int(address.attrib[part], 16) for part in ("bus", "slot"))
    if bus:
        return Slot("bridge", number - 1) if number else Slot("pci", bus - 1)
    return Slot("pci", _PC_SLOTS.index(number)) if number in _PC_SLOTS and not ports else None


def _count_ports(domain: Element) -> int:
    return len(domain.findall(f"devices/controller[@model='{ROOT_PORT}']"))


def numbered_devices(domain: Element) -> dict[str, Element]:
    """The devices as KIND:NUMBER, which is the same before and after libvirt has completed the XML.

    Sites exchange these names, also with 0.4.0.
    """
    kinds: dict[str, list[Element]] = {}
    for device in domain.iterfind("devices/*"):
        if (device.tag, device.get("type")) != ("hostdev", "usb"):
            kinds.setdefault(_kind(device), []).append(device)
    return {f"{kind}:{index}": it for kind, alike in kinds.items() for index, it in enumerate(alike)}


def _kind(device: Element) -> str:
    match device.tag:
        case "controller" if device.get("model") == _VIRTIO_SCSI and device.get("index", "0") != "0":
            return _VIRTIO_SCSI  # a VM that 0.4.0 has booted has libvirt's default model there
        case "controller":
            return device.get("model" if device.get("type") == "pci" else "type", "")
        case "disk":
            serial = device.findtext("serial")
            return f"disk:{serial}" if serial else device_of(device)
        case _:
            return device.tag


def _devices(domain: Element, spec: VmSpec) -> dict[str, Element]:
    return {_layout_name(it, name, spec): it for name, it in numbered_devices(domain).items()}


def _layout_name(device: Element, numbered: str, spec: VmSpec) -> str:
    """A name that stays when other devices come and go."""
    kind, _, index = numbered.rpartition(":")
    match device.tag:
        case "interface":
            return nic_name(spec, mac_of_device(device))
        case "disk" if device.get("device") == "disk" and not device.findtext("serial"):
            return BOOT if kind == FIRST_DISK else SEED
        case "hostdev":
            alias = "".join(it.attrib["name"] for it in device.iterfind("alias"))
            return f"hostdev:{alias.removeprefix(ALIAS) if alias.startswith(ALIAS) else index}"
        case "controller" if device.get("model") in BRIDGES:
            return BRIDGE
        case "controller" if device.get("type") == "usb" and device.get("index", "0") != "0":
            return f"xhci:{device.get('index')}"
        case "controller":
            return f"{device.get('type')}:{device.get('index', index)}"
        case _:
            return kind
