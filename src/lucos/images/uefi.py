"""Debian's UEFI firmware, and the variables that a new VM begins with."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from ssl import PEM_HEADER, PEM_cert_to_DER_cert
from struct import Struct, pack, unpack_from
from uuid import UUID

from lucos.common.errors import EnvironmentMissing, Refused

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
_SECURITY_DATABASE = UUID("d719b2cb-3d3a-4596-a3bc-dad00e67656f").bytes_le
_X509 = UUID("a5c059a1-94e4-4aa7-87b5-ab155c2bf072").bytes_le
_MICROSOFT = UUID("77fa9abd-0359-4d32-bd60-28f4e78f784b").bytes_le
_CAS_2023 = {
    (_GLOBAL, "KEK"): ("ms-kek-2023",),
    (_SECURITY_DATABASE, "db"): ("windows-2023", "ms-uefi-2023", "ms-uefi-rom-2023"),
}
# EDK II's AUTHENTICATED_VARIABLE_HEADER: mark, state, attributes with time, sizes of name and value, vendor.
_VARIABLE = Struct("<HBx32sII16s")
_MARK, _ADDED, _BEING_REPLACED = 0x55AA, 0x3F, 0x3E
_LASTING = pack("<I28x", 7)
_STORE_HEADER = Struct("<16xI8x")

Variables = dict[tuple[bytes, bytes], tuple[bytes, bytes]]
"""Attributes and value, by vendor and name."""


def first_variables(firmware: str) -> bytes:
    """The package's variables, with boot entries for `_LOADERS`. The firmware skips those that are absent."""
    template = FIRMWARE_FILES[firmware][1]
    if not template.exists():
        raise EnvironmentMissing(f"UEFI needs {template}, which this host lacks", hint="apt install ovmf")
    store = with_2023_cas(template.read_bytes())
    variables, entries = variables_of(store), dict(enumerate(_LOADERS, _FIRST_ENTRY))
    for number, loader in entries.items():
        file = _wide(loader)
        path = pack("<BBH", 4, 4, 4 + len(file)) + file + b"\x7f\xff\4\0"  # a file's node, and the end
        variables[_GLOBAL, _wide(f"Boot{number:04X}")] = _LASTING, pack("<IH", 1, len(path)) + file + path
    variables[_GLOBAL, _wide("BootOrder")] = _LASTING, pack(f"<{len(entries)}H", *entries)
    return with_variables(store, variables)


def with_2023_cas(store: bytes) -> bytes:
    """Append those of Microsoft's CAs of 2023 that `db` and `KEK` lack. A store without keys gets none."""
    return with_variables(store, _enrolled(store)) if lacks_2023_cas(store) else store


def lacks_2023_cas(store: bytes) -> bool:
    return _enrolled(store) != variables_of(store)


def _enrolled(store: bytes) -> Variables:
    variables = variables_of(store)
    for (vendor, name), cas in _CAS_2023.items():
        if found := variables.get(key := (vendor, _wide(name))):
            attributes, value = found
            missing = (it for it in map(_certificate, cas) if it not in value)
            variables[key] = attributes, value + b"".join(map(_signature_list, missing))
    return variables


@cache
def _certificate(name: str) -> bytes:
    """virt-firmware's editor is of no use: it keeps only one of two vendors' variables of the same name."""
    from importlib.metadata import distribution

    file = distribution("virt-firmware").locate_file(f"virt/firmware/certs/microsoft.com/{name}.pem")
    return PEM_cert_to_DER_cert(PEM_HEADER + file.read_text().partition(PEM_HEADER)[2])


def _signature_list(certificate: bytes) -> bytes:
    header, entry = Struct("<16sI4xI"), _MICROSOFT + certificate
    return header.pack(_X509, header.size + len(entry), len(entry)) + entry


def variables_of(store: bytes) -> Variables:
    variables: Variables = {}
    at, end = _bounds(store)
    while at + _VARIABLE.size <= end:
        mark, state, attributes, name_bytes, value_bytes, vendor = _VARIABLE.unpack_from(store, at)
        if mark != _MARK:
            break
        value_at = at + _VARIABLE.size + name_bytes
        if state in (_ADDED, _BEING_REPLACED):  # a complete replacement comes later
            name = store[at + _VARIABLE.size : value_at]
            variables[vendor, name] = attributes, store[value_at : value_at + value_bytes]
        at = (value_at + value_bytes + 3) & ~3
    return variables


def with_variables(store: bytes, variables: Variables) -> bytes:
    (start, end), packed = _bounds(store), bytearray()
    for (vendor, name), (attributes, value) in variables.items():
        packed += _VARIABLE.pack(_MARK, _ADDED, attributes, len(name), len(value), vendor) + name + value
        packed += b"\xff" * (-len(packed) % 4)
    if len(packed) > end - start:
        hint = "luc set VM --no-enroll-2023-cas lets it start; then delete some in the guest"
        raise Refused("the VM's UEFI variables leave no space for more CAs", hint=hint)
    return store[:start] + packed.ljust(end - start, b"\xff") + store[end:]


def _bounds(store: bytes) -> tuple[int, int]:
    header_at = unpack_from("<H", store, 48)[0]
    (size_bytes,) = _STORE_HEADER.unpack_from(store, header_at)
    return header_at + _STORE_HEADER.size, min(header_at + size_bytes, len(store))


def _wide(text: str) -> bytes:
    return f"{text}\0".encode("utf-16-le")
