"""Detects the format of a VM description, and locates its disks."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from functools import partial
from pathlib import Path, PurePosixPath

from lucos.common.errors import InputError
from lucos.common.texts import TEXT_BYTES_MAX, read_bytes
from lucos.images.formats import ova, signatures, vma
from lucos.images.formats.ovf import kind_of
from lucos.images.formats.packed import first_bytes, packer_of
from lucos.images.formats.xmlfile import decoded_as_declared, parse_xml
from lucos.importers.libvirt_xml import read_domain
from lucos.importers.machine import Disk, Machine
from lucos.importers.ovf import read_envelope
from lucos.importers.proxmox import read_backup, read_proxmox
from lucos.importers.vmx import read_vmx

_ENDINGS = (".vmx", ".ovf", ".ova", ".xml", ".conf")
_VMX = re.compile(r"(?im)^[ \t]*(\.encoding|config\.version|virtualhw\.version|memsize|guestos)\s*=")
_PROXMOX = re.compile(r"(?im)^[ \t]*(ostype|smbios1|cores|cdrom|(ide|sata|scsi|virtio|net)\d+)\s*:")
_XML_READERS = {"Envelope": read_envelope, "domain": read_domain}


def description_at(path: Path) -> Path:
    """The file itself, or the only description in a folder."""
    if not os.path.isdir(path):
        return path
    found = sorted(file for file in path.glob("[!.]*") if file.suffix.lower() in _ENDINGS)
    if len(found) != 1:
        has = ", ".join(file.name for file in found[:8]) or f"no file that ends in {', '.join(_ENDINGS)}"
        raise InputError(f"the folder has {has}", file=str(path), hint="name the file that describes the VM")
    return found[0]


def is_archive(path: Path) -> bool:
    return _beginning(path)[257:262] == ova.MAGIC


def _beginning(path: Path) -> bytes:
    try:
        if path.is_fifo():
            raise InputError("a pipe has no disks beside it", file=str(path), hint="save it as a file")
        with path.open("rb") as file:
            return file.read(4096)
    except OSError as error:
        raise InputError(f"cannot read: {error.strerror}", file=str(path)) from None


def read_machine(path: Path) -> Machine:
    """The content decides what a file is. Raises `InputError`, also for a VM without memory."""
    read = _reader(path)
    try:
        machine = read()
        if not machine.memory_mib:
            raise InputError("it does not say how much memory the VM has")
    except InputError as error:
        raise InputError(error.message, file=str(path), hint=error.hint) from None
    return machine


def _reader(path: Path) -> partial[Machine]:
    beginning, file = _beginning(path), str(path)
    if vma.is_backup(path):
        return partial(read_backup, vma.read_header(path))
    signatures.refuse_known(first_bytes(path, signatures.HEAD_BYTES), path.name, file)
    if is_archive(path):
        return partial(read_envelope, ova.description_in(path))
    hint = "luc image import reads disks and ISO files"
    if packer := packer_of(beginning):
        hint = f"it is compressed with {packer}: unpack it first; {hint}"
    elif bytes(8) not in beginning:  # no text has eight zero bytes, in any encoding
        data = read_bytes(path, ova.TEXT_BYTES_MAX if path.suffix.lower() == ".ovf" else TEXT_BYTES_MAX)
        text = decoded_as_declared(data, file)
        if text.lstrip().startswith("<"):
            root = parse_xml(data, file)
            if kind_of(root) in _XML_READERS:
                return partial(_XML_READERS[kind_of(root)], root)
            hint = "export the VM as an OVA, or luc image import its disk"
        elif _VMX.search(text):
            return partial(read_vmx, text)
        elif _PROXMOX.search(text):
            return partial(read_proxmox, text)
    why = "not an OVA, OVF, .vmx, libvirt XML or Proxmox VE .conf file, and no vzdump backup"
    raise InputError(why, file=file, hint=hint)


def file_name(source: str) -> str:
    """The last part of a path of any system, or of a volume."""
    return re.split(r"[/\\:]|\] ", source)[-1]


def find_disks(machine: Machine, description: Path, given: Mapping[str, Path]) -> dict[Path, Disk]:
    """The file of each disk with data. `given` has those that the user names, by source or file name."""
    disks = [disk for disk in machine.disks if disk.source]
    for name in given.keys() - {name for disk in disks for name in (disk.source, file_name(disk.source))}:
        hint = f"its disks are: {', '.join(disk.source for disk in disks)}"
        raise InputError(f"--disk: the VM has no disk {name}", hint=hint)
    found: dict[Path, Disk] = {}
    for disk in disks:
        path = given.get(disk.source) or given.get(file_name(disk.source)) or _find(disk, description)
        if (other := found.setdefault(path, disk)) is not disk:
            why = f"its disks {other.source} and {disk.source} would both be {path}"
            raise InputError(
                why, file=str(description), hint=f"say where each is: {_option(other)} {_option(disk)}"
            )
    return found


def _option(disk: Disk) -> str:
    return f"--disk {shlex.quote(disk.source)}=FILE"


def _find(disk: Disk, description: Path) -> Path:
    """Locate a disk's file. A copy beside the description is preferred to the original absolute path."""
    folder = description.parent
    paths = [PurePosixPath(path.replace("\\", "/")) for path in disk.paths or (disk.source,)]
    names = [file_name(str(path)) for path in paths]
    places = [
        *(folder / path for path in paths if not path.is_absolute()),
        *(folder / name for name in names),
        # Windows and macOS ignore letter case.
        *sorted(file for file in folder.glob("*") if file.name.lower() in map(str.lower, names)),
        *(Path(path) for path in paths if path.is_absolute()),
    ]
    for place in places:
        if os.path.exists(place) and (place.is_file() or place.is_block_device()):
            return place
    hint = f"copy {names[0]} into the same folder, or say where it is: {_option(disk)}"
    raise InputError(f"its disk {disk.source} is missing", file=str(description), hint=hint)
