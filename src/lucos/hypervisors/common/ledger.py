"""Records which VMs run on this host and on which disks, since hypervisors forget them in a power cut."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from threading import RLock
from typing import NamedTuple
from uuid import uuid4

from lucos.common.atomic_files import write_durably
from lucos.common.errors import InputError
from lucos.model import VmSpec, from_json, to_json


class Left(NamedTuple):
    """The disk and spec of a VM that a power cut stopped."""

    disk: str
    spec: VmSpec


class Ledger:
    """One file for each running VM, named after its disk. It holds the host's boot id and the spec.

    `boot` is the file with the boot id. It must not survive a reboot.
    """

    def __init__(self, folder: Path, boot: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._boot_id = _boot_id(boot)
        self._written: dict[str, VmSpec] = {}
        # Two threads may record the same VM: the one that started it, and the one that stores its rules.
        self._lock = RLock()

    def take_stock(self, running: Mapping[str, VmSpec]) -> dict[str, Left]:
        """The VMs, by name, that went down with the host and have not run since. `running` is by disk."""
        for disk, spec in running.items():
            with suppress(OSError):  # an agent must start on a full or read-only drive, too
                self.note(disk, spec)
        found: dict[str, Left] = {}
        names = {spec.id for spec in running.values()}
        files = [path for path in self._folder.iterdir() if path.name not in running]
        for path in sorted(files, key=lambda path: path.stat().st_mtime_ns):
            life, _, about = path.read_bytes().partition(b"\n")
            with suppress(InputError):
                left = Left(path.name, from_json(about, VmSpec))
                if life != self._boot_id.encode() and not path.suffix and left.spec.id not in names:
                    found[left.spec.id] = left
        kept = {left.disk for left in found.values()}
        for path in files:
            if path.name not in kept:
                with suppress(OSError):
                    path.unlink()
        return found

    def note(self, disk: str, spec: VmSpec) -> None:
        """Record that the VM runs with this spec."""
        with self._lock:
            if self._written.get(disk) != spec:
                write_durably(self._folder / disk, self._boot_id.encode() + b"\n" + to_json(spec))
                self._written[disk] = spec

    def drop(self, disk: str) -> None:
        """Remove the record of a VM that has stopped running on this host."""
        with self._lock:
            self._written.pop(disk, None)
            (self._folder / disk).unlink(missing_ok=True)

    def over(self, left: Left) -> None:
        """Remove the record from before the power cut, unless the VM runs again and has replaced it."""
        with self._lock:
            if left.disk not in self._written:
                self.drop(left.disk)


def _boot_id(boot: Path) -> str:
    """Read the boot id from the file. The first caller after a boot creates it."""
    boot.parent.mkdir(parents=True, exist_ok=True)
    draft = boot.with_name(f"{boot.name}.{os.getpid()}")
    draft.write_text(str(uuid4()))
    with suppress(FileExistsError):
        os.link(draft, boot)
    draft.unlink()
    return boot.read_text()
