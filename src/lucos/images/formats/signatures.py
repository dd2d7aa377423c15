"""Tells raw disks from other files. A raw disk has no header, so any file would pass for one."""

from __future__ import annotations

import errno
import os
import re
from pathlib import PurePosixPath
from typing import NamedTuple

from lucos.common.errors import InputError
from lucos.images.formats.checksums import read_list

HEAD_BYTES = 4096
"""How much of a file `refuse_known` needs."""
TEXT_BYTES_MAX = 1024 * 1024
"""A larger file that is named as a raw disk may be a data disk that starts with text."""
_BLOCK_BYTES = 1024 * 1024


class MaybeRaw(InputError):
    """The file looks like no disk, but the user may know it to be a raw one."""


class Foreign(NamedTuple):
    """A kind of file that is no disk. Any of `magics` is at `offset`."""

    what: str
    hint: str
    magics: tuple[bytes, ...]
    offset: int = 0

    def refusal(self, file: str) -> InputError:
        return InputError(f"it is {self.what}, not a disk", file=file, hint=self.hint)


_RESTORE = "restore the disk to a file with {}, and import that"
_UNPACK = "unpack it with {}, and import the disk"
_FILES = "it has files, not a disk: install a VM, and {} there"
_PBS = "proxmox-backup-client restore SNAPSHOT drive-scsi0.img disk.raw writes a disk; import that"
_MEMORY = "import the VM's disk instead, after a clean shutdown"
CONTAINER = Foreign(
    "a vzdump backup of a Proxmox VE container",
    "containers cannot be imported: install a VM, and unpack the container's data there with tar",
    (b"./etc/vzdump/",),
)
CONTAINER_CONFIG = re.compile(r"(\./)?etc/vzdump/(pct|vps)\.conf")
_CONTAINER_NAME = re.compile(r"vzdump-(lxc|openvz)-.*\.(tar(\.\w+)?|tgz)", re.IGNORECASE)
FOREIGN = (
    Foreign("a 7z archive", _UNPACK.format("7z x"), (b"7z\xbc\xaf\x27\x1c",)),
    Foreign("a RAR archive", _UNPACK.format("unrar x"), (b"Rar!\x1a\x07",)),
    Foreign("an lz4 file", _UNPACK.format("lz4 -d"), (b"\x04\x22\x4d\x18", b"\x02\x21\x4c\x18")),
    Foreign("an lzip file", _UNPACK.format("lzip -d"), (b"LZIP\x01",)),
    Foreign("a split or empty zip archive", _UNPACK.format("7z x"), (b"PK\x07\x08", b"PK\x05\x06")),
    Foreign("a cpio archive or an initramfs", _UNPACK.format("cpio -i"), (b"070701", b"070702", b"070707")),
    Foreign("a software package", "install it in a VM", (b"!<arch>\n", b"\xed\xab\xee\xdb")),
    Foreign("a program", "import a disk or an ISO file", (b"\x7fELF",)),
    Foreign(
        "an XVA export of XenServer or XCP-ng",
        "export each disk with xe vdi-export format=vhd, and import that",
        (b"ova.xml\0",),
    ),
    CONTAINER,
    Foreign("an index of Proxmox Backup Server", _PBS, (bytes((47, 127, 65, 237, 145, 253, 15, 205)),)),
    Foreign(
        "an index of a file backup of Proxmox Backup Server",
        _FILES.format("run proxmox-backup-client restore"),
        (bytes((28, 145, 78, 165, 25, 186, 179, 205)),),
    ),
    Foreign(
        "a blob or chunk of Proxmox Backup Server",
        _PBS,
        (
            bytes((66, 171, 56, 7, 190, 131, 112, 161)),
            bytes((49, 185, 88, 66, 111, 182, 163, 127)),
            bytes((123, 103, 133, 190, 34, 45, 76, 240)),
            bytes((230, 89, 27, 191, 11, 191, 216, 11)),
        ),
    ),
    Foreign("a Windows image (WIM or ESD)", "import the installer's ISO file instead", (b"MSWIM\0\0\0",)),
    Foreign("a VM's memory, saved by QEMU", _MEMORY, (b"QEVM",)),
    Foreign("a VM's memory, saved by libvirt", _MEMORY, (b"LibvirtQemud",)),
    Foreign("a backup of Clonezilla", _RESTORE.format("partclone.restore"), (b"partclone-image",)),
    Foreign("an EWF image", _RESTORE.format("ewfexport"), (b"EVF\t\r\n\xff\0",)),
    Foreign("an Android sparse image", _RESTORE.format("simg2img"), (b"\x3a\xff\x26\xed",)),
    Foreign("a ZFS stream", "zfs receive it, and import the zvol", (b"\xac\xcb\xba\xf5\x02\0\0\0",), 8),
    Foreign("a Btrfs stream", "btrfs receive it, and import the disk in it", (b"btrfs-stream\0",)),
    Foreign(
        "an RBD export", _RESTORE.format("rbd export --export-format 1"), (b"rbd diff v", b"rbd image v")
    ),
    Foreign("a Git LFS pointer", "git lfs pull fetches the file", (b"version https://git-lfs",)),
    Foreign(
        "a file encrypted with age or OpenSSL", "decrypt it first", (b"age-encryption.org/", b"Salted__")
    ),
)
_VEEAM = Foreign("a backup of Veeam", "export its disks as VMDK or VHDX with Veeam, and import those", ())
_BY_SUFFIX = {
    **dict.fromkeys((".vbk", ".vib", ".vrb", ".vbm"), _VEEAM),
    **dict.fromkeys((".tib", ".tibx"), Foreign("a backup of Acronis", _RESTORE.format("Acronis"), ())),
    **dict.fromkeys((".vmem", ".vmss", ".vmsn", ".vmrs"), Foreign("a VM's saved state", _MEMORY, ())),
    ".pxar": Foreign("a file archive of Proxmox Backup Server", _FILES.format("run pxar extract"), ()),
}
"""Kinds without a documented magic number."""
_HTML = re.compile(rb"(\xef\xbb\xbf)?\s*(<\?xml[^>]*>\s*)?<(!doctype html|html|head|error>)", re.IGNORECASE)
_CONTROL = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
_RAW_NAME = re.compile(r".*\.(raw|img|dd)|(vm|base)-\d+-disk-\d+", re.IGNORECASE | re.DOTALL)

