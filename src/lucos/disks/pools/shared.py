"""Shared pools: each host has its own folder on one NFS export, and writes only there.

A disk changes hosts as a server-side clone (reflink) of its files. So no file ever has two writers, and a
delayed write of the former host changes only that host's copy. This depends on no lock, lease or timeout.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import msgspec

from lucos.common.errors import Refused
from lucos.disks.mirrors.base import FILE, MirrorState
from lucos.disks.mirrors.local.activity_log import FILE as ACTIVITY
from lucos.disks.mirrors.local.chain import CHAIN, DISK, FLUSHED, MASKS, MODIFIED
from lucos.disks.pools.layout import folder_name, shared_pool_of
from lucos.model.ready import ready

FICLONE = 0x40049409
CLONE_TRIES = 5
PROOF = "proof-"
_UNSAFE_OPTIONS = ("soft", "softerr", "nocto")
_Name = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,127}\Z")]


@ready
class Location(msgspec.Struct, frozen=True):
    """The mirror with the id `mirror`, among the disks in another host's `pool` (a key).

    `disk` is its last known name. `proof` names an entry that has just been created beside it. A host that
    sees the entry has mounted the same export, and not a copy of it.
    """

    pool: _Name
    disk: _Name
    mirror: str
    proof: _Name

    def disks(self, own_disks: Path) -> Path:
        """That host's counterpart of `own_disks`, this host's folder of disks in a shared pool."""
        return own_disks.parent.readlink().with_name(folder_name(self.pool)) / own_disks.name

    def is_visible(self, own_disks: Path) -> bool:
        return os.path.exists(self.disks(own_disks) / self.proof)

    def find(self, own_disks: Path) -> Path:
        """The mirror's folder, which is renamed at each start of its VM. Raises `OSError`."""
        disks = self.disks(own_disks)
        for name in sorted(os.listdir(disks), key=self.disk.__ne__):
            with suppress(FileNotFoundError, NotADirectoryError, msgspec.MsgspecError):
                if FILE in os.listdir(disks / name) and _state(disks / name).id == self.mirror:
                    return disks / name
        raise FileNotFoundError(errno.ENOENT, "the disk is no longer in the shared pool")


def locate(folder: Path, proof: str) -> Location | None:
    """None unless the mirror in `folder` is whole, and in a shared pool."""
    if (pool := shared_pool_of(folder)) and not (state := _state(folder)).elsewhere:
        return Location(pool.name, folder.name, state.id, proof)
    return None


@contextmanager
def proven(folder: Path) -> Iterator[Location | None]:
    """Like `locate`, with a proof that lasts for the block."""
    proof = folder.with_name(PROOF + secrets.token_hex(8))
    if location := locate(folder, proof.name):
        proof.touch()
    try:
        yield location
    finally:
        if location:
            with suppress(OSError):
                proof.unlink()


def check_share(path: Path, options: list[str]) -> None:
    """Raise `Refused` unless `path`, mounted with `options`, can hold a shared pool."""
    for option in (it for it in _UNSAFE_OPTIONS if it in options):
        raise Refused(
            f"{path} is mounted with {option}, which can corrupt disks", hint="mount it without that"
        )
    with tempfile.TemporaryFile(dir=path) as source, tempfile.TemporaryFile(dir=path) as target:
        os.write(source.fileno(), bytes(4096))
        try:
            fcntl.ioctl(target, FICLONE, source.fileno())
        except OSError as error:
            raise Refused(
                f"the server of {path} cannot clone files: {error.strerror}",
                hint="export a file system with reflinks, such as XFS or Btrfs, and mount it with vers=4.2",
            ) from None


def clone_mirror(source: Path, target: Path) -> MirrorState:
    """Replace the data in `target` with a crash-consistent clone. Returns the source's state.

    The source's host may still write. Its data is durable before the metadata that lists it, and is freed
    only afterwards. So the clones fit together if that metadata has not changed meanwhile.
    """
    for _ in range(CLONE_TRIES):
        delete_data(target)
        try:
            before, state = _metadata(source), _state(source)
            for name in filter(_is_data, before):
                _clone_file(source / name, target / name)
            if _metadata(source) == before:
                return state
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
    raise OSError(errno.EBUSY, "its former host keeps changing the disk")


def delete_data(folder: Path) -> None:
    for name in filter(_is_data, os.listdir(folder)):
        (folder / name).unlink()


def _is_data(name: str) -> bool:
    return name == CHAIN or name.partition(".")[0] in (DISK, MASKS, FLUSHED, MODIFIED, ACTIVITY, "states")


def _metadata(folder: Path) -> dict[str, bytes]:
    """All file names, with digests of the metadata. NFS revalidates a file or folder when it is opened."""
    found = dict.fromkeys(sorted(filter(_is_data, os.listdir(folder))), b"")
    for name in (FILE, *(it for it in found if it.startswith((CHAIN, FLUSHED, ACTIVITY)))):
        with (folder / name).open("rb") as file:
            # A server with coarse timestamps may not report the latest change.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            found[name] = hashlib.file_digest(file, "sha256").digest()
    return found


def _state(folder: Path) -> MirrorState:
    return msgspec.json.decode((folder / FILE).read_bytes(), type=MirrorState)


def _clone_file(source: Path, target: Path) -> None:
    with source.open("rb") as old, target.open("xb") as new:
        os.fchmod(new.fileno(), 0o600)
        fcntl.ioctl(new, FICLONE, old.fileno())
        os.fsync(new)
