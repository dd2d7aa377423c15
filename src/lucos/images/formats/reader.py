"""Reads disk files chunk by chunk, skipping holes.

Other formats than raw are read in windows, which qemu-img converts into an anonymous sparse file. So an
import needs little space however large the disk, and leaves nothing behind if it is killed.
"""

from __future__ import annotations

import errno
import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from lucos.common.errors import InputError
from lucos.images.formats import signatures, vhd, vma
from lucos.images.formats.ova import MAGIC as OVA_MAGIC
from lucos.images.formats.ova import Member, disk_members
from lucos.images.formats.packed import Unpacked, first_bytes, name_inside, packer_of, unpack
from lucos.images.formats.probe import NeedsConverting, Probed, broken, check_unused, probe
from lucos.images.formats.qemu import FORMATS, Node, Progress, QemuFailed, check_format, named, run

WINDOW_BYTES = 256 * 1024 * 1024
"""A multiple of every chunk size."""
SECTOR_BYTES = 512
PACKED_MAX = 2
"""Limit on nested compression: a compressed archive may contain compressed disks."""
VMDK_PARTS_MAX = 1000
"""qemu-img opens all parts each time, and compares each with each. ESXi's have 2 GiB."""
VMDK_TEXT_BYTES_MAX = 1024 * 1024

# The text of a vmdk that names the files with its data; and a line for one of them.
_RAW_IN_TAR = "if it is a raw disk, unpack the archive with tar, and end the disk's name in .raw"
_VMDK_TEXT = re.compile(rb"(\s*#[^\n]*\n)*\s*version=")
_VMDK_PART = re.compile(rb"^[ \t]*(RW|RDONLY|NOACCESS)[ \t]", re.MULTILINE)


class DiskFile:
    """A disk in a file: `format` is how the file keeps it, `size_bytes` what a guest sees."""

    def __init__(self, path: Path, format: str, size_bytes: int, probed: Probed | None = None) -> None:
        self.path = path
        self.format = format
        self.size_bytes = size_bytes
        self._probed = probed
        self.snapshots = probed.snapshots if probed else ()
        self.kept_in: tuple[Unpacked, ...] = ()
        """Temporary files that must stay open while the disk is read."""
        self.left_out: tuple[str, ...] = ()
        """What else a backup has."""
        self.warning = ""

    def chunks(self, chunk_bytes: int, progress: Progress) -> Iterator[tuple[int, bytes]]:
        """(index, bytes) of all chunks with data in them, in order; the last one of the disk may be short.

        Raises `InputError` when the file turns out to be damaged.
        """
        for start, size_bytes, fd in self._windows():
            for position in _data_in(fd, size_bytes, chunk_bytes):
                data = self._read(fd, position, min(chunk_bytes, size_bytes - position))
                yield (start + position) // chunk_bytes, data
                progress("reading", start + position + len(data), self.size_bytes)
        progress("reading", self.size_bytes, self.size_bytes)

    def _read(self, fd: int, position: int, size_bytes: int) -> bytes:
        try:
            data = os.pread(fd, size_bytes, position)
        except OSError as error:
            raise InputError(f"cannot read: {error.strerror}", file=str(self.path)) from None
        if len(data) < size_bytes:
            raise broken(self.path, "it has become shorter while it was read")
        return data

    def _windows(self) -> Iterator[tuple[int, int, int]]:
        """For each window with data: its disk offset, its size, and a file descriptor to read it."""
        if self._probed is None:
            with self.path.open("rb") as file:
                yield 0, self.size_bytes, file.fileno()
            return
        for start in self._probed.windows:
            size_bytes = min(WINDOW_BYTES, self.size_bytes - start)
            window: Node = {"driver": "raw", "offset": start, "size": size_bytes, "file": self._probed.node}
            with tempfile.TemporaryFile(prefix="luc-import-") as file:
                file.truncate(size_bytes)
                fd = file.fileno()
                options = ("-n", "--target-is-zero", "-W", "-O", "raw")
                try:
                    run("convert", *options, named(window), f"/dev/fd/{fd}", pass_fds=(fd,))
                except QemuFailed as error:
                    if error.message.startswith("error while writing"):
                        error.hint = (
                            f"it takes up to 256 MiB in {tempfile.gettempdir()}; TMPDIR names another folder"
                        )
                        raise
                    raise broken(self.path, error.message) from None
                yield start, size_bytes, fd