_MD_RAID = b"\xfc\x4e\x2b\xa9"
_ON_DISKS = (
    (510, b"\x55\xaa"),  # MBR, also before a GPT; FAT, exFAT, NTFS, BitLocker
    (512, b"EFI PART"),
    (4096, b"EFI PART"),
    (32769, b"CD001"),
    (32769, b"BEA01"),  # UDF
    (1080, b"\x53\xef"),  # ext2 to ext4
    (0, b"XFSB"),
    (65600, b"_BHRfS_M"),
    (1024, b"\x10\x20\xf5\xf2"),  # F2FS
    (1024, b"\xe2\xe1\xf5\xe0"),  # EROFS
    (0, b"hsqs"),
    (3, b"ReFS"),
    (32, b"NXSB"),  # APFS
    (1024, b"H+\0\4"),
    (9564, b"\x54\x19\x01\x00"),  # UFS 1
    (66908, b"\x19\x01\x54\x19"),  # UFS 2
    (16384, b"\1\1\0\0\0\0\0\0\0\0\0\1"),  # the nvlist of a ZFS label
    (4086, b"SWAPSPACE2"),
    *((512 * sector, b"LABELONE") for sector in range(4)),  # LVM
    (0, _MD_RAID),
    (4096, _MD_RAID),
    (0, b"LUKS\xba\xbe"),
    (4120, b"\xc6\x85\x73\xf6"),  # bcache, bcachefs
    (0, b"bluestore block device"),
    (32, b"ORCLDISK"),
)


def refuse_known(head: bytes, name: str, file: str) -> None:
    """Raise `InputError` about `file` if its first bytes or its `name` show that it is no disk."""
    kind = next((each for each in FOREIGN if head.startswith(each.magics, each.offset)), None)
    if kind is None and _is_container(head, name):
        kind = CONTAINER
    if kind := kind or _BY_SUFFIX.get(PurePosixPath(name).suffix.lower()):
        raise kind.refusal(file)
    if _HTML.match(head):
        hint = "a server sent an error or a login page: download the file by its direct link"
        raise InputError("it is a web page, not a disk", file=file, hint=hint)


def _is_container(head: bytes, name: str) -> bool:
    """Each header of a tar archive starts a block of 512 bytes with its file's name."""
    blocks = range(0, len(head), 512) if head[257:262] == b"ustar" else ()
    listed = any(CONTAINER_CONFIG.match(head[at : at + 100].decode("latin-1")) for at in blocks)
    return listed or bool(_CONTAINER_NAME.fullmatch(PurePosixPath(name).name))


def is_named_raw(name: str) -> bool:
    return bool(_RAW_NAME.fullmatch(PurePosixPath(name).name))


def refuse_text(head: bytes, size_bytes: int, named_raw: bool, file: str, hint: str) -> None:
    text = head.decode("utf-16" if head.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8", "replace")
    if "\n" not in text or _CONTROL.search(text) or text.count("\ufffd") > len(text) // 8:
        return
    if named_raw and size_bytes >= TEXT_BYTES_MAX:
        return
    if any(read_list(text)):
        hint = "import the disk that it lists, and pass the list with --checksums"
        raise InputError("it is a list of checksums, not a disk", file=file, hint=hint)
    raise MaybeRaw("it is text, not a disk", file=file, hint=hint)


def has_evidence(fd: int, start: int, size_bytes: int) -> bool:
    """Whether this range of a file has the signature of something that disks hold, or only zeros."""
    at_end = ((size_bytes & ~0xFFFF) - 0x10000, (size_bytes - 0x2000) & ~0xFFF)  # md's formats 0.90 and 1.0
    for offset, magic in (*_ON_DISKS, *((offset, _MD_RAID) for offset in at_end)):
        if 0 <= offset <= size_bytes - len(magic) and os.pread(fd, len(magic), start + offset) == magic:
            return True
    position, end = start, start + size_bytes
    while position < end:
        try:
            position = os.lseek(fd, position, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                break
        block = os.pread(fd, max(0, min(_BLOCK_BYTES, end - position)), position)
        if block != bytes(len(block)):
            return False
        position += _BLOCK_BYTES
    return True
