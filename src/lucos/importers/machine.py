"""A VM as another program describes it, and what the readers of all formats share."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from uuid import UUID

from lucos.common.errors import InputError

MIB = 2**20
DISK, CD, NETWORK, OTHER = "disk", "cd", "network", "other"
"""In a boot order: the first disk, a CD drive, all NICs, and a device that VMs of LUC OS lack."""
_UTC = re.compile(r"(etc/)?(utc|uct|gmt[+-]?0?|greenwich|universal|zulu)", re.IGNORECASE)


@dataclass(eq=False)
class Disk:
    """`source` is what the description calls it; an empty disk has only `size_bytes`.

    `bus` is virtio, virtio-scsi, scsi (any other controller), sata, or the other program's word. `paths` are
    the places where its file may be, if `source` is no path. A `transient` disk forgets what was written
    when the VM is powered off. `device` is its name in a vzdump backup.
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
    model: str
    mac: str = ""
    network: str = ""
    connected: bool = True
    vlans: tuple[str, ...] = ()


Boot = Disk | Card | str
"""An entry of a boot order."""


@dataclass
class Machine:
    """A reader accounts for each setting of its file: in a field here, or in one of the last three lists.

    `boot`, `firmware` and `chipset` are empty where the file does not say. `cds` has what its drives hold.
    `uuid` is the SMBIOS UUID as the guest reads it. `limits` has fields of `Limits`.
    `left_out` names devices and state without a counterpart, `unused` all other settings that were not read.
    """

    name: str = ""
    cpu: int = 1
    sockets: int = 1
    threads: int = 1
    host_cpu: bool = False
    memory_mib: int = 0
    firmware: str = ""
    chipset: str = ""
    tpm: bool = False
    windows: bool = False
    local_time: bool = False
    uuid: str = ""
    limits: dict[str, int] = field(default_factory=dict)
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

    def arrange(self, cores: int, threads: int = 1) -> None:
        """Set the CPU topology from the `cores` per socket. Empty hotplug sockets are dropped."""
        if not cores * threads:
            return
        if self.cpu % (cores * threads) == 0:
            self.sockets, self.threads = self.cpu // (cores * threads), threads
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
