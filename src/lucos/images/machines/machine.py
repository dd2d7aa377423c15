"""A VM as another program describes it, and what the readers of all formats share."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from uuid import UUID

from lucos.errors import InputError

MIB = 2**20


@dataclass
class Disk:
    """`source` is what the description calls it; an empty disk has only `size_bytes`.

    `bus` is virtio, virtio-scsi, scsi (any other controller), sata, or the other program's word. `paths` are
    the places where its file may be, if `source` is no path.
    """

    source: str
    bus: str
    format: str = ""
    size_bytes: int = 0
    paths: tuple[str, ...] = ()


@dataclass
class Card:
    model: str
    mac: str = ""
    network: str = ""
    connected: bool = True


@dataclass
class Machine:
    """The VM boots from the first of `disks`. `firmware` and `chipset` are empty where the file does not say.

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
    changed: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    unused: list[str] = field(default_factory=list)

    def arrange(self, cores: int, threads: int = 1) -> None:
        """Put its CPUs into sockets of so many cores. Sockets for CPUs that were never added are left out."""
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


def settings(lines: Iterable[str], form: re.Pattern[str], example: str) -> dict[str, str]:
    """The key, in small letters, and the value of each line. The last group that matches is the value."""
    found: dict[str, str] = {}
    for index, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        if not (match := form.fullmatch(line)):
            raise InputError(f"line {index} is not a setting such as {example}: {line[:60]!r}")
        key, value = match[1].lower(), match[match.lastindex or 0].strip()
        if found.setdefault(key, value).lower() != value.lower():
            raise InputError(f"line {index} gives {match[1]} a second value", hint="remove one of the lines")
    return found


def in_order(names: Iterable[str]) -> list[str]:
    """scsi2 comes before scsi10."""
    return sorted(names, key=lambda name: re.sub(r"\d+", lambda digits: digits[0].zfill(4), name))
