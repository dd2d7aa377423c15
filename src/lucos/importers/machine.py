"""A VM as another program describes it, and what the readers of all formats share."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from math import ceil
from uuid import UUID

from lucos.common.errors import InputError

MIB = 2**20
DISK, CD, NETWORK, OTHER = "disk", "cd", "network", "other"
"""In a boot order: the first disk, a CD drive, all NICs, and a device that VMs of LUC OS lack."""
_SCSI_BUSES = dict.fromkeys(("pvscsi", "vmpvscsi", "virtualscsi"), "pvscsi")
_SCSI_BUSES |= dict.fromkeys(("lsisas1068", "lsilogicsas"), "lsi-sas")
_CPUS_MAX, _MEMORY_MAX_MIB = 255, 256 * 1024
"""Larger maxima need an IOMMU, or more address bits than some hosts have."""
_UTC = re.compile(r"(etc/)?(utc|uct|gmt[+-]?0?|greenwich|universal|zulu)", re.IGNORECASE)


@dataclass(eq=False)
class Disk:
    """`source` is what the description calls it; an empty disk has only `size_bytes`.

    `bus` is virtio, virtio-scsi, pvscsi, lsi-sas, scsi (any other), sata, or the other program's word.
    `paths` are the places where its file may be, if `source` is no path. A `transient` disk forgets what was
    written when the VM is powered off. `device` is its name in a vzdump backup.
    """

    source: str
    bus: str
    format: str = ""
    size_bytes: int = 0
    paths: tuple[str, ...] = ()
    transient: bool = False
    device: str = ""


@dataclass(eq=False)
class Card:
    """`segment` tells separate networks of one name apart. Linux called the NIC ensN by its `slot`."""

    model: str
    mac: str = ""
    network: str = ""
    connected: bool = True
    vlans: tuple[str, ...] = ()
    segment: str = ""
    slot: int = 0
    address: str = ""
    gateway: str = ""


Boot = Disk | Card | str
"""An entry of a boot order."""


@dataclass
class Machine:
    """A reader accounts for each setting of its file: in a field here, or in one of the last three lists.

    `boot`, `firmware` and `chipset` are empty where the file does not say. `cds` has what its drives hold.
    `uuid` is the SMBIOS UUID as the guest reads it. `amounts` and `tuning` have keys of [[vm]]; 0 is unset.
    `left_out` names devices and state without a counterpart, `unused` all other settings that were not read.
    """

    name: str = ""
    cpu: int = 1
    sockets: int = 1
    threads: int = 1
    cpu_max: int = 0
    cpu_model: str = ""
    memory_mib: int = 0
    memory_max_mib: int = 0
    firmware: str = ""
    chipset: str = ""
    tpm: bool = False
    windows: bool = False
    local_time: bool = False
    uuid: str = ""
    protected: bool = False
    fails_over: bool = False
    notes: list[str] = field(default_factory=list)
    tags: list[str] = field(default_factory=list)
    amounts: dict[str, int] = field(default_factory=dict)
    tuning: dict[str, str | int] = field(default_factory=dict)
    disks: list[Disk] = field(default_factory=list)
    cards: list[Card] = field(default_factory=list)
    cds: list[str] = field(default_factory=list)
    boot: list[Boot] = field(default_factory=list)
    changed: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    unused: list[str] = field(default_factory=list)

    @property
    def system_disk(self) -> Disk | None:
        """The boot disk: the first disk with data."""
        return next((disk for disk in self.disks if disk.source), None)

    def boot_from(self, order: Iterable[Boot], disks: Sequence[Disk] = ()) -> None:
        """Take this boot order, if it has entries other than "". `disks` are those that DISK stands for."""
        entries: list[Boot] = [entry for entry in order if entry] or ([DISK] if disks else [])
        if not entries:
            return
        self.boot = []
        for entry in dict.fromkeys(entries):
            if entry == DISK and disks:
                self.boot += disks
            else:
                self.boot.append(entry)
        first = next((each for each in (*self.boot, *disks) if isinstance(each, Disk) and each.source), None)
        if first and first is not self.system_disk:
            self.changed.append(f"it boots from {first.source}, which is now its first disk")
            self.disks.sort(key=lambda disk: disk is not first)

    def add_cd(self, medium: str) -> str:
        """Record a CD drive. Returns its boot order entry."""
        self.leave_out("CD drive", medium)
        self.cds.append(medium)
        return CD

    def add_tpm(self, version: str = "") -> None:
        self.tpm = True
        if "1.2" in version:
            self.changed.append("its TPM is now of version 2.0, not 1.2")

    def doubt_secure_boot(self) -> None:
        self.changed.append(
            'secure boot is off; if its UEFI variables had it on, write firmware = "secure-boot"'
        )

    def follow_zone(self, zone: str) -> None:
        self.local_time = not _UTC.fullmatch(zone)
        if self.local_time:
            self.changed.append(f"its clock followed {zone}, and now follows the time zone of its host")

    def shift_clock(self, amount: str, unit: str) -> None:
        if amount.strip().strip("+-0"):
            self.changed.append(f"its clock is no longer shifted by {amount} {unit}")

    def start_clock(self, time: str) -> None:
        if time:
            self.changed.append(f"its clock began at {time} at each start, and now has the true time")

    def use_cpu_model(self, model: str, flags: Sequence[str] = ()) -> None:
        """Keep a vendor's model. Generic ones such as kvm64 only serve migration, as our default does."""
        named = ",".join((model, *flags))
        if re.fullmatch(r"[A-Z][A-Za-z0-9_.-]{0,63}(,\+(?!hv-)[a-z0-9-]{1,32}){0,32}", named):
            self.cpu_model = named
        elif named:
            self.leave_out("CPU model", named)

    def use_huge_pages(self, size_kib: int) -> None:
        self.tuning["huge_pages"] = {2048: "2M", 2**20: "1G"}.get(size_kib, f"{size_kib}K")

    def add_limit(self, key: str, option: str, amounts: Mapping[str, Fraction | int]) -> None:
        """Merge the limits of all disks or NICs into one VM limit that slows no device down."""
        if not (limited := ", ".join(device for device in amounts if amounts[device])):
            return
        if free := ", ".join(device for device in amounts if not amounts[device]):
            self.leave_out(f"{option} of {limited}", f"limits.{key} would limit {free}, too")
            return
        most = ceil(sum(amounts.values()) if key == "network_mbps" else max(amounts.values()))
        self.amounts[f"limits.{key}"] = most
        if len(amounts) > 1:
            self.changed.append(f"{option} of {limited} is now one setting, limits.{key} = {most}")

    def add_bandwidth(self, rates: Mapping[str, Sequence[int]], unit_bps: int) -> None:
        """`rates` has the limits of each NIC in both directions."""
        amounts = {}
        for nic, both in rates.items():
            amounts[nic] = Fraction(max(both) * unit_bps if all(both) else 0, 10**6)
            if min(both) != max(both):
                self.leave_out(f"the lower bandwidth of {nic} in one direction")
        self.add_limit("network_mbps", "bandwidth", amounts)

    def add_trunk(self, nic: Card, vlans: Sequence[str], native: str) -> None:
        """`native` is the VLAN of the guest's untagged frames. A LAN on a VLAN carries no other VLANs."""
        if not native:
            nic.vlans = tuple(vlans)
            return
        nic.network += f".{native}"
        if vlans:
            remedy = f"on a LAN that has VLAN {native} untagged, write vlans = {[*vlans]}"
            self.leave_out(f"further VLANs of NIC {self.cards.index(nic) + 1}", remedy)

    def allow_hotplug(self, cpu_max: int, memory_max_mib: int = 0) -> None:
        """Call this when the size and `tuning` are known, and before `arrange`."""
        if cpu_max <= self.cpu and memory_max_mib <= self.memory_mib:
            return
        if self.tuning.get("numa_nodes") == 1:  # QEMU's memory hotplug needs that node
            del self.tuning["numa_nodes"]
        if tuned := [key for key, value in self.tuning.items() if value]:
            self.leave_out("CPU and memory hotplug", f"{tuned[0]} needs a fixed size")
            return
        cpus, size_mib = min(cpu_max, _CPUS_MAX), min(memory_max_mib, _MEMORY_MAX_MIB)
        self.cpu_max = cpus if cpus > self.cpu else 0
        self.memory_max_mib = size_mib if size_mib > self.memory_mib else 0
        if (cpus, size_mib) != (cpu_max, memory_max_mib):
            self.leave_out(f"hotplug beyond {_CPUS_MAX} CPUs or {_MEMORY_MAX_MIB} MiB")

    def arrange(self, cores: int, threads: int = 1) -> None:
        """Set the CPU topology from the `cores` per socket."""
        if not cores * threads:
            return
        if (cpus := self.cpu_max or self.cpu) % (cores * threads) == 0:
            self.sockets, self.threads = cpus // (cores * threads), threads
        elif self.cpu > cores * threads or threads > 1:
            self.changed.append(
                f"its {self.cpu} CPUs did not fill their sockets, and are now the cores of one"
            )

    def leave_out(self, what: str, *details: str) -> None:
        detail = " ".join(filter(None, details))
        self.left_out.append(f"{what} ({detail})" if detail else what)


