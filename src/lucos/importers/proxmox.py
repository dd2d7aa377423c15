"""The files of Proxmox VE in /etc/pve/qemu-server, the output of `qm config`, and backups of vzdump."""

from __future__ import annotations

import re
from collections.abc import Container
from contextlib import suppress
from fractions import Fraction
from math import ceil
from urllib.parse import unquote

from lucos.common.errors import InputError
from lucos.environments.vefile.nics import CardTable, checked_link
from lucos.images.formats.vma import MEMORY, Header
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
    in_order,
    is_on,
    number,
    positive,
    scsi_bus,
    settings,
    uuid_of,
)
from lucos.model import HOST_CPU

_CONFIG, _FIREWALL = "qemu-server.conf", "qemu-server.fw"
_LINE = re.compile(r"([A-Za-z][\w.-]*)\s*:(.*)")
_SECTION = re.compile(r"^[ \t]*\[(.+)\][ \t]*$", re.MULTILINE)
_DRIVE = re.compile(r"(ide|scsi|virtio|sata)\d+")
_BOOT_ORDER = ("ide", "scsi", "virtio", "sata")
_LEGACY_BOOT = {"c": DISK, "d": CD, "n": NETWORK}
_PC_SLOTS = {f"net{index}": 18 + index for index in range(6)}
_MODEL = re.compile(r"virtio|e1000.*|i8255.*|ne2k_.*|pcnet|rtl8139|vmxnet3")
_DEVICE = re.compile(
    r"(hostpci|usb|audio|parallel|virtiofs|unused)\d+|serial[1-9]"
    r"|args|hookscript|ivshmem|watchdog|vmstate|amd-sev|intel-tdx"
)


