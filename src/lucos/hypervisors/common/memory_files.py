"""Where the memory files of suspended VMs are. Calls block.

A file in a pool has a record in the state folder, so its VM stays suspended while that pool is unavailable.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.common.atomic_files import sync_folder, write_durably
from lucos.disks.pools.layout import in_all_pools, in_pool, is_mounted
from lucos.model import VmSpec
from lucos.model.ready import ready

SAVED, SAVING, FETCHED = ".save", ".saving", ".partial"
"""Suffixes of a complete file, of one that a suspend is writing, and of one from a checkpoint."""
_RECORD = ".saved-in"


@ready
class PooledMemory(msgspec.Struct, frozen=True):
    """`pool` is a key; see `pools.layout`."""

    pool: str
    disk: str
    spec: VmSpec


def memory_folder(home: Path, pool: str) -> Path:
    (folder := in_pool(home, pool)).mkdir(exist_ok=True)
    return folder


class MemoryFiles:
    """`home` is the default pool's folder."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._pooled: dict[str, PooledMemory] = {}
        for record in home.glob(f"*{_RECORD}"):
            with suppress(msgspec.MsgspecError):
                self._pooled[record.stem] = msgspec.json.decode(record.read_bytes(), type=PooledMemory)

    def path(self, vm: str) -> Path:
        return in_pool(self._home, self._pool(vm)) / f"{vm}{SAVED}"

    def find(self, suffix: str) -> list[Path]:
        pooled = (self.path(vm).with_suffix(suffix) for vm in [*self._pooled] if self.is_available(vm))
        return [*self._home.glob(f"*{suffix}"), *filter(os.path.exists, pooled)]

    def is_available(self, vm: str) -> bool:
        return is_mounted(self._home, self._pool(vm))

    def recorded(self) -> list[PooledMemory]:
        """The files in pools, readable or not, except those that are surely missing."""
        return [it for vm, it in self._pooled.items() if not self._is_missing(vm)]

    def _is_missing(self, vm: str) -> bool:
        with suppress(OSError):
            return self.is_available(vm) and self.path(vm) not in self.path(vm).parent.iterdir()
        return False

    def place(self, memory: PooledMemory) -> Path:
        """Record where a running VM's memory is about to be saved."""
        self.delete(vm := memory.spec.id)
        if memory.pool:
            path = memory_folder(self._home, memory.pool) / f"{vm}{SAVED}"
            _unlink(path)  # of a VM that was killed while the pool was unavailable
            write_durably(self._record(vm), msgspec.json.encode(memory))
            self._pooled[vm] = memory
        return self.path(vm)

    def delete(self, vm: str) -> None:
        if vm not in self._pooled:
            _unlink(self.path(vm))
            return
        self._record(vm).unlink(missing_ok=True)
        sync_folder(self._home)
        if self.is_available(vm):
            with suppress(OSError):  # without its record, it is never resumed
                _unlink(self.path(vm))
        self._pooled.pop(vm, None)

    def sweep(self) -> None:
        """Delete the files in pools that belong to no suspended VM. Only while no action is running."""
        for folder in in_all_pools(self._home)[1:]:
            with suppress(OSError):
                for file in folder.iterdir() if is_mounted(self._home, folder.parent.name) else ():
                    if not (file.suffix in (SAVED, SAVING) and self._record(file.stem).exists()):
                        file.unlink()

    def _pool(self, vm: str) -> str:
        return found.pool if (found := self._pooled.get(vm)) else ""

    def _record(self, vm: str) -> Path:
        return self._home / f"{vm}{_RECORD}"


def _unlink(path: Path) -> None:
    path.unlink(missing_ok=True)
    path.with_suffix(SAVING).unlink(missing_ok=True)
