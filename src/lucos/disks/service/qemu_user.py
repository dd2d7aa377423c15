"""Which user may use the disks: the one that libvirt runs QEMU as. Other local users may not."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.model.ready import ready

_RECORD = "qemu-user"


@ready
class QemuUser(msgspec.Struct, frozen=True):
    """The numeric user and group that libvirt runs QEMU as."""

    uid: int
    gid: int


def admit(folder: Path, socket: Path, user: QemuUser) -> None:
    """Let `user` use the disks at `socket` from now on; `folder` is where the disk service keeps them."""
    if known_user(folder) != user:
        write_durably(folder / _RECORD, msgspec.json.encode(user))
    with suppress(FileNotFoundError):  # the disk service is being started, and reads the record
        reserve(socket, user)


def known_user(folder: Path) -> QemuUser | None:
    """The recorded QEMU user; None before libvirt was first queried, when there are no VMs yet."""
    try:
        return msgspec.json.decode((folder / _RECORD).read_bytes(), type=QemuUser)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def reserve(socket: Path, user: QemuUser) -> None:
    """Restrict a socket to `user`, regardless of the umask."""
    socket.chmod(0o600)
    os.chown(socket, user.uid, user.gid)


def open_way(folder: Path) -> None:
    """Make a folder of sockets traversable by all users. Each socket's own mode controls access."""
    folder.mkdir(parents=True, exist_ok=True)
    folder.chmod(folder.stat().st_mode & 0o7777 | 0o111)
