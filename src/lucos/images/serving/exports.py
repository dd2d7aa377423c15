"""A VM's exports to QEMU: its disk, replicated if required, and its cloud-init seed.

Files beside the disk's folder keep both for the next disk service.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from lucos.actors.durable import write_durably
from lucos.images.mirrors import Mirror
from lucos.images.serving.arriving import ArrivingDisk
from lucos.images.serving.nbd import Export, NbdServer
from lucos.images.serving.plainfile import PlainFile
from lucos.images.serving.replicated import ReplicatedDisk
from lucos.images.serving.replication import Holder
from lucos.images.serving.seeds import SEED

REPLICATED = ".replicated"
"""Ends the name of the file beside a replicated disk: it names the VM and the image it began with."""


class Exports:
    """`holder(disk, vm, image)` serves a replicated disk."""

    def __init__(self, folder: Path, server: NbdServer, holder: Callable[[str, str, str], Holder]) -> None:
        self._folder = folder
        self._server = server
        self._holder = holder
        self._seeds: dict[str, PlainFile] = {}
        self.replicated: dict[str, ReplicatedDisk] = {}

    def add(self, name: str, disk: Mirror | ArrivingDisk, seed: bytes = b"", owner: str = "") -> None:
        """Serve a disk with its `seed`, replicated if it has an `owner`; without them, as it was before."""
        if owner:
            write_durably(self._folder / f"{name}{REPLICATED}", owner.encode())
        if owner := self.owner(name):
            vm, _, image = owner.partition("\n")
            self.replicated[name] = ReplicatedDisk(disk, self._holder(name, vm, image))
        self._server.add(Export(name, self.replicated.get(name, disk)))
        path = self._folder / f"{name}{SEED}"
        if seed:
            path.write_bytes(seed)
        if path.exists() and name not in self._seeds:
            self._seeds[name] = PlainFile(path, read_only=True)
            self._server.add(Export(path.name, self._seeds[name], read_only=True))

    def remove(self, name: str) -> None:
        """Raises `OperationFailed` when a request of the guest does not end."""
        try:
            self._server.remove(name)
        finally:
            if replicated := self.replicated.pop(name, None):
                replicated.close()
        if seed := self._seeds.pop(name, None):
            self._server.remove(f"{name}{SEED}")
            seed.close()

    def replace(self, name: str, disk: Mirror, owner: str) -> None:
        """Serve a disk with another `owner`, "" for none. Its guest waits, and connects again."""
        try:
            self.remove(name)
        finally:
            (self._folder / f"{name}{REPLICATED}").unlink(missing_ok=True)
            self.add(name, disk, owner=owner)

    def retire(self, name: str) -> None:
        """If the disk is replicated, commit it and end that."""
        if replicated := self.replicated.get(name):
            replicated.retire()

    def wait_left(self, name: str, timeout_s: float) -> None:
        for export in (name, f"{name}{SEED}"):
            self._server.wait_left(export, timeout_s)

    def seed(self, name: str) -> bytes:
        return (self._folder / f"{name}{SEED}").read_bytes() if name in self._seeds else b""

    def owner(self, name: str) -> str:
        """The lines of the file `REPLICATED`; "" for a disk that is not."""
        path = self._folder / f"{name}{REPLICATED}"
        return path.read_text() if path.exists() else ""

    def forget(self, name: str) -> None:
        for suffix in (SEED, REPLICATED):
            (self._folder / f"{name}{suffix}").unlink(missing_ok=True)