def _data_in(fd: int, size_bytes: int, chunk_bytes: int) -> Iterator[int]:
    """The offsets of the chunks that are not entirely holes."""
    position = 0
    while position < size_bytes:
        try:
            position = os.lseek(fd, position, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return  # no data from here on
            if error.errno != errno.EINVAL:  # as of a block device, which knows no holes
                raise
        if position >= size_bytes:  # in what follows the disk
            return
        position -= position % chunk_bytes
        yield position
        position += chunk_bytes


def open_disks(
    path: Path,
    format: str = "",
    progress: Progress = lambda *_: None,
    *,
    packed: int = 0,
    name: str = "",
    expect_raw: bool = False,
) -> Sequence[DiskFile]:
    """The disks in a file, boot disk first. Only an OVA may have several.

    `format` is one of `FORMATS`, or empty to detect it. `packed` counts the layers of compression removed so
    far. Raises `InputError` if the file is not a disk, is truncated or encrypted, or depends on other files.

    A file of no known format is a raw disk. It gets a `warning` unless that shows in its content, in its
    `name` (default: that of `path`), or in a VM's description (`expect_raw`).
    """
    name = name or path.name
    if format:
        check_format(format)
    if str(path).encode(errors="ignore") != os.fsencode(path):
        raise InputError("its name is not UTF-8 text", file=str(path), hint="rename it")
    try:
        with path.open("rb") as file:
            beginning = file.read(signatures.HEAD_BYTES)
            if _VMDK_TEXT.match(beginning[:SECTOR_BYTES]):
                _check_parts(path, beginning + file.read(VMDK_TEXT_BYTES_MAX))
            # Of a block device, fstat tells no size.
            file_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(0, file_bytes - vhd.FOOTER_BYTES))
            end = file.read(vhd.FOOTER_BYTES)
    except OSError as error:
        raise InputError(f"cannot read: {error.strerror}", file=str(path)) from None
    whole: Node = {"driver": "host_device" if path.is_block_device() else "file"}
    whole["filename"] = str(path.absolute())
    packer = packer_of(beginning)
    if not format:
        # Before a compressed file is unpacked, which may take hours.
        if vma.is_backup(path):
            return [_only_disk(path, progress)]
        signatures.refuse_known(first_bytes(path, signatures.HEAD_BYTES), name, str(path))
    if packer:
        return _unpacked(path, packer, format, progress, packed, name, expect_raw=expect_raw)
    if format == "raw":
        return [_raw(path, whole, file_bytes)]
    if format:
        return [_translated(path, format, whole, file_bytes)]
    if beginning[257:262] == OVA_MAGIC:
        members = disk_members(path, progress)
        return [disk for member in members for disk in _inside(path, whole, member, progress, packed)]
    if vhd.is_child(beginning):
        hint = "merge both with the program that made them"
        raise InputError(
            "differencing VHDs are not supported: it needs its parent", file=str(path), hint=hint
        )
    disk = _translated(path, "", whole, file_bytes)
    if disk.format != "raw":
        return [disk]
    if (disk_bytes := vhd.disk_bytes(end)) is not None:
        if disk_bytes + vhd.FOOTER_BYTES > file_bytes:
            raise broken(path, f"{file_bytes} of {disk_bytes + vhd.FOOTER_BYTES} bytes")
        check_unused(path, whole)
        return [DiskFile(path, "vhd", disk_bytes)]
    claimed = path.suffix[1:].lower()
    if claimed == "ovf":
        hint = "import the disks that it names, which are beside it"
        raise InputError("it describes a VM, and has no disk", file=str(path), hint=hint)
    expect_raw = expect_raw or path.is_block_device() or signatures.is_named_raw(name)
    hint = "luc import reads a VM's description; luc image import --format raw takes any bytes as a disk"
    signatures.refuse_text(beginning, file_bytes, expect_raw, str(path), hint)
    if claimed in (*FORMATS[1:], "ova", "vhd"):
        hint = "--format raw takes it byte by byte, as a disk"
        raise signatures.MaybeRaw(f"no {claimed} file, whatever its name says", file=str(path), hint=hint)
    disk = _raw(path, whole, file_bytes)
    if not expect_raw:
        disk.warning = _raw_warning(path, Member(name, 0, file_bytes))
    return [disk]


def open_backup(path: Path, devices: Sequence[str], progress: Progress) -> list[DiskFile]:
    """These disks of a vzdump backup."""
    disks = []
    for unpacked in vma.extract(path, devices, progress):
        disks.append(DiskFile(unpacked.path, "vma", unpacked.path.stat().st_size))
        disks[-1].kept_in = (unpacked,)
    return disks


def _only_disk(path: Path, progress: Progress) -> DiskFile:
    header = vma.read_header(path)
    if len(header.disks) != 1:
        raise InputError(
            f"it is a Proxmox VE backup of a VM with {len(header.disks)} disks, and an image has one",
            file=str(path),
            hint="luc import reads the VM with all its disks; Proxmox's vma extract only unpacks them",
        )
    (disk,) = open_backup(path, header.disks, progress)
    disk.left_out = (*header.files, *(each.name for each in header.devices.values() if not each.is_disk))
    return disk


