"""A VM's exports to QEMU: its disk, and its cloud-init seed, which a file beside the disk's folder keeps."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import NoReturn

from lucos.disks.guest.cloud_init_seeds import SEED
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.disk import Disk
from lucos.images.plain_file import PlainFile


class _StandIn:
    """Answers the last flush of a migration's source QEMU, whose disk is closed already."""

    can_punch = True  # so a discard is refused, not ignored

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.flushed = Event()

    def has(self, _offset: int, _size_bytes: int) -> bool:
        return False

    def flush(self) -> None:
        self.flushed.set()

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise OSError(errno.ESHUTDOWN, "another host has taken the disk over")

    ready = read_into = write = splice = zero = extents = _refuse


class Exports:
    def __init__(self, folder: Path, server: NbdServer) -> None:
        self._folder = folder
        self._server = server
        self._seeds: dict[str, PlainFile] = {}
        self._stand_ins: dict[str, _StandIn] = {}

    def add(self, name: str, disk: Disk, seed: bytes = b"") -> None:
        """Serve a disk with its `seed`; without one, with the seed that it had before."""
        self._end_stand_in(name)
        self._server.add(Export(name, disk))
        path = self._folder / f"{name}{SEED}"
        if seed:
            path.write_bytes(seed)
        if path.exists() and name not in self._seeds:
            self._seeds[name] = PlainFile(path, read_only=True)
            self._server.add(Export(path.name, self._seeds[name], read_only=True))

    def remove(self, name: str) -> None:
        """Stop serving a disk and its seed. Raises `OperationFailed` if a guest request hangs."""
        self._server.remove(name)
        if seed := self._seeds.pop(name, None):
            self._server.remove(f"{name}{SEED}")
            seed.close()

    @contextmanager
    def standing_in(self, name: str, size_bytes: int) -> Iterator[None]:
        """If the block disconnects a client from the disk, that client can reconnect and flush."""
        needed = self._server.has_clients(name)
        yield
        if needed:
            self.add(name, stand_in := _StandIn(size_bytes))
            self._stand_ins[name] = stand_in

    def _end_stand_in(self, name: str) -> None:
        if self._stand_ins.pop(name, None):
            self.remove(name)

    def wait_left(self, name: str, timeout_s: float) -> None:
        if stand_in := self._stand_ins.get(name):
            stand_in.flushed.wait(timeout_s)
        for export in (name, f"{name}{SEED}"):
            self._server.wait_left(export, timeout_s)

    def seed(self, name: str) -> bytes:
        return (self._folder / f"{name}{SEED}").read_bytes() if name in self._seeds else b""

    def forget(self, name: str) -> None:
        self._end_stand_in(name)
        (self._folder / f"{name}{SEED}").unlink(missing_ok=True)