def number(text: str, what: str) -> int:
    if not re.fullmatch(r"[0-9]{1,20}", text.strip()):
        raise InputError(f"{what} must be a whole number, not {text[:40]!r}")
    return int(text)


def uuid_of(text: str, what: str, *, little_endian: bool = False) -> str:
    if not (digits := "".join(text.split())):
        return ""
    try:
        found = UUID(digits)
    except ValueError:
        raise InputError(f"{what} must be a UUID of 32 hexadecimal digits, not {text[:60]!r}") from None
    return str(UUID(bytes_le=found.bytes) if little_endian else found) if found.int else ""


def is_on(text: str, what: str) -> bool:
    word = text.strip().lower()
    if word not in ("1", "true", "yes", "on", "0", "false", "no", "off", ""):
        raise InputError(f"{what} must be true or false, not {text[:40]!r}")
    return word in ("1", "true", "yes", "on")


def firmware(*, uefi: bool, secure: bool) -> str:
    return "bios" if not uefi else "secure-boot" if secure else "uefi"


def scsi_bus(controller: str, default: str = "scsi") -> str:
    """The `Disk.bus` for a controller model, as any of the formats names it."""
    return "virtio-scsi" if "virtio" in controller.lower() else _SCSI_BUSES.get(controller.lower(), default)


def positive(text: str) -> int:
    """An optional amount. Formats write "none" as -1, off or unlimited, which all give 0."""
    return int(text) if re.fullmatch(r"[0-9]{1,20}", text.strip()) else 0


def check_architecture(name: str) -> None:
    if name not in ("", "x86_64", "i686"):
        raise InputError(f"the VM is for {name} processors, and LUC OS runs x86 guests")


def settings(lines: Iterable[str], form: re.Pattern[str], example: str) -> Iterator[tuple[int, str, str]]:
    """The number, key and value of each line. The last group that matches is the value."""
    for index, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        if not (match := form.fullmatch(line)):
            raise InputError(f"line {index} is not a setting such as {example}: {line[:60]!r}")
        yield index, match[1].strip(), match[match.lastindex or 0].strip()


def in_order(names: Iterable[str]) -> list[str]:
    """Sort names naturally: scsi2 comes before scsi10."""
    return sorted(names, key=lambda name: re.sub(r"\d+", lambda digits: digits[0].zfill(4), name))