def read_proxmox(text: str, backed_up: Container[str] | None = None) -> Machine:
    """`backed_up` has the devices of the backup that `text` is from. Other disks are left out."""
    present, *sections = _SECTION.split(text)
    conf: dict[str, str] = {}
    overridden = []
    for _, name, value in settings(present.split("\n"), _LINE, "memory: 2048"):
        key, value = (
            "ide2" if name.lower() == "cdrom" else name.lower(),
            re.split(r"\s#", value)[0].strip("\"' \t"),
        )
        if conf.get(key, value) != value and key != "description":
            overridden.append(key)
        conf[key] = f"{value},media=cdrom" if name.lower() == "cdrom" else value
    if "rootfs" in conf:
        raise InputError("it describes a container, and LUC OS runs VMs")
    check_architecture(conf.pop("arch", ""))
    parts = {key: _options(value) for key, value in conf.items()}

    def take(key: str, option: str = "", default: str = "") -> str:
        """The main value of a setting, which may stand without its name."""
        options = parts.get(key, {})
        return options.pop(option, "") or options.pop("", "") or default

    windows = take("ostype").lower().startswith("w")
    cores = number(take("cores", default="1"), "cores")
    sockets = number(take("sockets") or take("smp", default="1"), "sockets")
    # Only the firmware of 4 MiB comes with keys.
    efi = parts.get("efidisk0", {})
    keys = efi.pop("efitype", "").lower() == "4m" and is_on(
        efi.pop("pre-enrolled-keys", ""), "pre-enrolled-keys"
    )
    for option in ("", "file", "size", "format"):
        efi.pop(option, "")
    if (bios := take("bios", default="seabios").lower()) not in ("seabios", "ovmf"):
        raise InputError(f"bios must be seabios or ovmf, not {bios[:40]!r}")
    model = take("cpu", "cputype")
    machine = Machine(
        name=take("name"),
        uuid=uuid_of(take("smbios1", "uuid"), "smbios1"),
        cpu=number(take("vcpus", default="0"), "vcpus") or cores * sockets,
        memory_mib=number(take("memory", "current", "512"), "memory"),
        firmware=firmware(uefi=bios == "ovmf", secure=keys),
        chipset="q35" if "q35" in take("machine", "type").lower() else "pc",
        local_time=is_on(take("localtime", default=str(windows)), "localtime"),
        windows=windows,
    )
    if pages := take("hugepages"):
        machine.use_huge_pages(1024 * (2 if pages == "any" else number(pages, "hugepages")))
    if is_on(take("numa"), "numa"):
        machine.tuning["numa_nodes"] = sum(bool(re.fullmatch(r"numa\d+", key)) for key in conf) or sockets
    machine.allow_hotplug(cores * sockets)
    if "memory" in conf.get("hotplug", ""):
        machine.leave_out("memory hotplug without a maximum", "see memory_max_mib")
    machine.arrange(cores)
    if take("tpmstate0", "file"):
        machine.add_tpm(take("tpmstate0", "version", "v1.2"))
    if (start := take("startdate")) != "now":
        machine.start_clock(start)
    for key in dict.fromkeys(overridden):
        machine.leave_out(f"all lines with {key} but the last, as in Proxmox VE")
    if model.lower() in ("host", "max"):
        machine.cpu_model = HOST_CPU
    else:
        machine.use_cpu_model(model, re.findall(r"[^;]+", take("cpu", "flags")))
    machine.notes.append(unquote("\n".join(re.findall(r"(?m)^#(?!qmdump#|vzdump#)(.*)", present))))
    _add_management(machine, conf, parts)
    disks: dict[str, dict[str, str]] = {}
    nics: dict[str, dict[str, str]] = {}
    scsi = scsi_bus(take("scsihw"))
    made: dict[str, Boot] = {}
    for key in (key for bus in _BOOT_ORDER for key in in_order(conf) if key.startswith(bus)):
        if drive := _DRIVE.fullmatch(key):
            volume = take(key, "file") or take(key, "volume", key)
            made[key] = _add_drive(machine, key, volume, scsi if drive[1] == "scsi" else drive[1], parts[key])
            if not isinstance(disk := made[key], Disk):
                continue
            disk.device = f"drive-{key}"
            if backed_up is None or disk.device in backed_up:
                disks[key] = parts[key]
            else:
                machine.disks.remove(disk)
                machine.leave_out(f"disk {key}, which is not in the backup", volume)
                made[key] = OTHER
    for key in in_order(conf):
        if re.fullmatch(r"net\d+", key):
            _add_nic(machine, key, parts[key])
            _add_address(machine.cards[-1], parts.get(key.replace("net", "ipconfig"), {}))
            made[key] = machine.cards[-1]
            if machine.cards[-1].connected:
                nics[key] = parts[key]
        elif _DEVICE.fullmatch(key):
            machine.leave_out(key, conf[key])
            made[key] = OTHER
            del parts[key]
    if order := parts.get("boot", {}).pop("order", ""):
        machine.boot_from(made.get(key, "") for key in re.split(r"[;\s]+", order.lower()))
    else:
        first = made.get(take("bootdisk").lower())
        kinds = (_LEGACY_BOOT.get(letter, "") for letter in take("boot", "legacy", "cdn").lower())
        machine.boot_from(kinds, [first] if isinstance(first, Disk) else [])
    _add_limit(machine, "disk_iops", "iops", disks)
    _add_limit(machine, "disk_mibps", "mbps", disks)
    _add_limit(machine, "network_mbps", "rate", nics)
    for name in sections[::2]:
        if not name.startswith("special:"):
            machine.leave_out("pending changes" if name.upper() == "PENDING" else f"snapshot {name}")
    for key, options in parts.items():
        # Other values may be free text, such as a password.
        named = _DRIVE.fullmatch(key) or re.fullmatch(
            r"(net|ipconfig)\d+|cpu|machine|efidisk0|tpmstate0|smbios1", key
        )
        machine.unused += [f"{key}.{option}" if named else key for option in options]
    return machine


def _options(value: str) -> dict[str, str]:
    """Parse a value such as `local:vm-1-disk-0,size=8G`. The part without a name gets the key ""."""
    pairs = (part.split("=", 1) if "=" in part else ("", part) for part in value.split(",") if part)
    return {key.strip().lower(): text.strip() for key, text in pairs}


def _amount(text: str, what: str) -> Fraction:
    if not re.fullmatch(r"[0-9]{0,20}(\.[0-9]{1,20})?", text):
        raise InputError(f"{what} must be a number such as 1.5, not {text[:40]!r}")
    return Fraction(text or 0)


def _add_limit(machine: Machine, field: str, option: str, devices: dict[str, dict[str, str]]) -> None:
    scale = Fraction(8 * MIB, 10**6) if option == "rate" else 1  # from MiB/s
    amounts = {key: _amount(each.pop(option, ""), f"{option} of {key}") for key, each in devices.items()}
    machine.add_limit(field, option, {key: amount * scale for key, amount in amounts.items()})


