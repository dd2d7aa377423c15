"""A VM's exports to QEMU: its disk, and its cloud-init seed, which a file beside the disk's folder keeps."""

from __future__ import annotations

from pathlib import Path

from lucos.disks.guest.cloud_init_seeds import SEED
from lucos.disks.nbd.server import Export, NbdServer
from lucos.images.disk import Disk
from lucos.images.plain_file import PlainFile


class Exports:
    def __init__(self, folder: Path, server: NbdServer) -> None:
        self._folder = folder
        self._server = server
        self._seeds: dict[str, PlainFile] = {}

    def add(self, name: str, disk: Disk, seed: bytes = b"") -> None:
        """Serve a disk with its `seed`; without one, with the seed that it had before."""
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

    def wait_left(self, name: str, timeout_s: float) -> None:
        for export in (name, f"{name}{SEED}"):
            self._server.wait_left(export, timeout_s)

    def seed(self, name: str) -> bytes:
        return (self._folder / f"{name}{SEED}").read_bytes() if name in self._seeds else b""

    def forget(self, name: str) -> None:
        (self._folder / f"{name}{SEED}").unlink(missing_ok=True)
