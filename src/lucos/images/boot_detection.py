"""Detects from the first sectors of a disk or CD which machine it needs.

The layouts are those of the UEFI specification (MBR and GPT), ECMA-119 (ISO 9660) and El Torito.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import iter_unpack, unpack_from
from uuid import UUID

from lucos.common.errors import InputError
from lucos.images.blobs import Snapshot
from lucos.model.vm.hardware import WINDOWS

CD = "cd"
"""A key in the `about` of an image that was an ISO file."""
BOTH = {"boots_by": "both"}
"""Part of the `about` of an image that BIOS and UEFI can boot."""

Read = Callable[[int, int], bytes]
_SECTOR, _CD_SECTOR = 512, 2048
_ACTIVE, _NTFS, _EFI, _GPT = 0x80, 0x07, 0xEF, 0xEE
_EFI_SYSTEM = UUID("c12a7328-f81f-11d2-ba4b-00a0c93ec93b").bytes_le
_BIOS_BOOT = {
    UUID("21686148-6449-6e6f-744e-656564454649").bytes_le,  # GRUB
    UUID("83bd6b9d-7f41-11dc-be0b-001560b84f0f").bytes_le,  # FreeBSD
}
_MICROSOFT_RESERVED = UUID("e3c9e316-0b5c-4db8-817d-f92df00215ae").bytes_le
_BIOS_BOOTABLE = 1 << 2


def examine(disk: Snapshot) -> dict[str, str]:
    """Detect an image's `about`: fields of `Hardware`, `CD` and `BOTH`. Prefers BIOS if UEFI boots too."""

    def read(offset: int, size_bytes: int) -> bytes:
        return disk.read(min(offset, disk.size_bytes), size_bytes).ljust(size_bytes, b"\0")

    volume = read(16 * _CD_SECTOR, _CD_SECTOR)
    if volume.startswith(b"\0BEA01"):  # UDF alone
        return {CD: "yes"}
    if volume.startswith(b"\1CD001"):
        whole_bytes = unpack_from("<I", volume, 80)[0] * _CD_SECTOR
        # Some copies lack the padding at the end.
        if disk.size_bytes < whole_bytes - (1 << 20):
            text = f"the ISO file is cut short: it has {disk.size_bytes:,} of {whole_bytes:,} bytes"
            raise InputError(text, hint="download or copy it again")
        # A disk keeps these bytes when an ISO file was once copied to it.
        if disk.size_bytes < 2 * whole_bytes + (1 << 20):
            return {CD: "yes", "machine": "q35", **_cd(read, volume)}
    return _disk(read)


def lacks_loader(about: dict[str, str], firmware: str) -> bool:
    """Whether an image is known to have a boot loader only for the other kind of firmware."""
    other = (about.get("firmware", firmware) == "bios") != (firmware == "bios")
    return other and not BOTH.items() <= about.items()


def _cd(read: Read, volume: bytes) -> dict[str, str]:
    record = read(17 * _CD_SECTOR, _CD_SECTOR)
    if not record.startswith(b"\0CD001\1EL TORITO"):
        return {}
    catalogue = read(unpack_from("<I", record, 71)[0] * _CD_SECTOR, _CD_SECTOR)
    platforms = {platform for kind, platform in iter_unpack("BB30x", catalogue) if kind in (1, 0x90, 0x91)}
    found = {"firmware": "uefi" if platforms == {_EFI} else "bios"}
    if volume[318:].startswith(b"MICROSOFT"):  # the publisher
        # Windows 11 installs only with both.
        found |= WINDOWS | ({"firmware": "secure-boot", "tpm": "true"} if _EFI in platforms else {})
    return found | (BOTH if platforms > {_EFI} else {})


def _disk(read: Read) -> dict[str, str]:
    first = read(0, 2 * _SECTOR)
    if first[510:512] != b"\x55\xaa":
        return {}
    table = list(iter_unpack("<B3xB11x", first[446:510]))
    kinds, bios = {kind for _, kind in table}, any(first[:440])
    uefi, windows = _EFI in kinds, (_ACTIVE, _NTFS) in table
    if _GPT in kinds and first[_SECTOR:].startswith(b"EFI PART"):
        sector, count = unpack_from("<QI", first, _SECTOR + 72)
        parts = list(iter_unpack("<16s32xQ72x", read(sector * _SECTOR, min(count, 128) * 128)))
        kinds = {kind for kind, _ in parts}
        uefi, windows = _EFI_SYSTEM in kinds, _MICROSOFT_RESERVED in kinds
        # Boot code may be left over: here it needs a partition to go on with.
        bios = bios and any(kind in _BIOS_BOOT or flags & _BIOS_BOOTABLE for kind, flags in parts)
    if not (bios or uefi):
        return {}
    found = {"firmware": "bios" if bios else "uefi"}
    return found | (WINDOWS if windows else {}) | (BOTH if bios and uefi else {})
