"""Debian's UEFI firmware, and the variables that a new VM begins with."""

from __future__ import annotations

from pathlib import Path
from struct import Struct, pack, unpack_from
from uuid import UUID

from lucos.common.errors import EnvironmentMissing

_OVMF = Path("/usr/share/OVMF")
FIRMWARE_FILES = {
    "uefi": (_OVMF / "OVMF_CODE_4M.fd", _OVMF / "OVMF_VARS_4M.fd"),
    "secure-boot": (_OVMF / "OVMF_CODE_4M.secboot.fd", _OVMF / "OVMF_VARS_4M.ms.fd"),
}
"""Code and variables. libvirt does not choose them: a VM's variables must fit the code on any host."""

# Debian installs no loader in EFI/BOOT: an imported disk relies on a boot entry that stayed behind.
_LOADERS = (r"\EFI\debian\shimx64.efi", r"\EFI\debian\grubx64.efi")
_FIRST_ENTRY = 0x80
_GLOBAL = UUID("8be4df61-93ca-11d2-aa0d-00e098032b8c").bytes_le
# EDK II's AUTHENTICATED_VARIABLE_HEADER: mark, state, attributes, sizes of name and value, vendor.
_VARIABLE = Struct("<HBxI28xII16s")
_MARK, _ADDED, _DELETED, _LASTING = 0x55AA, 0x3F, 0x3C, 7
_STORE_HEADER_BYTES = 28


def first_variables(firmware: str) -> bytes:
    """The package's variables, with boot entries for `_LOADERS`. The firmware skips those that are absent."""
    template = FIRMWARE_FILES[firmware][1]
    if not template.exists():
        raise EnvironmentMissing(f"UEFI needs {template}, which this host lacks", hint="apt install ovmf")
    store = bytearray(template.read_bytes())
    entries = dict(enumerate(_LOADERS, _FIRST_ENTRY))
    for number, loader in entries.items():
        file = _wide(loader)
        path = pack("<BBH", 4, 4, 4 + len(file)) + file + b"\x7f\xff\4\0"  # a file's node, and the end
        _set(store, f"Boot{number:04X}", pack("<IH", 1, len(path)) + _wide(loader) + path)
    _set(store, "BootOrder", pack(f"<{len(entries)}H", *entries))
    return bytes(store)


def _set(store: bytearray, variable: str, value: bytes) -> None:
    name, at = _wide(variable), unpack_from("<H", store, 48)[0] + _STORE_HEADER_BYTES
    while True:
        mark, _, _, name_bytes, value_bytes, vendor = _VARIABLE.unpack_from(store, at)
        if mark != _MARK:
            break
        if vendor == _GLOBAL and store.startswith(name, at + _VARIABLE.size):
            store[at + 2] = _DELETED
        at += (_VARIABLE.size + name_bytes + value_bytes + 3) & ~3
    added = _VARIABLE.pack(_MARK, _ADDED, _LASTING, len(name), len(value), _GLOBAL) + name + value
    store[at : at + len(added)] = added


def _wide(text: str) -> bytes:
    return f"{text}\0".encode("utf-16-le")
