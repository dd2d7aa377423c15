"""OVA: a tar archive with a description of a VM (OVF), its disks, and a manifest of checksums."""

from __future__ import annotations

import hashlib
import posixpath
import re
import tarfile
from collections.abc import Container
from itertools import islice
from pathlib import Path
from posixpath import normpath
from typing import NamedTuple
from urllib.parse import unquote
from xml.etree.ElementTree import Element

from lucos.common.errors import InputError
from lucos.common.texts import read_bytes, size_of
from lucos.images.formats.ovf import attribute, drives
from lucos.images.formats.qemu import Progress
from lucos.images.formats.signatures import CONTAINER, CONTAINER_CONFIG
from lucos.images.formats.xmlfile import parse_xml

MAGIC = b"ustar"
"""Found at byte 257 of a tar archive, where a disk has boot code."""
FILES_MAX = 1000
DISKS_MAX = 256
"""The most disks that a VMware VM can have."""
TEXT_BYTES_MAX = 16 * 1024 * 1024
"""Size limit of the OVF and of the manifest."""
_CHECKSUM = re.compile(r"(?im)^[ \t]*SHA(?:2?-)?(1|256|512)[ \t]*\((.+)\)[ \t]*=[ \t]*([0-9a-f]+)")
"""Unlike in `read_list`, a checksum of a wrong length counts: to skip it would skip the verification."""
_OTHER_TAR = "if it has a disk, unpack it, and import the disk; a container's files cannot be imported"
_BLOCK_BYTES = 4 * 1024 * 1024


class Member(NamedTuple):
    """A file in the archive. Unless `sparse`, its data is the `size_bytes` at `offset`."""

    name: str
    offset: int
    size_bytes: int
    sparse: bool = False


def disk_members(path: Path, progress: Progress) -> list[Member]:
    """The VM's disks, boot disk first, verified against the manifest if there is one.

    In an archive with a single file and no OVF, that file is the disk. Raises `InputError` naming what is
    missing or differs.
    """
    found = _members(path)
    if len(found) == 1 and not found[0].name.lower().endswith(".ovf"):
        return found
    members = {normpath(member.name): member for member in found if not member.sparse}
    ovf = _description(path, found)
    # Names in the description and the manifest are meant from where it is.
    folder = posixpath.dirname(normpath(ovf.name))
    members = {posixpath.relpath(name, folder or "."): member for name, member in members.items()}
    if manifest := next((member for name, member in members.items() if name.lower().endswith(".mf")), None):
        _verify(path, _checksums(_read(path, manifest)), members, progress)
    names = _disk_names(path, description_in(path), members)
    if len(names) > DISKS_MAX:
        raise InputError(f"too large: a VM may have {DISKS_MAX} disks", file=str(path))
    disks = []
    for name in names:
        if name not in members:
            raise InputError(f"its disk {name} is missing in it", file=str(path))
        disks.append(members[name])
    return disks


def description_in(path: Path) -> Element:
    """The OVF of an archive."""
    ovf = _description(path, _members(path))
    return parse_xml(_read(path, ovf), f"{path}, its {ovf.name}")


def _members(path: Path) -> list[Member]:
    try:
        with tarfile.open(path, "r:") as archive:
            files = list(islice(archive, FILES_MAX + 1))
    except tarfile.TarError as error:
        raise InputError(f"damaged or truncated: {error}", file=str(path)) from None
    if any(CONTAINER_CONFIG.fullmatch(info.name) for info in files):
        raise CONTAINER.refusal(str(path))
    if len(files) > FILES_MAX:
        raise InputError(f"too large: an OVA may have {FILES_MAX:,} files", file=str(path), hint=_OTHER_TAR)
    # The tar of macOS adds a file ._NAME for each file.
    files = [info for info in files if info.isreg() and not posixpath.basename(info.name).startswith("._")]
    return [Member(info.name, info.offset_data, info.size, info.issparse()) for info in files]


def _description(path: Path, found: list[Member]) -> Member:
    ovf = next((member for member in found if member.name.lower().endswith(".ovf")), None)
    if ovf is None:
        raise InputError(
            f"a tar archive with {len(found)} files and no OVF description: no OVA",
            file=str(path),
            hint=_OTHER_TAR,
        )
    return ovf


def _read(path: Path, member: Member) -> bytes:
    if member.size_bytes > TEXT_BYTES_MAX:
        raise InputError(
            f"{member.name} in it is too large: it may have {size_of(TEXT_BYTES_MAX)}", file=str(path)
        )
    with path.open("rb") as file:
        file.seek(member.offset)
        return file.read(member.size_bytes)


def verify_beside(ovf: Path, progress: Progress) -> None:
    """Compare the files beside an OVF with its manifest, if it has one. People may edit the OVF itself."""
    if (manifest := ovf.with_suffix(".mf")).is_file():
        files = (file for file in ovf.parent.iterdir() if file.is_file() and file != ovf)
        members = {file.name: Member(file.name, 0, file.stat().st_size) for file in files}
        checksums = [each for each in _checksums(read_bytes(manifest, TEXT_BYTES_MAX)) if each[1] in members]
        _verify(ovf.parent, checksums, members, progress)


def _checksums(manifest: bytes) -> list[tuple[str, str, str]]:
    """Parse a manifest into (algorithm, file, checksum)."""
    lines = _CHECKSUM.findall(manifest.decode("utf-8-sig", errors="replace"))
    return list(dict.fromkeys((f"SHA{bits}", normpath(name), value.lower()) for bits, name, value in lines))


def _verify(
    path: Path, checksums: list[tuple[str, str, str]], members: dict[str, Member], progress: Progress
) -> None:
    """`path` is the archive or the folder that has the members."""
    total = sum(members[name].size_bytes for _, name, _ in checksums if name in members)
    done = 0
    for algorithm, name, checksum in checksums:
        if name not in members:
            raise InputError(f"{name}, which its manifest lists, is missing in it", file=str(path))
        digest, left = hashlib.new(algorithm.lower()), members[name].size_bytes
        with (path / name if path.is_dir() else path).open("rb") as file:
            file.seek(members[name].offset)
            while block := file.read(min(_BLOCK_BYTES, left)):
                digest.update(block)
                left -= len(block)
                done += len(block)
                progress("checking", done, total)
        if digest.hexdigest() != checksum:
            why = f"damaged: {name} in it differs from its {algorithm} checksum"
            raise InputError(why, file=str(path), hint="fetch it again")


def _disk_names(path: Path, description: Element, members: Container[str]) -> list[str]:
    names = []
    for drive in drives(description):
        name = drive.href if drive.href in members else unquote(drive.href)
        if attribute(drive.file, "chunkSize"):
            hint = "unpack the archive, join them with cat, and import that"
            raise InputError(f"its disk {name} is in pieces", file=str(path), hint=hint)
        if name:
            names.append(name)
    if not names:
        raise InputError("its OVF names no disk with data", file=str(path))
    return names
