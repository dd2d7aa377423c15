"""libvirt's domain XML, as `virsh dumpxml` prints it."""

from __future__ import annotations

import re
from fractions import Fraction
from xml.etree.ElementTree import Element

from lucos.common.errors import InputError
from lucos.images.formats.ovf import attribute, kind_of
from lucos.importers.machine import (
    CD,
    DISK,
    MIB,
    NETWORK,
    OTHER,
    Card,
    Disk,
    Machine,
    check_architecture,
    firmware,
    number,
    positive,
    scsi_bus,
    uuid_of,
)
from lucos.importers.xml_reading import Reading
from lucos.model import HOST_CPU

# Devices that LUC OS provides for every VM.
_BUILT_IN = ("emulator", "controller", "console", "input", "graphics", "video", "memballoon", "rng", "panic")
_BOOT_DEVICES = {"hd": DISK, "cdrom": CD, "network": NETWORK}


def read_domain(root: Element) -> Machine:
    xml = Reading(root)
    check_architecture(xml.at(root, "os/type", "arch"))
    if (kind := xml.text(root.find("os/type")) or "hvm") != "hvm":
        raise InputError(f"it describes a container or a paravirtual guest ({kind}), and no whole machine")
    machine = Machine(
        name=xml.field(root, "name"),
        uuid=uuid_of(xml.field(root, "hwuuid") or xml.field(root, "uuid"), "uuid"),
        cpu=number(xml.at(root, "vcpu", "current") or xml.field(root, "vcpu") or "1", "vcpu"),
        memory_mib=_memory_mib(xml, root),
        windows=xml.has(root.find("features/hyperv"))
        or any("microsoft.com/win" in each.get("id", "") for each in root.iterfind("metadata//{*}os")),
    )
    machine.notes += [xml.field(root, "title"), xml.field(root, "description")]
    machine.amounts["limits.disk_shares"] = positive(xml.text(root.find("blkiotune/weight")))
    _add_tuning(machine, xml, root)
    _add_cpu_limits(machine, xml, root.find("cputune"))
    _add_board(machine, xml, root)
    _add_firmware(machine, xml, root)
    _add_clock(machine, xml, root.find("clock"))
    _add_devices(machine, xml, root)
    machine.unused += xml.unread()
    return machine


