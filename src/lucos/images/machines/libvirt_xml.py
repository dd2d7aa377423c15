"""libvirt's domain XML, as `virsh dumpxml` prints it."""

from __future__ import annotations

import re
from xml.etree.ElementTree import Element

from lucos.errors import InputError
from lucos.images.formats.ovf import attribute, kind_of
from lucos.images.machines.machine import (
    MIB,
    Card,
    Disk,
    Machine,
    check_architecture,
    firmware,
    number,
    uuid_of,
)

_READ = ("name", "uuid", "hwuuid", "memory", "vcpu", "os", "cpu", "clock", "features", "devices")
# Every VM of LUC OS has its own of these.
_BUILT_IN = ("emulator", "controller", "console", "input", "graphics", "video", "memballoon", "rng", "panic")
_NO_BOOT_ORDER = "1000"


def read_domain(root: Element) -> Machine:
    check_architecture(_at(root, "os/type", "arch"))
    if (kind := root.findtext("os/type", "hvm").strip()) != "hvm":
        raise InputError(f"it describes a container or a paravirtual guest ({kind}), and no whole machine")
    machine = Machine(
        name=root.findtext("name", "").strip(),
        uuid=uuid_of(root.findtext("hwuuid") or root.findtext("uuid") or "", "uuid"),
        cpu=number(_at(root, "vcpu", "current") or root.findtext("vcpu", "1"), "vcpu"),
        host_cpu=_at(root, "cpu", "mode") in ("host-passthrough", "maximum"),
        memory_mib=_memory_mib(root),
        firmware=_firmware(root),
        chipset="q35" if "q35" in _at(root, "os/type", "machine") else "pc",
        local_time="localtime" in (_at(root, "clock", "offset"), _at(root, "clock", "basis")),
        windows=root.find("features/hyperv") is not None
        or any("microsoft.com/win" in each.get("id", "") for each in root.iterfind("metadata//{*}os")),
    )
    if (topology := root.find("cpu/topology")) is not None:
        parts = {
            name: number(topology.get(name, "1"), name) for name in ("dies", "clusters", "cores", "threads")
        }
        machine.arrange(parts["dies"] * parts["clusters"] * parts["cores"], parts["threads"])
    for path, what in (("os/kernel", "booting a kernel of the host"), ("cpu/model", "CPU model")):
        if text := root.findtext(path):
            machine.leave_out(what, text.strip())
    virtio = {
        controller.get("index", "0")
        for controller in root.iterfind("devices/controller[@type='scsi']")
        if controller.get("model", "").startswith("virtio")
    }
    for disk in _in_boot_order(root.findall("devices/disk")):
        _add_disk(machine, disk, virtio)
    serial = root.find("devices/serial[@type='pty']")
    for device in root.iterfind("devices/*"):
        name, kind = _at(device, "target", "name"), device.get("type", "")
        if device.tag == "interface":
            machine.cards.append(_card(device))
            more = (part.tag for part in device if part.tag in ("filterref", "bandwidth", "portForward"))
            machine.left_out += [f"{tag} of card {len(machine.cards)}" for tag in more]
        elif device.tag == "tpm":
            machine.tpm = True
        elif device.tag in _BUILT_IN or device is serial or kind == "none" or "guest_agent" in name:
            machine.unused.append(f"devices.{device.tag}")
        elif device.tag != "disk":
            machine.leave_out(kind_of(device), kind, device.get("model", ""), _at(device, "source", "dir"))
    machine.unused += [kind_of(element) for element in root if element.tag not in _READ]
    for parent in ("os", "cpu", "clock", "features"):
        read = ("type", "loader", "nvram", "firmware", "model", "kernel", "acpi", "apic", "topology")
        machine.unused += [f"{parent}.{e.tag}" for e in root.iterfind(f"{parent}/*") if e.tag not in read]
    return machine


def _at(element: Element, path: str, name: str) -> str:
    return attribute(element.find(path), name)


def _memory_mib(root: Element) -> int:
    unit = _at(root, "memory", "unit") or "KiB"
    if not (found := re.fullmatch(r"b|bytes?|([kmgt])(b|ib)?", unit.lower())):
        raise InputError(f"memory has the unknown unit {unit!r}")
    scale: int = (1000 if found[2] == "b" else 1024) ** "bkmgt".index(found[1] or "b")
    return -(-number(root.findtext("memory", "0"), "memory") * scale // MIB)


def _firmware(root: Element) -> str:
    """A loader that is `secure` checks signatures only if its variables have keys."""
    by_loader = _at(root, "os/loader", "type") == "pflash" or "OVMF" in root.findtext("os/loader", "")
    keys = _at(root, "os/firmware/feature[@name='enrolled-keys']", "enabled")
    template = _at(root, "os/nvram", "template") or root.findtext("os/loader", "")
    secure = keys == "yes" if keys else bool(re.search(r"[.-](ms|secboot)[.-]", template))
    return firmware(uefi=by_loader or _at(root, "os", "firmware") == "efi", secure=secure)


def _in_boot_order(disks: list[Element]) -> list[Element]:
    """Without `<boot order>`, libvirt sorts by bus in the order of the file, then by name."""
    buses = {_at(disk, "target", "bus"): index for index, disk in reversed(list(enumerate(disks)))}

    def place(disk: Element) -> tuple[int, int, int, str]:
        order, name = _at(disk, "boot", "order") or _NO_BOOT_ORDER, _at(disk, "target", "dev")
        return number(order, "boot order"), buses[_at(disk, "target", "bus")], len(name), name

    return sorted(disks, key=place)


def _add_disk(machine: Machine, disk: Element, virtio_controllers: set[str]) -> None:
    source = "".join(_at(disk, "source", name) for name in ("file", "dev", "volume", "name", "dir"))
    kind, name = disk.get("device", "disk"), _at(disk, "target", "dev")
    if kind in ("cdrom", "floppy"):
        machine.leave_out("CD drive" if kind == "cdrom" else "floppy drive", source)
        return
    bus = _at(disk, "target", "bus") or {"vd": "virtio", "sd": "scsi"}.get(name[:2], "ide")
    if bus == "scsi" and (_at(disk, "address", "controller") or "0") in virtio_controllers:
        bus = "virtio-scsi"
    paths = (f"/var/lib/libvirt/images/{source}",) if _at(disk, "source", "pool") == "default" else ()
    machine.disks.append(Disk(source or name, bus, _at(disk, "driver", "type"), paths=paths))
    for part in disk:
        if part.tag in ("readonly", "shareable", "serial", "wwn", "iotune", "encryption", "blockio"):
            machine.leave_out(f"{part.tag} of disk {name}")


def _card(device: Element) -> Card:
    names = (_at(device, "source", name) for name in ("network", "bridge", "dev"))
    network = next(filter(None, names), device.get("type", ""))
    return Card(
        _at(device, "model", "type").lower() or "rtl8139",
        _at(device, "mac", "address"),
        ".".join(filter(None, (network, _at(device, "vlan/tag", "id")))),
        _at(device, "link", "state") != "down",
    )
