"""Shared pools: each host has its own folder on one NFS export or CephFS.

A migration passes on files that their host has closed (`loan`), and a failover copies them (`snapshot`).
So no file has two writers, and a delayed write changes only the old files, without any lock or timeout.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import msgspec

from lucos.common.errors import Refused
from lucos.disks.mirrors.base import FILE, MirrorState
from lucos.disks.mirrors.local.activity_log import FILE as ACTIVITY
from lucos.disks.mirrors.local.chain import CHAIN, CHECKSUMS, DISK, FLUSHED, MASKS, MODIFIED
from lucos.disks.pools.layout import folder_name, shared_pool_of
from lucos.model.ready import ready

FICLONE = 0x40049409
PROOF = "proof-"
TOKEN = "loan-"
BORROWED, TAKEN = f"{TOKEN}borrowed-", f"{TOKEN}taken"
_UNSAFE_OPTIONS = ("soft", "softerr", "nocto", "proto=udp", "proto=udp6")
_NO_CLONE = (errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL, errno.EXDEV, errno.EAGAIN)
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
                if FILE in os.listdir(disks / name) and read_state(disks / name).id == self.mirror:
                    return disks / name
        raise FileNotFoundError(errno.ENOENT, "the disk is no longer in the shared pool")


def locate(folder: Path, proof: str) -> Location | None:
    """None unless the mirror in `folder` is whole, and in a shared pool."""
    if (pool := shared_pool_of(folder)) and not (state := read_state(folder)).elsewhere:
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


def check_share(path: Path, options: list[str]) -> bool:
    """Whether the server clones files. Raises `Refused` unless the mount can hold a shared pool."""
    for option in (it for it in _UNSAFE_OPTIONS if it in options):
        raise Refused(
            f"{path} is mounted with {option}, which can corrupt disks", hint="mount it without that"
        )
    with tempfile.TemporaryDirectory(prefix="luc-test-", dir=path) as folder:
        (source := Path(folder, "source")).write_bytes(secrets.token_bytes(4096))
        try:
            os.link(source, source.with_name("link"))
        except OSError as error:
            why = f"the server of {path} cannot make hard links: {error.strerror}"
            raise Refused(why, hint="export a file system such as ext4, XFS or ZFS") from None
        with source.open("rb") as old, source.with_name("clone").open("xb") as new:
            return clone_file(old.fileno(), new.fileno())


def clone_file(source: int, target: int) -> bool:
    """False if the file system has no reflinks."""
    try:
        fcntl.ioctl(target, FICLONE, source)
    except OSError as error:
        if error.errno not in _NO_CLONE:
            raise
        return False
    return True


def delete_data(folder: Path) -> None:
    for name in filter(is_data, os.listdir(folder)):
        (folder / name).unlink(missing_ok=True)


def is_data(name: str) -> bool:
    kinds = DISK, MASKS, FLUSHED, MODIFIED, CHECKSUMS, ACTIVITY, "states"
    return name == CHAIN or name.partition(".")[0] in kinds


def has_moved(names: Iterable[str]) -> bool:
    """Whether another host writes to the files of the folder with these `names`."""
    return any(name.startswith((BORROWED, TAKEN)) for name in names)


def read_state(folder: Path) -> MirrorState:
    return msgspec.json.decode((folder / FILE).read_bytes(), type=MirrorState)
