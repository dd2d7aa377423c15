"""VirtualBox's own section of an OVF. Only it has firmware, clock, boot order and MAC addresses."""

from __future__ import annotations

from xml.etree.ElementTree import Element

from lucos.images.formats.ovf import attribute, kind_of
from lucos.importers.machine import (
    CD,
    DISK,
    NETWORK,
    Card,
    Machine,
    check_architecture,
    firmware,
    is_on,
    number,
    positive,
)
from lucos.importers.xml_reading import Reading

_BOOT_DEVICES = {"HardDisk": DISK, "DVD": CD, "Network": NETWORK}
_SHARED_NETWORKS = (
    "BridgedInterface",
    "InternalNetwork",
    "HostOnlyInterface",
    "HostOnlyNetwork",
    "NATNetwork",
)


def add_virtualbox(machine: Machine, xml: Reading, box: Element) -> None:
    """Read VirtualBox's settings. Their place in the XML depends on the VirtualBox version."""

    def at(tag: str, name: str) -> str:
        return xml.at(box, f".//{{*}}{tag}", name)

    if (hardware := box.find("{*}Hardware")) is None:
        return
    check_architecture(at("Platform", "architecture").removeprefix("x86"))
    machine.firmware = firmware(uefi=at("Firmware", "type").startswith("EFI"), secure=False)
    if machine.firmware != "bios":
        machine.doubt_secure_boot()
    if (tpm := at("TrustedPlatformModule", "type")) not in ("", "None"):
        machine.add_tpm(tpm.replace("_", "."))
    machine.local_time = at("RTC", "localOrUTC").upper() != "UTC"
    machine.shift_clock(at("TimeOffset", "value"), "ms")
    machine.notes.append(xml.field(box, "Description"))
    if (cap_pct := positive(at("CPU", "executionCap"))) < 100:
        machine.amounts["limits.cpu_pct"] = cap_pct * machine.cpu
    _add_nics(machine, xml, hardware)
    places = hardware.findall("{*}Boot/{*}Order")
    places.sort(key=lambda place: number(xml.attribute(place, "position"), "a position in the boot order"))
    machine.boot_from(_BOOT_DEVICES.get(xml.attribute(place, "device"), "") for place in places)
    for tag, what in (
        ("SharedFolder", "shared folder"),
        ("Forwarding", "forwarded port"),
        ("BandwidthGroup", "bandwidth group"),
    ):
        for each in hardware.iterfind(f".//{{*}}{tag}"):
            machine.leave_out(what, each.get("name", ""))
            xml.whole(each)
    for disk in box.iterfind(".//{*}HardDisk"):
        if (kind := attribute(disk, "type")) not in ("", "Normal"):
            machine.leave_out(f"the type {kind} of a disk", attribute(disk, "location"))


def _add_nics(machine: Machine, xml: Reading, hardware: Element) -> None:
    adapters = []
    for adapter in hardware.iterfind("{*}Network/{*}Adapter"):
        if is_on(xml.attribute(adapter, "enabled"), "enabled"):
            adapters.append(adapter)
        else:
            xml.whole(adapter)
    adapters.sort(key=lambda adapter: number(xml.attribute(adapter, "slot") or "0", "the slot of a NIC"))
    machine.cards += [Card("") for _ in adapters[len(machine.cards) :]]
    for nic, adapter in zip(machine.cards, adapters, strict=False):
        model = xml.attribute(adapter, "type")
        nic.model = "virtio" if model == "virtio" else nic.model or model
        nic.mac = xml.attribute(adapter, "MACAddress") or nic.mac
        nic.connected = is_on(xml.attribute(adapter, "cable") or "1", "cable")
        # The OVF's item has only the kind of network. With NAT, each NIC has a network of its own.
        mode = next((each for each in adapter if kind_of(each) in _SHARED_NETWORKS), None)
        nic.network = nic.network or ("NAT" if mode is None else kind_of(mode))
        nic.segment = xml.attribute(mode, "name") or f"nic{machine.cards.index(nic) + 1}"
