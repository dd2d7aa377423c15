"""How each file system wants to be used. The comments name the functions of Linux and OpenZFS that say so."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from lucos.images import mounts


class FileSystem(NamedTuple):
    """The defaults are correct on any file system."""

    local: bool = False
    """It is on this host's drives, and can punch holes. Elsewhere each punch or write-back may be a sync."""
    direct_reads: bool = False
    """Reads with O_DIRECT are cheap beside buffered writes."""
    cheap_seeks: bool = False
    """SEEK_DATA and SEEK_HOLE write nothing back."""
    shared: bool = False
    """A pool on it is shared between hosts."""
    holds_pools: bool = True


_NATIVE = FileSystem(local=True, direct_reads=True, cheap_seeks=True)
_KNOWN = {
    **dict.fromkeys(("ext4", "xfs", "f2fs", "bcachefs", "tmpfs", "overlay"), _NATIVE),
    # A direct read or a punch waits only for its own range (btrfs_dio_iomap_begin, btrfs_punch_hole).
    # A seek finds dirty data in memory (find_desired_extent).
    "btrfs": _NATIVE,
    # A direct read bypasses the ARC, and reads a whole record (dmu_read_abd).
    # A seek in a dirty file waits for the pool's transaction group (dmu_offset_next).
    "zfs": FileSystem(local=True),
    # A direct read, a punch, a seek and a stat first write the file back (nfs_start_io_direct,
    # nfs42_proc_fallocate, _nfs42_proc_llseek, nfs_getattr). Each write-back is committed (nfs_writepages).
    **dict.fromkeys(("nfs", "nfs4"), FileSystem(shared=True)),
    # A direct read first writes the file back (ceph_block_buffered). A seek finds no holes.
    "ceph": FileSystem(shared=True),
    # On SMB a seek flushes the file (smb3_llseek). On FUSE a punch writes it back (fuse_writeback_range).
    **dict.fromkeys(("cifs", "smb3", "9p", "fuse."), FileSystem(holds_pools=False)),
}


def named(kind: str) -> FileSystem:
    """By its type in the mount table, such as `nfs4` or `fuse.sshfs`."""
    family, dot, _ = kind.partition(".")
    return _KNOWN.get(family + dot, FileSystem())


def at(path: Path) -> FileSystem:
    return named(mounts.file_system(path.resolve()))
