"""Copies a VM's memory file to the disk of a memory volume, and back; see `volumes.memories`."""

from __future__ import annotations

import os
from functools import partial

from lucos.common.errors import OperationFailed
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.transfer import FLUSH_BYTES
from lucos.disks.nbd.faults import fault_of
from lucos.images.formats.qemu import Progress
from lucos.images.stores.outages import retried

HEAD_BYTES = 1 << 20
"""The file follows a head that has its size. That is written last."""
_PIECE_BYTES, _SIZE_BYTES = 1 << 20, 8


def copy_memory(disks: GuestDisks, disk: str, vm: str, path: str, to_disk: bool) -> None:
    copy, step = (_write, "storing its memory") if to_disk else (_read, "fetching its memory")
    try:
        with disks.images.transfer(vm, step) as progress:
            copy(disks.mirror(disk), path, progress)
    except OSError as error:
        fault = fault_of(error)
        why = f"the memory of {vm} cannot be copied: {fault.message or error.strerror}"
        raise OperationFailed(why, hint=fault.hint or "luc pool ls shows the pools") from error


def _write(mirror: Mirror, path: str, progress: Progress) -> None:
    size_bytes = os.stat(path).st_size
    with open(path, "rb") as file:
        for offset in range(0, size_bytes, _PIECE_BYTES):
            progress("", offset, size_bytes)
            with mirror.kept_open():
                mirror.write(HEAD_BYTES + offset, memoryview(file.read(_PIECE_BYTES)))
                if offset % FLUSH_BYTES == 0:
                    mirror.flush()
    with mirror.kept_open():
        mirror.write(0, memoryview(size_bytes.to_bytes(_SIZE_BYTES)))
        mirror.flush()


def _read(mirror: Mirror, path: str, progress: Progress) -> None:
    @retried
    def read(offset: int, count_bytes: int) -> memoryview:
        with mirror.kept_open():
            mirror.ready(offset, count_bytes)
            mirror.read_into(data := memoryview(bytearray(count_bytes)), offset)
        return data

    size_bytes = int.from_bytes(read(0, _SIZE_BYTES))
    if not 0 < size_bytes <= mirror.size_bytes - HEAD_BYTES:
        raise OperationFailed("the saved memory is incomplete", hint="luc kill, then luc start, boots the VM")
    with open(path, "wb", opener=partial(os.open, mode=0o600)) as file:
        for offset in range(0, size_bytes, _PIECE_BYTES):
            progress("", offset, size_bytes)
            file.write(read(HEAD_BYTES + offset, min(_PIECE_BYTES, size_bytes - offset)))