def _add_management(machine: Machine, conf: dict[str, str], parts: dict[str, dict[str, str]]) -> None:
    def whole(key: str) -> str:
        """A value without options, in which a comma is text."""
        parts.pop(key, None)
        return conf.get(key, "")

    machine.notes.append(unquote(whole("description")))
    machine.tags = re.findall(r"[^;,\s]+", whole("tags"))
    machine.protected = is_on(whole("protection"), "protection")
    machine.amounts |= {
        "shutdown_timeout_s": positive(parts.get("startup", {}).pop("down", "")),
        "downtime_max_ms": ceil(1000 * _amount(whole("migrate_downtime"), "migrate_downtime")),
        "limits.cpu_pct": ceil(100 * _amount(whole("cpulimit"), "cpulimit")),
        "limits.cpu_shares": number(whole("cpuunits") or "0", "cpuunits"),
    }
    if cores := whole("affinity"):
        machine.leave_out(f"affinity to the host's cores {cores}", "see dedicated_cores")


def _add_drive(machine: Machine, key: str, volume: str, bus: str, options: dict[str, str]) -> Boot:
    """Add a disk or a CD drive. Returns its boot order entry."""
    options.pop("size", "")
    is_cd = options.pop("media", "").lower() == "cdrom" or volume.lower().endswith(".iso")
    if re.search(r"[:/](vm-\d+-)?cloudinit(\.\w+)?$", volume):
        machine.leave_out("cloud-init drive", volume)
        return ""
    if is_cd or volume in ("none", "cdrom"):
        return machine.add_cd("" if volume == "none" else volume)
    storage, _, name = ("", "", volume) if volume.startswith("/") else volume.partition(":")
    last = name.rpartition("/")[2]
    # Where the installer of Proxmox VE puts its storages, and where it mounts others.
    usual = {
        "": name,
        "local": f"/var/lib/vz/images/{name}",
        "local-lvm": f"/dev/pve/{last}",
        "local-zfs": f"/dev/zvol/rpool/data/{last}",
    }.get(storage, f"/mnt/pve/{storage}/images/{name}")
    copies = () if "." in last else (f"{last}.{ending}" for ending in ("raw", "img"))
    format = options.pop("format", "" if last.endswith((".qcow2", ".vmdk")) else "raw")
    transient = is_on(options.pop("snapshot", ""), f"snapshot of {key}")
    machine.disks.append(Disk(volume, bus, format, paths=(usual, *copies), transient=transient))
    if is_on(options.pop("ro", ""), f"ro of {key}"):
        machine.leave_out(f"readonly of disk {key}")
    machine.left_out += [f"{name} of disk {key}" for name in ("serial", "wwn") if options.pop(name, "")]
    return machine.disks[-1]


def _add_nic(machine: Machine, key: str, options: dict[str, str]) -> None:
    model = next(filter(_MODEL.fullmatch, options), "") or options.pop("model", "") or options.pop("", "")
    mac = options.pop(model, "") or options.pop("macaddr", "")
    bridge, connected = options.pop("bridge", ""), not is_on(options.pop("link_down", ""), "link_down")
    nic = Card(model.lower(), mac, bridge or "nat", connected, segment="" if bridge else key)
    nic.slot = _PC_SLOTS.get(key, 0) if machine.chipset == "pc" else 0
    machine.cards.append(nic)
    machine.add_trunk(nic, re.findall(r"[^;]+", options.pop("trunks", "")), options.pop("tag", ""))
    if is_on(options.pop("firewall", ""), "firewall"):
        machine.leave_out("firewall rules", key)


def _add_address(nic: Card, options: dict[str, str]) -> None:
    """Take a static IPv4 address out of an ipconfig, if a VE file accepts it."""
    with suppress(InputError):
        checked_link(CardTable("lan", options.get("ip", ""), options.get("gw", "")), "")
        nic.address, nic.gateway = options.pop("ip", ""), options.pop("gw", "")


def read_backup(header: Header) -> Machine:
    """UEFI variables and the TPM's state are left out, which the converter says for all formats."""
    if _CONFIG not in header.files:
        raise InputError(f"the backup has no {_CONFIG}", hint="luc image import reads a backup's only disk")
    text = header.files[_CONFIG].rstrip(b"\0").decode(errors="replace")
    machine = read_proxmox(text, backed_up=header.disks)
    used = {disk.device for disk in machine.disks}
    for name in header.disks:
        if name not in used:
            machine.leave_out(f"{name} of the backup", "no disk of its configuration; vma extract unpacks it")
    if any(device.name == MEMORY for device in header.devices.values()):
        machine.leave_out("the saved memory")
    for name in header.files:
        if name != _CONFIG:
            what = "firewall rules" if name == _FIREWALL else "a file"
            machine.leave_out(f"{what} of the backup", f"{name}; vma extract unpacks it")
    return machine