def _raw_warning(path: Path, part: Member) -> str:
    try:
        with path.open("rb") as file:
            found = signatures.has_evidence(file.fileno(), part.offset, part.size_bytes)
    except OSError as error:
        raise InputError(f"cannot read: {error.strerror}", file=str(path)) from None
    why = "has no partition table, file system or other known signature"
    return "" if found else f"{part.name} {why}; it is imported byte by byte, as a raw disk"


def _unpacked(
    path: Path,
    packer: str,
    format: str,
    progress: Progress,
    packed: int,
    name: str,
    member: Member | None = None,
    *,
    expect_raw: bool = False,
) -> Sequence[DiskFile]:
    """The disks in a compressed file or member. The unpacked file lives as long as the disks."""
    if packed == PACKED_MAX:
        raise InputError("too many layers of compression", file=str(path), hint="unpack it first")
    unpacked = unpack(path, packer, progress, member)
    inner = name_inside(path, "" if member else packer, name)
    expect_raw = expect_raw or signatures.is_named_raw(name_inside(path, "", name))
    try:
        disks = open_disks(
            unpacked.path, format, progress, packed=packed + 1, name=inner, expect_raw=expect_raw
        )
    except InputError as error:
        message = error.message.replace(str(unpacked.path), f"{unpacked.name}, unpacked")
        # The hint's `--format raw` would take the tar archive itself as the disk.
        misleads = (member or packer == "tar") and isinstance(error, signatures.MaybeRaw)
        raise type(error)(message, hint=_RAW_IN_TAR if misleads else error.hint) from None
    for disk in disks:
        disk.kept_in += (unpacked,)
    return disks


def _check_parts(path: Path, text: bytes) -> None:
    if len(text) > VMDK_TEXT_BYTES_MAX or len(_VMDK_PART.findall(text)) > VMDK_PARTS_MAX:
        raise NeedsConverting(
            f"too large: a vmdk may have {VMDK_PARTS_MAX:,} files, which its text names in 1 MiB",
            file=str(path),
            hint="qemu-img convert -O qcow2 makes one file of them",
        )


def _raw(path: Path, whole: Node, size_bytes: int) -> DiskFile:
    _check_sectors(str(path), size_bytes)
    check_unused(path, whole)
    return DiskFile(path, "raw", size_bytes)


def _check_sectors(name: str, size_bytes: int) -> None:
    if not size_bytes or size_bytes % SECTOR_BYTES:
        raise InputError(
            f"no disk, or a truncated one: {size_bytes} bytes are not whole sectors of {SECTOR_BYTES}",
            file=name,
        )


def _inside(path: Path, archive: Node, member: Member, progress: Progress, packed: int) -> Sequence[DiskFile]:
    if member.sparse:
        return _unpacked(path, "tar", "", progress, packed, member.name)
    with path.open("rb") as file:
        file.seek(member.offset)
        head = file.read(min(signatures.HEAD_BYTES, member.size_bytes))
        file.seek(member.offset + max(0, member.size_bytes - vhd.FOOTER_BYTES))
        end = file.read(min(vhd.FOOTER_BYTES, member.size_bytes))
    title, packer = f"{path}, its disk {member.name}", packer_of(head)
    if packer == "lzop" or head.startswith(vma.MAGIC) or head[257:262] == OVA_MAGIC:
        hint = "unpack the outer archive with tar, and import that file"
        raise InputError("it is another archive, not a disk", file=title, hint=hint)
    if packer:
        return _unpacked(path, packer, "", progress, packed, member.name, member)
    signatures.refuse_known(head, member.name, title)
    # QEMU counts in sectors, and so does tar: it fills a member's last one with zeros.
    size_bytes = vhd.disk_bytes(end) or -(-member.size_bytes // SECTOR_BYTES) * SECTOR_BYTES
    kept_in: Node = {"driver": "raw", "offset": member.offset, "size": size_bytes, "file": archive}
    disk = _translated(path, "", kept_in, size_bytes)
    if disk.format == "raw":
        named_raw = signatures.is_named_raw(member.name)
        signatures.refuse_text(head, member.size_bytes, named_raw, title, _RAW_IN_TAR)
        _check_sectors(title, member.size_bytes)
        if not named_raw and vhd.disk_bytes(end) is None:
            disk.warning = _raw_warning(path, member)
    return [disk]


def _translated(path: Path, format: str, kept_in: Node, file_bytes: int) -> DiskFile:
    probed = probe(path, format, kept_in, file_bytes, WINDOW_BYTES)
    return DiskFile(path, probed.format, probed.size_bytes, probed)
