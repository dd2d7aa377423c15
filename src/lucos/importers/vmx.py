"""The .vmx files of VMware ESXi, Workstation and Fusion."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from urllib.parse import unquote

from lucos.common.errors import InputError
from lucos.importers.machine import (
    CD,
    DISK,
    NETWORK,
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
from lucos.model.vm.limits import USUAL_SHARES

_LINE = re.compile(r'([^="]++)=\s*+(?:"([^"]*)"|"(?!.*=\s*+")(.*)"|([^"“”\'#]*+))\s*+(?:#.*)?')
_DRIVE = re.compile(r"((ide|scsi|sata|nvme)\d+):\d+")
_BOOT_ORDER = ("ide", "scsi", "sata", "nvme")
_BOOT_DEVICES = {"hdd": DISK, "hd": DISK, "cdrom": CD, "cd": CD, "net": NETWORK}
_NETWORK_NAMES = ("networkname", "dvs.portgroupid", "vnet", "connectiontype")
_NETWORK_IDS = ("pvnid", "opaquenetwork.id", "dvs.switchid", "bsdname")
_SHARES = {"low": 50, "high": 200}
# Standard devices, which VMs of LUC OS have too.
_BUILT_IN = re.compile(r"(ide|scsi|sata|nvme|pcibridge|hpet|vmci)\d+|svga|usb(_xhci)?:\d+")


class _Settings(dict[str, str]):
    """Reading a setting removes it, so the unused ones remain."""

    def __init__(self, text: str) -> None:
        self._twice: dict[str, str] = {}
        for line, key, value in settings(text.split("\n"), _LINE, 'memsize = "2048"'):
            if self.setdefault(key.lower(), value).lower() != value.lower():
                self._twice[key.lower()] = f"line {line} gives {key} a second value"

    def text(self, key: str, default: str = "") -> str:
        """VMware writes special bytes as |22."""
        if (key := key.lower()) in self._twice:
            raise InputError(self._twice[key], hint="remove one of the lines")
        return unquote(self.pop(key, default).replace("%", "%25").replace("|", "%"))

    def on(self, key: str, default: str = "") -> bool:
        return is_on(self.text(key, default), key)


def read_vmx(text: str) -> Machine:
    vmx = _Settings(text)
    if "encryption.data" in vmx and "memsize" not in vmx:
        raise InputError("the VM is encrypted", hint="remove the encryption in VMware first")
    system = vmx.text("guestos").lower()
    check_architecture("ARM" if system.startswith("arm-") else "")
    windows = system.startswith(("win", "longhorn", "whistler")) or system == "nt4"
    machine = Machine(
        name=vmx.text("displayname"),
        cpu=number(vmx.text("numvcpus", "1"), "numvcpus"),
        memory_mib=number(vmx.text("memsize", "0"), "memsize"),
        firmware=firmware(
            uefi="efi" in vmx.text("firmware").lower(), secure=vmx.on("uefi.secureboot.enabled")
        ),
        tpm=vmx.on("vtpm.present"),
        local_time=windows,
        windows=windows,
    )
    machine.arrange(number(vmx.text("cpuid.corespersocket", "0"), "cpuid.coresPerSocket"))
    # uuid.bios has the bytes of the SMBIOS table. Windows reads its first three fields as little-endian.
    # Linux does from SMBIOS 2.6 on, and VMware gives older machines 2.4.
    recent = number(vmx.text("virtualhw.version", "0"), "virtualHW.version") >= 12
    swapped = vmx.on("acpi.smbiosversion2.7", str(recent or machine.firmware != "bios"))
    machine.uuid = uuid_of(vmx.text("uuid.bios"), "uuid.bios", little_endian=windows or swapped)
    if state := vmx.text("checkpoint.vmstate"):
        machine.leave_out("the memory of the suspended VM", state)
    machine.notes.append(vmx.text("annotation"))
    add_clock(machine, vmx.text)
    add_tuning(machine, vmx.text)
    _add_devices(machine, vmx)
    machine.unused += [key for key in vmx if key != ".encoding"]
    return machine


def add_clock(machine: Machine, setting: Callable[[str], str]) -> None:
    """`setting` gives the value of a key. An OVF may have the same keys."""
    if shift := setting("rtc.diffFromUTC"):
        machine.local_time = False
        machine.shift_clock(shift, "s")
    machine.start_clock(setting("rtc.startTime"))


def add_tuning(machine: Machine, setting: Callable[[str], str]) -> None:
    if is_on(setting(key := "sched.mem.lpage.enable1GPage"), key):
        machine.tuning["huge_pages"] = "1G"
    if setting("sched.cpu.latencySensitivity").lower() == "high":
        machine.tuning["dedicated_cores"] = True
    if per_node := positive(setting("numa.vcpu.maxPerVirtualNode")):
        machine.tuning["numa_nodes"] = -(-machine.cpu // per_node)
    if shares := shares_of(setting("sched.cpu.shares"), machine.cpu):
        machine.amounts["limits.cpu_shares"] = shares
    if limit_mhz := positive(setting("sched.cpu.max")):
        machine.leave_out(f"the CPU limit of {limit_mhz} MHz", "see limits.cpu_pct")
    hotplug = ("vcpu.hotadd", "mem.hotadd", "cpuHotAddEnabled", "memoryHotAddEnabled")
    if keys := [key for key in hotplug if is_on(setting(key), key)]:
        machine.leave_out(f"{' and '.join(keys)} without a maximum", "see cpu_max and memory_max_mib")


def shares_of(level: str, devices: int = 1) -> int:
    """VMware's normal level is 1000 for each CPU or disk, and gives 0."""
    shares = _SHARES.get(level.lower()) or -(-positive(level) // (10 * max(devices, 1)))
    return 0 if shares == USUAL_SHARES else shares


def _add_limits(machine: Machine, vmx: _Settings, disks: Collection[str], nics: Mapping[str, Card]) -> None:
    caps = {disk: vmx.text(f"sched.{disk}.throughputcap").lower().removesuffix("iops") for disk in disks}
    machine.add_limit("disk_iops", "throughputCap", {disk: positive(cap) for disk, cap in caps.items()})
    machine.add_limit("disk_shares", "shares", {d: shares_of(vmx.text(f"sched.{d}.shares")) for d in disks})
    rates_kbps = {
        name: [positive(vmx.text(f"{name}.{way}bw.limit")) for way in ("rx", "tx")]
        for name, nic in nics.items()
        if nic.connected
    }
    machine.add_bandwidth(rates_kbps, unit_bps=1000)


def boot_order(setting: Callable[[str], str], nics: Mapping[str, Card]) -> list[Boot]:
    """The kinds that bios.bootDeviceClasses allows only move to the front."""
    if named := _words(setting("bios.bootOrder")):
        return [nics.get(word) or _BOOT_DEVICES.get(word, "") for word in named]
    verb, _, kinds = setting("bios.bootDeviceClasses").lower().partition(":")
    chosen = [_BOOT_DEVICES.get(word, "") for word in _words(kinds)]
    others = [kind for kind in (CD, DISK, NETWORK) if kind not in chosen]
    return [] if not chosen else [*chosen, *others] if verb.strip() == "allow" else [*others, *chosen]


def _words(text: str) -> list[str]:
    return text.lower().replace(",", " ").split()


def _add_devices(machine: Machine, vmx: _Settings) -> None:
    present = {key.removesuffix(".present"): vmx.on(key) for key in in_order(vmx) if key.endswith(".present")}
    disks: dict[str, Disk] = {}
    nics: dict[str, Card] = {}
    for device in (device for device, there in present.items() if there):
        if drive := _DRIVE.fullmatch(device):
            kind, file = vmx.text(f"{device}.devicetype", "disk").lower(), vmx.text(f"{device}.filename")
            if "cdrom" in kind or file.lower().endswith(".iso"):
                machine.add_cd(file)
            elif "disk" in kind and present.get(drive[1], True):
                transient = "nonpersistent" in vmx.text(f"{device}.mode").lower()
                disks[device] = Disk(file or device, drive[2], transient=transient)
                shared = vmx.text(f"{device}.sharing"), vmx.get(f"{drive[1]}.sharedbus", "")
                if {each.lower() for each in shared} - {"", "none"}:
                    machine.leave_out(f"sharing of disk {device}")
            else:
                machine.leave_out(device, kind, file)
        elif re.fullmatch(r"ethernet\d+", device):
            nics[device] = _nic(vmx, device)
        elif _BUILT_IN.fullmatch(device):
            machine.unused.append(f"{device}.present")
        else:
            machine.leave_out(device, vmx.text(f"{device}.hostpath"))
    machine.cards = list(nics.values())
    machine.disks = sorted(disks.values(), key=lambda disk: _BOOT_ORDER.index(disk.bus))
    models = {name: vmx.text(f"{name}.virtualdev") for name in {each.partition(":")[0] for each in disks}}
    for device, disk in disks.items():
        disk.bus = scsi_bus(models[device.partition(":")[0]], disk.bus)
    _add_limits(machine, vmx, disks, nics)
    named = [disks[device] for device in _words(vmx.text("bios.hddorder")) if device in disks]
    machine.boot_from(boot_order(vmx.text, nics), named)


def _nic(vmx: _Settings, device: str) -> Card:
    static, generated = vmx.text(f"{device}.address"), vmx.text(f"{device}.generatedaddress")
    is_static = vmx.text(f"{device}.addresstype", "generated").lower() == "static"
    network, segment = _network(vmx, device)
    return Card(
        vmx.text(f"{device}.virtualdev", "vlance").lower(),
        (static or generated) if is_static else (generated or static),
        network,
        vmx.on(f"{device}.startconnected", "true"),
        segment=segment,
        slot=slot_of(vmx.text(f"{device}.pcislotnumber")),
    )


def _network(vmx: _Settings, device: str) -> tuple[str, str]:
    """A NIC's network and segment. Keys of an earlier connection stay in the file, so all of them count."""
    values = [vmx.text(f"{device}.{key}") for key in _NETWORK_NAMES]
    name = next(filter(None, values), "bridged")
    values += [vmx.text(f"{device}.{key}").replace(" ", "") for key in _NETWORK_IDS]
    return name, "/".join(value for value in values if value not in ("", name, "bridged"))


def slot_of(pci_slot_number: str) -> int:
    """The slot that the guest sees. The bits from 10 on are the bridge's function, so 1184 gives ens161."""
    return sum(divmod(positive(pci_slot_number), 1024))