def _memory_mib(xml: Reading, root: Element) -> int:
    """Without `<memory>`, libvirt adds up the NUMA cells."""
    total = root.find("memory")
    sizes = [(total, xml.text(total))]
    if total is None:
        sizes = [(cell, xml.attribute(cell, "memory")) for cell in root.iterfind("cpu/numa/cell")]
    return -(-sum(_bytes(xml, element, amount) for element, amount in sizes) // MIB)


def _bytes(xml: Reading, element: Element | None, amount: str) -> int:
    unit = xml.attribute(element, "unit") or "KiB"
    if not (found := re.fullmatch(r"b|bytes?|([kmgt])(b|ib)?", unit.lower())):
        raise InputError(f"memory has the unknown unit {unit!r}")
    scale: int = (1000 if found[2] == "b" else 1024) ** "bkmgt".index(found[1] or "b")
    return number(amount, "memory") * scale


def _add_tuning(machine: Machine, xml: Reading, root: Element) -> None:
    if xml.has(root.find("memoryBacking/hugepages")):
        page = root.find("memoryBacking/hugepages/page")
        machine.use_huge_pages(_bytes(xml, page, xml.attribute(page, "size") or "2048") // 1024)
    pins = root.findall("cputune/vcpupin")
    if pins and len({cpu for pin in pins if (cpu := attribute(pin, "cpuset")).isdecimal()}) >= machine.cpu:
        machine.tuning["dedicated_cores"] = True
        xml.whole(*pins)
    machine.tuning["numa_nodes"] = len(root.findall("cpu/numa/cell"))
    most = root.find("maxMemory")
    machine.allow_hotplug(positive(xml.field(root, "vcpu")), _bytes(xml, most, xml.text(most) or "0") // MIB)


def _add_cpu_limits(machine: Machine, xml: Reading, tune: Element | None) -> None:
    limits_pct = []
    for prefix, cpus in (("", machine.cpu), ("global_", 1)):
        quota_us, period_us = (positive(xml.field(tune, prefix + name)) for name in ("quota", "period"))
        limits_pct.append(-(-100 * cpus * quota_us // (period_us or 100_000)))
    machine.amounts["limits.cpu_pct"] = min(filter(None, limits_pct), default=0)
    machine.amounts["limits.cpu_shares"] = positive(xml.field(tune, "shares"))


def _add_io_limits(machine: Machine, xml: Reading, disks: list[Element], nics: dict[Element, Card]) -> None:
    tunes = {attribute(disk.find("target"), "dev"): disk.find("iotune") for disk in disks}
    for key, option, unit in (("disk_iops", "total_iops_sec", 1), ("disk_mibps", "total_bytes_sec", MIB)):
        amounts = {name: Fraction(positive(xml.field(tune, option)), unit) for name, tune in tunes.items()}
        machine.add_limit(key, option, amounts)
    rates_kib = {
        f"NIC {index}": [positive(xml.at(nic, f"bandwidth/{way}bound", "average")) for way in ("in", "out")]
        for index, nic in enumerate(nics, 1)
        if nics[nic].connected
    }
    machine.add_bandwidth(rates_kib, unit_bps=8 * 1024)


def _add_board(machine: Machine, xml: Reading, root: Element) -> None:
    if root.get("type") in ("kvm", "qemu"):
        xml.attribute(root, "type")
    board = xml.at(root, "os/type", "machine") or "pc"
    machine.chipset = "q35" if "q35" in board else "pc"
    if not board.startswith(("pc", "q35")):
        machine.changed.append(f"the machine is now {machine.chipset}, not {board}")
    model = xml.text(root.find("cpu/model"))
    if xml.at(root, "cpu", "mode") in ("host-passthrough", "maximum"):
        machine.cpu_model = HOST_CPU
    elif root.find("cpu/feature") is None:
        machine.use_cpu_model(model)
    elif model:  # libvirt writes the old host's CPU so, which may lack features of the plain model
        machine.leave_out("CPU model", model)
    if (topology := root.find("cpu/topology")) is not None:
        names = ("sockets", "dies", "clusters", "cores", "threads")
        _, dies, clusters, cores, threads = (number(xml.attribute(topology, n) or "1", n) for n in names)
        machine.arrange(dies * clusters * cores, threads)
    if kernel := xml.text(root.find("os/kernel")):
        machine.leave_out("booting a kernel of the host", kernel)
    for feature in ("acpi", "apic"):
        xml.has(root.find(f"features/{feature}"))


def _add_firmware(machine: Machine, xml: Reading, root: Element) -> None:
    """A loader that is `secure` checks signatures only if its variables have keys."""
    loader = root.findtext("os/loader", "")
    chosen_by_host = xml.at(root, "os", "firmware") == "efi"
    uefi = chosen_by_host or xml.at(root, "os/loader", "type") == "pflash" or "ovmf" in loader.lower()
    machine.firmware = firmware(uefi=uefi, secure=False)
    if not uefi:
        return
    able, keys = (
        xml.at(root, f"os/firmware/feature[@name='{name}']", "enabled")
        for name in ("secure-boot", "enrolled-keys")
    )
    able = able or xml.at(root, "os/loader", "secure")
    template = xml.at(root, "os/nvram", "template")
    xml.text(root.find("os/loader"))
    if keys or able == "no":
        secure = keys == "yes" and able != "no"
    else:
        secure = bool(re.search(r"[.-](ms|secboot)[.-]", template) or re.search(r"[.-]ms[.-]", loader))
        if not secure and not template and (able or "secboot" in loader or not loader):
            machine.doubt_secure_boot()
    machine.firmware = firmware(uefi=True, secure=secure)


def _add_clock(machine: Machine, xml: Reading, clock: Element | None) -> None:
    offset = xml.attribute(clock, "offset") or "utc"
    machine.local_time = "localtime" in (offset, xml.attribute(clock, "basis"))
    if offset == "timezone":
        machine.follow_zone(xml.attribute(clock, "timezone"))
    elif offset == "absolute":
        machine.start_clock(xml.attribute(clock, "start"))
    elif offset not in ("utc", "localtime", "variable"):
        raise InputError(f"its clock has the unknown offset {offset[:40]!r}")
    if attribute(clock, "adjustment") != "reset":
        machine.shift_clock(xml.attribute(clock, "adjustment"), "s")


def _add_devices(machine: Machine, xml: Reading, root: Element) -> None:
    controllers = root.iterfind("devices/controller[@type='scsi']")
    models = {controller.get("index", "0"): controller.get("model", "") for controller in controllers}
    made = {disk: _add_disk(machine, xml, disk, models) for disk in _by_name(root.findall("devices/disk"))}
    nics = {nic: _add_nic(machine, xml, nic) for nic in root.iterfind("devices/interface")}
    _add_io_limits(machine, xml, [disk for disk in made if isinstance(made[disk], Disk)], nics)
    serial = root.find("devices/serial[@type='pty']")
    order: list[tuple[int, Element]] = []
    for device in root.iterfind("devices/*"):
        if attribute(device.find("boot"), "order"):
            order.append((number(xml.at(device, "boot", "order"), "boot order"), device))
        kind = device.get("type", "")
        built_in = device.tag in _BUILT_IN or "guest_agent" in attribute(device.find("target"), "name")
        if device.tag == "tpm":
            machine.add_tpm(xml.at(device, "backend", "version"))
        elif not (built_in or device in made or device in nics or device is serial or kind == "none"):
            folder = attribute(device.find("source"), "dir")
            machine.leave_out(kind_of(device), kind, device.get("model", ""), folder)
            xml.whole(device)
    if order:
        devices = (device for _, device in sorted(order, key=lambda pair: pair[0]))
        machine.boot_from([made.get(device) or nics.get(device) or OTHER for device in devices])
    else:
        named = [_BOOT_DEVICES.get(xml.attribute(each, "dev"), "") for each in root.iterfind("os/boot")]
        # `network` means the first NIC.
        machine.boot_from(machine.cards[0] if each == NETWORK and machine.cards else each for each in named)


def _by_name(disks: list[Element]) -> list[Element]:
    """Sort disks as libvirt does: by bus in the order of the file, then by name."""
    targets = {disk: (attribute(t := disk.find("target"), "bus"), attribute(t, "dev")) for disk in disks}
    buses = {bus: index for index, (bus, _) in reversed(list(enumerate(targets.values())))}
    return sorted(disks, key=lambda disk: (buses[targets[disk][0]], len(targets[disk][1]), targets[disk][1]))


def _add_disk(machine: Machine, xml: Reading, disk: Element, scsi_models: dict[str, str]) -> Disk | str:
    """Add a disk or a CD drive. Returns its boot order entry."""
    source = "".join(xml.at(disk, "source", name) for name in ("file", "dev", "volume", "name", "dir"))
    kind, name = xml.attribute(disk, "device") or "disk", xml.at(disk, "target", "dev")
    if kind == "cdrom" or (kind != "floppy" and source.lower().endswith(".iso")):
        xml.whole(disk)
        return machine.add_cd(source)
    if kind == "floppy" or xml.attribute(disk, "type") == "dir":
        xml.whole(disk)
        machine.leave_out("floppy drive" if kind == "floppy" else "folder as a disk", source)
        return OTHER if source else ""
    bus = xml.at(disk, "target", "bus") or {"vd": "virtio", "sd": "scsi"}.get(name[:2], "ide")
    if bus == "scsi":
        bus = scsi_bus(scsi_models.get(xml.at(disk, "address", "controller") or "0", ""))
    paths = (f"/var/lib/libvirt/images/{source}",) if xml.at(disk, "source", "pool") == "default" else ()
    added = Disk(source or name, bus, xml.at(disk, "driver", "type"), paths=paths)
    added.transient = xml.has(disk.find("transient"))
    machine.disks.append(added)
    if kind == "lun":
        machine.leave_out(f"passing SCSI commands on to the device of disk {name}")
    for part in disk:
        if part.tag in ("readonly", "shareable", "serial", "wwn", "encryption", "blockio"):
            machine.leave_out(f"{part.tag} of disk {name}")
            xml.whole(part)
    return added


def _add_nic(machine: Machine, xml: Reading, device: Element) -> Card:
    kind = xml.attribute(device, "type")
    name = next(
        filter(None, (xml.at(device, "source", key) for key in ("network", "bridge", "dev", "name"))), ""
    )
    nic = Card(
        xml.at(device, "model", "type").lower() or ("a NIC of the host" if kind == "hostdev" else "rtl8139"),
        xml.at(device, "mac", "address"),
        name or kind,
        xml.at(device, "link", "state") != "down",
    )
    machine.cards.append(nic)
    groups = xml.at(device, "source", "portgroup"), xml.at(device, "virtualport/parameters", "profileid")
    nic.segment = "/".join(filter(None, groups)) if name else f"nic{len(machine.cards)}"
    if (vlan := device.find("vlan")) is not None:
        _add_vlans(machine, xml, vlan, nic)
    if machine.chipset == "pc":
        slot = xml.at(device, "address[@bus='0x00']", "slot")
        nic.slot = int(slot, 16) if re.fullmatch(r"0x[0-9a-f]{1,2}", slot) else 0
    for part in device:
        if part.tag in ("filterref", "portForward"):
            machine.leave_out(f"{part.tag} of NIC {len(machine.cards)}")
            xml.whole(part)
    return nic


def _add_vlans(machine: Machine, xml: Reading, vlan: Element, nic: Card) -> None:
    modes = {xml.attribute(tag, "id"): xml.attribute(tag, "nativeMode") for tag in vlan.iterfind("tag")}
    is_trunk = xml.attribute(vlan, "trunk") == "yes" or len(modes) > 1
    native = next((tag for tag, mode in modes.items() if mode == "untagged" or not is_trunk), "")
    machine.add_trunk(nic, [tag for tag in modes if tag not in (native, "0")], native)
